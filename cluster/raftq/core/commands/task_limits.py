"""Commands that change the limits of tasks: limit keys, declarations and overrides."""

from collections.abc import Iterable

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import older_schedules
from raftq.core.limiting.gates import Gate, GateId
from raftq.core.limiting.limiter import Limiter
from raftq.core.limiting.old_parking import OldParking
from raftq.core.limiting.task_names import Declaration
from raftq.core.queues.token_bucket import Bucket, bucket_of
from raftq.core.state.table import Table
from raftq.core.tasks.task import is_parked
from raftq.protocol import limits
from raftq.protocol.commands import SetLimit
from raftq.protocol.errors import Conflict, InvalidRequest
from raftq.protocol.options import KeyLimit
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.task_limits import (
    NO_LIMIT,
    UNLIMITED_KEY,
    DeclareLimit,
    SetOverride,
    WithdrawLimit,
)
from raftq.protocol.wire import codec


def set_limit(table: Table, command: SetLimit) -> Done | Rejected:
    """Set the limit of all tasks of a key together. An empty one removes all limits of the key."""
    limiter, is_removal = table.limiter, command.limit == NO_LIMIT
    if not is_removal and (rejection := _rejection_of_key(limiter, command.key)):
        return rejection
    if isinstance(limiter, OldParking):
        if is_changed := limiter.set_limit(command.key, command.limit):
            table.mix_string(command.key)
            table.mix(crc32c(codec.encode(command.limit)))
            limiter.after_change(command.key)
        return Done(is_changed, table.index)
    if is_removal and not limiter.is_set(command.key):
        return Done(False, table.index)
    gate = limiter.gate(GateId("", command.key))
    per_tenant = NO_LIMIT if is_removal else gate.per_tenant
    if is_changed := _set_key_limits(table, limiter, gate, command.limit, per_tenant):
        table.mix(crc32c(codec.encode(command)))
        limiter.after_change(gate)
    return Done(is_changed, table.index)


def _rejection_of_key(limiter: Limiter | OldParking, key: str) -> Rejected | None:
    if isinstance(limiter, OldParking):
        is_full = limiter.keys.is_full
    elif key == UNLIMITED_KEY:
        return Rejected(InvalidRequest.code, f"the key {key} is reserved; choose another one")
    else:
        is_full = limiter.limited_key_count >= limits.LIMITS_MAX
    if is_full and not limiter.is_set(key):
        return Rejected(InvalidRequest.code, f"there are {limits.LIMITS_MAX} key limits already")
    return None


def _set_key_limits(
    table: Table, limiter: Limiter, gate: Gate, limit: KeyLimit, per_tenant: KeyLimit
) -> bool:
    """Return whether the limits of a key changed. If so, call `Limiter.after_change`."""
    if (gate.limit, gate.per_tenant) == (limit, per_tenant):
        return False
    limiter.limited_key_count -= gate.is_limited
    old = gate.per_tenant
    with limiter.recounting(gate):
        _set_limits(table, gate, limit, per_tenant)
    limiter.limited_key_count += gate.is_limited
    if old != per_tenant:
        _update_tenants(table, limiter, gate, list(gate.tenants), old)  # The order has no effect.
        for lane in limiter.lanes.of_gate(gate):
            for tenant in lane.shares:
                if tenant not in gate.tenants:
                    limiter.update_tenant(gate, tenant)
                table.spend(5)
    return True


def _set_limits(table: Table, gate: Gate, limit: KeyLimit, per_tenant: KeyLimit) -> None:
    gate.meter.bucket = bucket_of(gate.meter.bucket, gate.limit.rate, limit.rate, table.wall_now_ms)
    gate.set(limit, per_tenant)


def _update_tenants(
    table: Table, limiter: Limiter, gate: Gate, tenants: Iterable[str], old: KeyLimit
) -> None:
    for tenant in tenants:
        if (meter := gate.tenants.get(tenant)) is not None:
            meter.change(old, gate.limit_of(tenant), table.wall_now_ms)
        limiter.update_tenant(gate, tenant)
        table.spend(10)


def _limiter_of(table: Table) -> Limiter:
    assert isinstance(table.limiter, Limiter), "the entry is too old for this command"
    return table.limiter


def declare(table: Table, command: DeclareLimit) -> Done | Rejected:
    limiter = _limiter_of(table)
    if command.limit == command.per_fair_key == NO_LIMIT:
        return Rejected(InvalidRequest.code, "a declaration needs a concurrency or a rate")
    if rejection := _rejection_of_key(limiter, command.key):
        return rejection
    changes = _changed_declarations(table, limiter, command)
    new_count = sum([limiter.names.declaration(*name) is None for name in changes])
    if limiter.names.declared_count + new_count > limits.LIMITED_TASKS_MAX:
        text = (
            f"limits are declared for {limits.LIMITED_TASKS_MAX} tasks already; remove unused "
            "ones with `raftq limit remove`"
        )
        return Rejected(InvalidRequest.code, text)
    gate = limiter.gate(GateId("", command.key))
    if not gate.is_limited:
        older_schedules.bind(table, limiter, {(task.queue, task.name) for task in command.tasks})
    if not (_set_key_limits(table, limiter, gate, command.limit, command.per_fair_key) or changes):
        return Done(False, table.index)
    table.mix(crc32c(codec.encode(command)))
    if changes:
        _apply_declarations(limiter, changes)
    limiter.after_change(gate)
    return Done(True, table.index)


def _changed_declarations(
    table: Table, limiter: Limiter, command: DeclareLimit
) -> dict[tuple[str, str], Declaration]:
    """Return the new declarations by queue and name.

    If the key already has a limit, a waiting call without that key has probably opted out of it.
    Older clients express that by omitting the key, so only later calls are covered.
    """
    after = table.last_sequence if limiter.is_set(command.key) else 0
    changes: dict[tuple[str, str], Declaration] = {}
    for task in command.tasks:
        old = limiter.names.declaration(task.queue, task.name)
        covered_after = after if old is None else min(after, old.after)
        new = Declaration(command.key, task.is_default_queue, covered_after)
        if new != old:
            changes[task.queue, task.name] = new
    return changes


def _apply_declarations(limiter: Limiter, changes: dict[tuple[str, str], Declaration]) -> None:
    # A parked call is affected if it had the previous key of its name, or only an override.
    first_gates: dict[str, set[GateId]] = {}
    for (queue, name), new in changes.items():
        first_gates.setdefault(queue, set()).add(GateId(queue, name))
        if (old := limiter.names.declaration(queue, name)) and old.key != new.key:
            first_gates[queue].add(GateId("", old.key))
    lanes = [
        lane
        for queue, gate_ids in first_gates.items()
        for lane in limiter.lanes.of_queue(queue)
        if lane.id.gate_ids[0] in gate_ids
    ]
    with limiter.regrouping(changes, lanes):
        for (queue, name), new in changes.items():
            limiter.names.declare(queue, name, new)


def withdraw(table: Table, command: WithdrawLimit) -> Done:
    """End declarations. The calls that exist stay limited, like those that have the key."""
    names, is_changed = _limiter_of(table).names, False
    for task in command.tasks:
        old = names.declaration(task.queue, task.name)
        if old is not None and not old.is_withdrawn:
            names.declare(task.queue, task.name, structs.replace(old, until=table.last_sequence))
            table.mix_string(f"{task.queue} {task.name}")
            is_changed = True
    return Done(is_changed, table.index)


def set_override(table: Table, command: SetOverride) -> Done | Rejected:
    limiter, gate_id = _limiter_of(table), GateId(command.queue, command.name)
    gate, tenant = limiter.gates.get(gate_id), command.fair_key
    old = NO_LIMIT if gate is None else gate.limit if tenant is None else gate.limit_of(tenant)
    if old == command.limit:
        return Done(False, table.index)
    if old == NO_LIMIT and (rejection := _rejection_of_override(table, limiter, command.queue)):
        return rejection
    table.queue_of(command.queue)
    table.mix(crc32c(codec.encode(command)))
    is_new, gate = gate is None, limiter.gate(gate_id)
    limiter.override_count += (command.limit != NO_LIMIT) - (old != NO_LIMIT)
    lanes = limiter.lanes.of_queue(command.queue) if is_new else []
    with limiter.regrouping({(command.queue, command.name)}, lanes):
        limiter.names.add_override(gate_id)
        if tenant is None:
            _set_limits(table, gate, command.limit, NO_LIMIT)
        else:
            gate.override(tenant, command.limit)
            _update_tenants(table, limiter, gate, [tenant], old)
    limiter.after_change(gate)
    return Done(True, table.index)


def _rejection_of_override(table: Table, limiter: Limiter, queue: str) -> Rejected | None:
    if queue in table.groups.revisions:
        text = (
            f"queue {queue} is spread, so its tasks cannot have an override: each group would "
            "enforce it separately"
        )
        return Rejected(Conflict.code, text)
    if queue not in table.queues and len(table.queues) >= limits.QUEUES_MAX:
        return Rejected(InvalidRequest.code, table.queue_limit_error())
    if limiter.override_count >= limits.OVERRIDES_MAX:
        text = f"there are {limits.OVERRIDES_MAX} overrides already; remove unused ones"
        return Rejected(InvalidRequest.code, text)
    return None


def remove_overrides(table: Table, queue: str) -> None:
    for override in table.limiter.overrides_in(queue):
        set_override(table, structs.replace(override, limit=NO_LIMIT))


def move_to_lanes(table: Table) -> None:
    """Take over the limits, leases and parked tasks of the entries before version 12."""
    old = table.limiter
    assert isinstance(old, OldParking)
    limiter = table.new_limiter()
    for row in old.keys.rows():
        gate = limiter.gate(GateId("", row.key))
        gate.set(row.limit, NO_LIMIT)
        gate.meter.bucket = Bucket(row.level, row.level_at_ms) if row.limit.rate else None
        limiter.limited_key_count += 1
    older_schedules.exempt_keyless(table, limiter)
    for task in table.slot_holders():
        limiter.count_lease(task)
    # Reads use the old state during these pauses. Nothing is unparked until the end.
    for task in table.tasks.all_objects() if old.keys.has_parked_tasks else ():
        if is_parked(task):
            limiter.add_to_lane(task)
        table.spend(5)
    table.limiter = limiter
    for gate_id in sorted(limiter.lanes.by_gate):
        limiter.update_gate(limiter.gates[gate_id])
        table.spend(10)
