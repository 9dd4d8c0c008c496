"""Commands that change limit keys, declarations and overrides."""

from contextlib import contextmanager
from dataclasses import replace

from tests.support.state_machine.model import lanes
from tests.support.state_machine.model.gates import gates_of, slot_holders
from tests.support.state_machine.model.lines import to_front
from tests.support.state_machine.model.world import SlowDeclaration, SlowGate, World

from raftq.protocol import limits
from raftq.protocol.commands import SetLimit
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.task_limits import (
    NO_LIMIT,
    UNLIMITED_KEY,
    DeclareLimit,
    SetOverride,
    WithdrawLimit,
)

INVALID = Rejected("invalid_request", "")


def _may_have_limit(world: World, key: str) -> bool:
    limited = {name for (queue, name), gate in world.gates.items() if gate.is_limited and not queue}
    return key != UNLIMITED_KEY and len(limited | {key}) <= limits.LIMITS_MAX


def set_limit(world: World, command: SetLimit) -> Done | Rejected:
    gate, is_removal = world.gate("", command.key), command.limit == NO_LIMIT
    if not is_removal and not _may_have_limit(world, command.key):
        return INVALID
    per_tenant = NO_LIMIT if is_removal else gate.per_tenant
    if (gate.limit, gate.per_tenant) == (command.limit, per_tenant):
        return Done(False, world.index)
    _set_key(world, gate, command.limit, per_tenant)
    return _apply(world, gate)


def declare(world: World, command: DeclareLimit) -> Done | Rejected:
    if command.limit == command.per_fair_key == NO_LIMIT or not _may_have_limit(world, command.key):
        return INVALID
    gate, changes = world.gate("", command.key), {}
    for task in command.tasks:
        old = world.declarations.get((task.queue, task.name))
        first = world.last_number + 1 if gate.is_limited else 1
        new = SlowDeclaration(
            command.key, task.is_default_queue, min(first, old.first if old else first)
        )
        if new != old:
            changes[task.queue, task.name] = new
    if len(world.declarations | changes) > limits.LIMITED_TASKS_MAX:
        return INVALID
    if not changes and (gate.limit, gate.per_tenant) == (command.limit, command.per_fair_key):
        return Done(False, world.index)
    _set_key(world, gate, command.limit, command.per_fair_key)
    with _regrouping(world, changes):
        world.declarations |= changes
    return _apply(world, gate)


def withdraw(world: World, command: WithdrawLimit) -> Done:
    before = dict(world.declarations)
    for task in command.tasks:
        old = world.declarations.get((task.queue, task.name))
        if old and old.last is None:
            world.declarations[task.queue, task.name] = replace(old, last=world.last_number)
            world.step()
    return Done(world.declarations != before, world.index)


def overrides(world: World) -> list[SetOverride]:
    """Return the commands that would set all overrides, by queue, name and fair key."""
    return [
        SetOverride(queue, name, limit, tenant)
        for (queue, name), gate in sorted(world.gates.items())
        for tenant, limit in [(None, gate.limit), *sorted(gate.overrides.items())]
        if queue and limit != NO_LIMIT
    ]


def set_override(world: World, command: SetOverride) -> Done | Rejected:
    gate, tenant = world.gate(command.queue, command.name), command.fair_key
    old = gate.limit if tenant is None else gate.limit_of(tenant)
    if old == command.limit:
        return Done(False, world.index)
    has_no_queue = world.queue(command.queue) is None and len(world.queues) >= limits.QUEUES_MAX
    if old == NO_LIMIT and (has_no_queue or len(overrides(world)) >= limits.OVERRIDES_MAX):
        return INVALID
    world.queue_made(command.queue)
    if tenant is None:
        _set_total(world, gate, command.limit)
    else:
        gate.overrides[tenant] = command.limit
        _apply_to_tenant(world, gate, tenant)
    with _regrouping(world, {gate.id}):
        world.overridden.add(gate.id)
    return _apply(world, gate)


def remove_overrides(world: World, queue: str) -> None:
    for each in overrides(world):
        if each.queue == queue:
            set_override(world, SetOverride(queue, each.name, NO_LIMIT, each.fair_key))


def _set_total(world, gate, limit):
    gate.limit = limit
    gate.starts.set_rate(limit.rate, world.wall_now_ms)


def _set_key(world, gate, limit, per_tenant):
    _set_total(world, gate, limit)
    if gate.per_tenant != per_tenant:
        gate.per_tenant = per_tenant
        for tenant in {*gate.tenant_starts, *(task.fair_key for task in world.tasks)}:
            _apply_to_tenant(world, gate, tenant)


def _apply_to_tenant(world, gate, tenant):
    bucket, rate = gate.tenant_starts.pop(tenant, None), gate.limit_of(tenant).rate
    if bucket and rate:
        bucket.set_rate(rate, world.wall_now_ms)
        gate.tenant_starts[tenant] = bucket
    lanes.review_tenant(world, gate, tenant)


@contextmanager
def _regrouping(world, names):
    """Move the tasks that get other gates to other lanes. A delegate just stays ready."""
    holders = [task for task in slot_holders(world) if (task.queue, task.name) in names]
    affected = [(gate, task.fair_key) for task in holders for gate in gates_of(world, task)]
    yield
    affected += [(gate, task.fair_key) for task in holders for gate in gates_of(world, task)]
    for lane in list(world.lanes):
        for task in sorted(lane.tasks, key=lambda each: (each.fair_key, each.seniority)):
            if gates_of(world, task) != lane.gates:
                is_first = task is not lane.delegate and lanes.enter(world, task)
                lanes.drop(world, lane, task)
                gates = lane.gates + (gates_of(world, task) if is_first else [])
                affected += [(gate, task.fair_key) for gate in gates]
    for gate, tenant in affected:
        lanes.review_tenant(world, gate, tenant)
    for gate_id in sorted({gate.id for gate, _ in affected}):
        lanes.review_gate(world, world.gates[gate_id])


def _apply(world: World, gate: SlowGate) -> Done:
    """Make the tasks that have no limit left ready, and let the others use the new limits."""
    world.step()
    for lane in lanes.lanes_of(world, gate):
        if any(each.is_limited for each in lane.gates):
            continue
        while lane.tasks:
            task = lane.delegate or lanes.next_of(lane)
            if task is not lane.delegate:
                to_front(world, task)
            lanes.take_turn(world, lane, task)
        for other in lane.gates:
            if other is not gate:
                lanes.review_gate(world, other)
    lanes.review_gate(world, gate)
    return Done(True, world.index)


RULES = {
    SetLimit: set_limit,
    DeclareLimit: declare,
    WithdrawLimit: withdraw,
    SetOverride: set_override,
}
