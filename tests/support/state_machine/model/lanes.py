"""Parked tasks: which task must wait, and which one becomes the delegate of its lane."""

from tests.support.state_machine.model import reservations
from tests.support.state_machine.model.gates import (
    admits,
    gates_of,
    is_limited,
    leased,
    take_tokens,
    tenant_free,
    tenant_limit,
    token_at_ms,
    total_free,
)
from tests.support.state_machine.model.lines import (
    change,
    charge,
    first_of_line,
    first_ready,
    stride,
    to_front,
)
from tests.support.state_machine.model.world import (
    BLOCKED,
    SlowGate,
    SlowLane,
    SlowOvertaken,
    SlowTask,
    World,
)

from raftq.protocol import limits

_EVICTION_INTERVAL_MS = 1_000


def lanes_of(world: World, gate: SlowGate) -> list[SlowLane]:
    """Return the lanes of a gate by queue, priority and turn."""
    return sorted([lane for lane in world.lanes if gate in lane.gates], key=lambda lane: lane.line)


def lane_for(world: World, task: SlowTask) -> SlowLane | None:
    """Return the lane in which a task would be parked, if it exists."""
    wanted = (task.queue, task.priority), gates_of(world, task)
    return next((lane for lane in world.lanes if (lane.line, lane.gates) == wanted), None)


def lane_with(world: World, task: SlowTask) -> SlowLane | None:
    """Return the lane in which a task is parked or is the delegate."""
    return next((lane for lane in world.lanes if any(x is task for x in lane.tasks)), None)


def delegate_ahead_of(world: World, task: SlowTask) -> SlowTask | None:
    """Return the oldest delegate that shares a gate, the queue and the priority with a task."""
    rivals = [lane for gate in gates_of(world, task) for lane in lanes_of(world, gate)]
    delegates = [x.delegate for x in rivals if x.delegate and x.line == (task.queue, task.priority)]
    return min(delegates, key=lambda each: each.seniority, default=None)


def _lanes_with_admitted_reservation(world: World, task: SlowTask) -> list[SlowLane]:
    records = [reservations.record_of(world, gate.reserved_for) for gate in gates_of(world, task)]
    tasks = [reservations.task_of(record) for record in records if record]
    return [lane_with(world, x) for x in tasks if reservations.is_admitted(world, x)]


def reserving_delegate(world: World, task: SlowTask) -> SlowTask | None:
    """Return the delegate of a lane in a task's queue that can use a reservation at its gates."""
    lanes = _lanes_with_admitted_reservation(world, task)
    return next((lane.delegate for lane in lanes if lane.line[0] == task.queue), None)


def must_wait(world: World, task: SlowTask, *, is_front: bool) -> bool:
    """Return whether a limit rejects a task, or the task would overtake parked ones."""
    if not is_limited(world, task):
        return False
    if gates_of(world, task)[0].reserved_for == task.seniority:
        return not reservations.is_admitted(world, task)
    if lane_with(world, task) in _lanes_with_admitted_reservation(world, task):
        return True
    if not admits(world, task, needs_token=not task.is_resuming):
        return True
    if not is_front or lane_with(world, task):
        return False
    if task.is_resuming:
        is_last_slot = total_free(world, gates_of(world, task), needs_token=False) == 1
        return is_last_slot and delegate_ahead_of(world, task) is not None
    lane = lane_for(world, task)
    return bool((lane and lane.tasks_of(task.fair_key)) or delegate_ahead_of(world, task))


def followers(world: World, queue: str) -> int:
    """Return the estimate of how many parked tasks could be leased after a queue's delegates."""
    lanes = [lane for lane in world.lanes if lane.line[0] == queue and lane.delegate]
    count = 0
    for lane in lanes if len(lanes) <= limits.PARKED_PER_TURN else ():
        per_tenant = max(1, tenant_free(world, lane.gates, lane.delegate.fair_key))
        most = min(total_free(world, lane.gates), len(lane.open) * per_tenant, len(lane.tasks))
        count += max(0, most - 1)
    return count


def tokens_at_ms(world: World) -> list[int]:
    """Return the times at which parked tasks get a token, or a reservation ends."""
    times_ms = []
    for lane in world.lanes:
        for gate in lane.gates:
            rated = [x for x in lane.times if tenant_limit(gate, lane.gates, x).rate]
            times_ms += [token_at_ms(world, gate, x) for x in [None, *rated]]
            times_ms += gate.reserved.values()
    return [at_ms for at_ms in times_ms if at_ms]


# ---------------------------------------------------------------- entering and leaving


def park_if_limited(
    world: World, task: SlowTask, in_turn: SlowTask | None, *, is_front: bool
) -> bool:
    """Park a task that was about to be leased if it must wait, and return whether it must."""
    if must_wait(world, task, is_front=is_front):
        _park(world, task, is_front, has_reserved=False)
    elif in_turn and (displaced := reservations.reserve_against(world, task, in_turn)) is not None:
        _park(world, task, is_front, has_reserved=True)
        for record in displaced:
            review(world, record.lane.gates, reservations.task_of(record).fair_key)
    else:
        return False
    return True


def _park(world: World, task: SlowTask, is_front: bool, *, has_reserved: bool) -> None:
    lane, is_delegate = lane_for(world, task), lane_with(world, task) is not None
    ahead = lane.tasks_of(task.fair_key) if lane and not (is_delegate or task.is_resuming) else []
    costs_turn = is_front and ahead and len(ahead) % limits.PARKED_PER_TURN == 0
    if costs_turn:
        charge(world, task)
    change(world, task, BLOCKED, "limit_key")
    if is_front and not costs_turn and _has_lost_the_front(world, task):
        charge(world, task)
    gates = gates_of(world, task)
    if is_delegate:
        lane.delegate = None
    if (gates[0].reserved_for if is_delegate else enter(world, task)) or has_reserved:
        review_tenant(world, gates[0], task.fair_key)
        review(world, gates, task.fair_key)
    elif is_delegate:
        for gate in gates:
            _choose_delegate(world, gate, lane.line)


def _has_lost_the_front(world: World, parked: SlowTask) -> bool:
    """Return whether a tenant has another task at the front of its line, but not of the queue."""
    successor = first_of_line(world, parked.queue, parked.priority)
    if successor is None or successor.fair_key != parked.fair_key:
        return False
    return successor is not first_ready(world, parked.queue)


def enter(world: World, task: SlowTask) -> bool:
    """Add a task to its lane, and return whether the lane may be able to start more now."""
    if (lane := lane_for(world, task)) is None:
        lane = SlowLane((task.queue, task.priority), gates_of(world, task))
        world.lanes.append(lane)
    lane.times.setdefault(task.fair_key, lane.now + stride(world, task))
    lane.tasks.append(task)
    return len(lane.tasks_of(task.fair_key)) == 1 or task.is_resuming


def drop(world: World, lane: SlowLane, task: SlowTask) -> None:
    """Remove a task from its lane. Nothing is remembered of a tenant without tasks."""
    reservations.discard(world, task)
    lane.tasks = [each for each in lane.tasks if each is not task]
    if lane.delegate is task:
        lane.delegate = None
    if not lane.tasks_of(task.fair_key):
        del lane.times[task.fair_key]
        lane.open.discard(task.fair_key)
    if not lane.tasks:
        world.lanes.remove(lane)


def leave(world: World, task: SlowTask) -> None:
    """Remove a task from its lane, if it has one, other than for a lease."""
    if (lane := lane_with(world, task)) is not None:
        drop(world, lane, task)
        review(world, lane.gates, task.fair_key)


def inherit(world: World, task: SlowTask, older: SlowTask) -> bool:
    """Give a debounced call the place of an older one, and return whether they share a lane."""
    lane = lane_with(world, older)
    if lane is None or lane is not lane_for(world, task):
        leave(world, older)
        return False
    lane.tasks = [task if each is older else each for each in lane.tasks]
    if lane.delegate is older:
        lane.delegate = task
    return True


def take_turn(world: World, lane: SlowLane, task: SlowTask) -> None:
    """Remove a task from its lane, and count that for its tenant and for the lane."""
    lane.now = max(lane.now, lane.times[task.fair_key])
    lane.times[task.fair_key] += stride(world, task)
    world.lanes.remove(lane)
    world.lanes.append(lane)
    drop(world, lane, task)


def before_start(world: World, task: SlowTask) -> bool:
    """Record whom a task overtakes, and return whether it passes an empty bucket."""
    reservations.note_start(world, task)
    return task.is_resuming and not total_free(world, gates_of(world, task))


def start(world: World, task: SlowTask, *, needs_token: bool, passes: bool) -> None:
    """Charge the limits and the lane of a task that has just been leased."""
    if needs_token:
        take_tokens(world, task)
    if (lane := lane_with(world, task)) is not None:
        (drop if passes else take_turn)(world, lane, task)
    review(world, gates_of(world, task), task.fair_key)


def release(world: World, task: SlowTask) -> None:
    """Offer the slots that a task has just freed."""
    review(world, gates_of(world, task), task.fair_key)


# ---------------------------------------------------------------- choosing delegates


def review(world: World, gates: list[SlowGate], tenant: str) -> None:
    for gate in gates:
        if gate.limits_tenants:
            review_tenant(world, gate, tenant)
    for gate in gates:
        review_gate(world, gate)


def review_tenant(world: World, gate: SlowGate, tenant: str) -> None:
    """Decide whether a tenant competes in the lanes of a gate, and when to decide that again."""
    waits_in = [lane for lane in lanes_of(world, gate) if lane.tasks_of(tenant)]
    for lane in waits_in:
        needs_token = not any(task.is_resuming for task in lane.tasks_of(tenant))
        if not tenant_free(world, lane.gates, tenant, needs_token=needs_token):
            lane.open.discard(tenant)
        elif tenant not in lane.open:
            lane.open.add(tenant)
            lane.times[tenant] = max(lane.times[tenant], lane.now)
    bucket = gate.tenant_starts.get(tenant)
    at_ms = token_at_ms(world, gate, tenant) if waits_in else None
    if bucket and not at_ms and not leased(world, gate, tenant):
        if refill_ms := bucket.refill_ms(world.wall_now_ms):
            intervals = -(-(world.wall_now_ms + refill_ms) // _EVICTION_INTERVAL_MS)
            at_ms = intervals * _EVICTION_INTERVAL_MS
        else:
            del gate.tenant_starts[tenant]
    gate.tenant_reviews_at_ms[tenant] = at_ms


def review_gate(world: World, gate: SlowGate) -> None:
    """Choose the missing delegates of a gate. One without limits and lanes loses its names."""
    if gate.reserved_for:
        _review_reservations(world, reservations.record_of(world, gate.reserved_for))
    lanes = lanes_of(world, gate)
    times_ms = filter(None, [token_at_ms(world, gate), *gate.reserved.values()] if lanes else [])
    gate.review_at_ms = min(times_ms, default=None)
    firsts = {lane.line: lane for lane in reversed(lanes)}
    ranks = {line: next_of(lane).seniority if lane.open else 0 for line, lane in firsts.items()}
    for line in sorted(ranks, key=lambda line: (ranks[line], line)):
        _choose_delegate(world, gate, line)
    if not lanes and not gate.is_limited:
        world.overridden.discard(gate.id)
        declared = world.declarations.items()
        world.declarations = {name: x for name, x in declared if ("", x.key) != gate.id}


def end_reservations(world: World, queue: str) -> None:
    for lane in [lane for lane in world.lanes if lane.line[0] == queue]:
        record = reservations.record_of(world, lane.gates[0].reserved_for)
        if record and record.lane is lane:
            reservations.discard(world, task := reservations.task_of(record))
            review(world, lane.gates, task.fair_key)


def _review_reservations(world: World, record: SlowOvertaken) -> None:
    lane, task = record.lane, reservations.task_of(record)
    is_changed = reservations.review(world, record)
    if lane.gates[0].reserved_for and not lane.delegate and reservations.is_admitted(world, task):
        lane.delegate = task
        to_front(world, task)
    if is_changed:
        review(world, lane.gates, task.fair_key)


def _choose_delegate(world: World, gate: SlowGate, line: tuple[str, int]) -> None:
    """Appoint the next lane of a gate. One with two gates yields to the other gate's next lane."""
    rivals = [lane for lane in lanes_of(world, gate) if lane.line == line]
    if any(lane.delegate for lane in rivals):
        return
    for lane in [each for each in rivals if _next_admitted(world, each)]:
        first = lane
        for other in [each for each in lane.gates if each is not gate]:
            in_line = [each for each in lanes_of(world, other) if each.line == line]
            first = next(each for each in in_line if each.delegate or _next_admitted(world, each))
        if first.delegate is None:
            first.delegate = _next_admitted(world, first)
            to_front(world, first.delegate)
        if first is lane:
            return


def _next_admitted(world: World, lane: SlowLane) -> SlowTask | None:
    """Return the next task that all limits admit. While no token is left, tenants take no turns."""
    competing = [task for task in lane.tasks if task.fair_key in lane.open]
    admitted = [x for x in competing if admits(world, x, needs_token=not x.is_resuming)]
    if not total_free(world, lane.gates):
        return min(admitted, key=lambda x: x.seniority, default=None)
    return min(
        admitted, key=lambda x: (lane.times[x.fair_key], x.fair_key, x.seniority), default=None
    )


def next_of(lane: SlowLane) -> SlowTask:
    """Return the oldest task of the competing tenant that has the lowest virtual time."""
    competing = [task for task in lane.tasks if task.fair_key in lane.open]
    return min(competing, key=lambda x: (lane.times[x.fair_key], x.fair_key, x.seniority))


def pass_time(world: World) -> None:
    """Review the tenants and then the gates whose time has come, the earliest first."""
    gates, now_ms = world.gates.values(), world.wall_now_ms
    tenants = [(at, x.id, tenant) for x in gates for tenant, at in x.tenant_reviews_at_ms.items()]
    tenants = sorted(each for each in tenants if each[0] and each[0] <= now_ms)
    totals = sorted((x.review_at_ms, x.id) for x in gates if 0 < (x.review_at_ms or 0) <= now_ms)
    for _, gate_id, tenant in tenants:
        review_tenant(world, world.gates[gate_id], tenant)
    for gate_id in dict.fromkeys(each[1] for each in [*tenants, *totals]):
        review_gate(world, world.gates[gate_id])
