"""Tasks that are overtaken at their limits, and the slots and tokens that they reserve."""

from dataclasses import dataclass
from itertools import groupby

from tests.support.state_machine.model.gates import gates_of, has_totals, spare
from tests.support.state_machine.model.world import (
    SlowGate,
    SlowLane,
    SlowOvertaken,
    SlowTask,
    World,
)

from raftq.protocol import limits


@dataclass
class Loser:
    task: SlowTask
    lane: SlowLane
    gate: SlowGate
    scopes: list[str | None]
    is_admitted: bool


def record_of(world: World, number: int) -> SlowOvertaken | None:
    return next((record for record in world.overtaken if record.number == number), None)


def task_of(record: SlowOvertaken) -> SlowTask:
    return next(task for task in record.lane.tasks if task.seniority == record.number)


def is_admitted(world: World, task: SlowTask) -> bool:
    """Return whether a task could start if nothing were reserved."""
    return all(0 not in spare(world, gate, task).values() for gate in gates_of(world, task))


def _waitlist(world: World, gate: SlowGate) -> list[SlowOvertaken]:
    return [record for record in world.overtaken if record.gate is gate]


def _next_tasks(world, gate, scope, queue) -> list[tuple[SlowTask, SlowLane]]:
    lanes = sorted([lane for lane in world.lanes if gate in lane.gates], key=lambda x: x.line)
    if scope is not None:
        return [(x.oldest_of(scope), x) for x in lanes if x.tasks_of(scope)]
    waitlist = _waitlist(world, gate)
    heads = waitlist[:1] + [record for record in waitlist if record.number == gate.reserved_for]
    in_turn = [x for x in lanes if x.open and x.line[0] == queue and has_totals(world, x.gates)]
    in_turn = [next(group) for _, group in groupby(in_turn, key=lambda x: x.line)]
    lanes = in_turn + [x for x in lanes if x.open and len(x.gates) == 2 and not gate.id[0]]
    firsts = [(x.oldest_of(min(x.open, key=lambda y: (x.times[y], y))), x) for x in lanes]
    return [(task_of(record), record.lane) for record in heads] + firsts


def _losers(world: World, task: SlowTask) -> list[Loser]:
    """Return the tasks that lose the last slot or token of a limit if a task starts."""
    losers, gates, line = [], gates_of(world, task), (task.queue, task.priority)
    for gate in gates:
        last = [scope for scope, count in spare(world, gate, task).items() if count == 1]
        for rival, lane in [x for y in last for x in _next_tasks(world, gate, y, task.queue)]:
            counts, could_start = spare(world, gate, rival), is_admitted(world, rival)
            scopes = [scope for scope in last if counts.get(scope) == 1]
            has_turn = all(lane.times[rival.fair_key] <= lane.times[x] for x in lane.open)
            was_passed = rival.fair_key != task.fair_key and record_of(world, rival.seniority)
            is_other_lane = (lane.line, lane.gates) != (line, gates)
            is_peer = rival.queue == task.queue and (is_other_lane or was_passed)
            is_here = scopes and 0 not in counts.values() and has_turn
            if is_here and (not could_start or is_peer):
                losers.append(Loser(rival, lane, gate, scopes, could_start))
    return losers


def _outranks(world: World, task: SlowTask, other: SlowTask) -> bool:
    if world.settings(other.queue).paused:
        return True
    ageing_ms = world.settings(task.queue).ageing_ms
    ranks = [x.ready_at_ms + x.priority * ageing_ms if ageing_ms else 0 for x in (task, other)]
    is_first = (ranks[0], task.priority) < (ranks[1], other.priority)
    return task.queue == other.queue and task.priority != other.priority and is_first


def _wait_for_other_gate(world: World, loser: Loser, *, may_reserve: bool) -> None:
    now_ms, number = world.wall_now_ms, loser.task.seniority
    if old := record_of(world, number):
        world.overtaken.remove(old)
    gate = next((x for x in loser.lane.gates if x is not loser.gate), loser.gate)
    if not _waitlist(world, gate):
        gate.started_at_ms = now_ms
    first_ms = old.first_ms if old else now_ms
    world.overtaken.append(SlowOvertaken(number, loser.lane, first_ms, gate, now_ms, may_reserve))


def note_start(world: World, task: SlowTask) -> None:
    """Record whom a task overtakes that is about to be leased."""
    discard(world, task)
    losers = _losers(world, task)
    passed = [x.task.seniority for x in losers if not _outranks(world, task, x.task)]
    for gate in gates_of(world, task):
        gate.started_at_ms = world.wall_now_ms
        for record in _waitlist(world, gate)[:1]:
            if spare(world, gate, task)[None] == 1 and record.number not in passed:
                world.overtaken.remove(record)
                world.overtaken.append(record)
    for loser in losers:
        record = record_of(world, loser.task.seniority)
        if record and record.gate is not loser.gate and not loser.is_admitted:
            continue
        if loser.task.seniority in passed and not (record and record.may_reserve):
            _wait_for_other_gate(world, loser, may_reserve=bool(record or loser.is_admitted))
        elif record and loser.task.fair_key in loser.scopes:
            record.since_ms = world.wall_now_ms


def reserve_against(world: World, task: SlowTask, in_turn: SlowTask) -> list[SlowOvertaken] | None:
    """Reserve what a task is about to take for another one, and return whom that displaces."""
    own, now_ms = record_of(world, task.seniority), world.wall_now_ms
    pairs = [(x, record_of(world, x.task.seniority)) for x in _losers(world, task)]
    pairs = [(loser, record) for loser, record in pairs if record and record.may_reserve]
    for loser, record in sorted(pairs, key=lambda pair: pair[1].seniority):
        gate, gates = loser.gate, loser.lane.gates
        holders = dict.fromkeys(record_of(world, x.reserved_for) for x in gates if x.reserved_for)
        if (
            any(x and x.may_reserve and x.seniority < record.seniority for x in [own, *holders])
            or (record.gate is not gate and not loser.is_admitted)
            or _outranks(world, task, loser.task)
            or _outranks(world, in_turn, loser.task)
        ):
            continue
        since_ms = dict.fromkeys(loser.scopes, now_ms if loser.is_admitted else record.since_ms)
        if None in since_ms and not loser.is_admitted:
            del since_ms[None]
            if gate.started_at_ms is not None:
                since_ms[None], gate.started_at_ms = max(record.since_ms, gate.started_at_ms), None
        if since_ms:
            displaced = [holder for holder in holders if holder is not record]
            for holder in displaced:
                _release(holder)
            gate.reserved |= {scope: 2 * now_ms - at_ms + 1 for scope, at_ms in since_ms.items()}
            for each in gates:
                each.reserved_for = record.number
            _wait_for_other_gate(world, loser, may_reserve=True)
            return displaced
    return None


def review(world: World, record: SlowOvertaken) -> bool:
    """Reserve all limits of an admitted task, end what has expired, and report a change."""
    task, gates, now_ms = task_of(record), record.lane.gates, world.wall_now_ms
    before = [dict(gate.reserved) for gate in gates]
    scopes = {None, task.fair_key}
    is_due = is_admitted(world, task) and any(gate.reserved.keys() != scopes for gate in gates)
    for gate in gates:
        if is_due:
            gate.reserved = dict.fromkeys(scopes, now_ms + limits.RESERVED_FOR_LEASE_MS)
        gate.reserved = {scope: at_ms for scope, at_ms in gate.reserved.items() if at_ms > now_ms}
    for gate in gates if not any(gate.reserved for gate in gates) else ():
        gate.reserved_for = 0
    return before != [gate.reserved for gate in gates]


def discard(world: World, task: SlowTask) -> None:
    """Remove a task that leaves its lane, and its reservations."""
    if record := record_of(world, task.seniority):
        world.overtaken.remove(record)
        _release(record)


def _release(record: SlowOvertaken) -> None:
    for gate in record.lane.gates:
        if gate.reserved_for == record.number:
            gate.reserved_for, gate.reserved = 0, {}
