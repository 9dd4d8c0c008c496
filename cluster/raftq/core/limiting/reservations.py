"""Reservations, which keep a task from starving when lanes share only some of their limits.

A task is *overtaken* when another takes the last slot or token that it needs. If that keeps
happening, it *reserves* the next one instead of losing it again. There are two cases:

- A task with two gates starts only when both admit it at once. If other tasks keep each of them
  full, one gate has to wait for the other. After the task has been overtaken at both, it reserves
  at each gate in turn, for as long as it has just waited for that gate. The gate that opens less
  often therefore waits long enough, and the faster one is idle only briefly.
- A task that could have started, but lost to another lane of its queue, reserves at its next
  chance, and gets the worker of the task that it stops. The turns of lanes do not suffice for that,
  because they ignore tenants, and reservations bypass them. Nor does the queue's ageing, because it
  sees only the front of each priority, which can be another tenant's younger task.

Once all its limits admit the task, all are reserved, so that no ready task can get ahead of it.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Final, NamedTuple

from msgspec import Struct

from raftq.core.limiting.gates import Gate, GateId, Scope, free_by_scope
from raftq.core.limiting.lanes import Lane, LaneId, Lanes
from raftq.core.tasks.task import TaskRecord, is_resuming, line_number_of, ready_since_ms, tenant_of
from raftq.protocol import limits
from raftq.protocol.options import QueueSettings


class Overtaken(Struct, array_like=True, gc=False, eq=False):
    """A task of a lane that has been overtaken. Snapshots store its fields in order."""

    number: int
    lane_id: LaneId
    tenant: str
    first_ms: int
    """When it was first overtaken."""
    gate_id: GateId
    """The gate for which it waits, because it was last overtaken or had reserved at the other."""
    since_ms: int
    """Since when it has waited for that gate."""
    may_reserve: bool

    @property
    def seniority(self) -> tuple[int, int]:
        return self.first_ms, self.number


class Waitlist:
    """The overtaken tasks that wait for one gate. They take turns at reserving its total."""

    __slots__ = ("started_at_ms", "tasks")

    def __init__(self, started_at_ms: int | None) -> None:
        self.tasks: Final = OrderedDict[int, Overtaken]()
        self.started_at_ms = started_at_ms
        """When the gate last started a task, or None if its total was reserved since then."""


class _Loser(NamedTuple):
    """A task that would be overtaken, and the limits of which it would lose the last unit."""

    number: int
    lane: Lane
    tenant: str
    gate: Gate
    scopes: list[Scope]
    is_admitted: bool
    """Whether it could start instead."""


class Claim(NamedTuple):
    """A reservation that is about to be made."""

    loser: _Loser
    durations_ms: dict[Scope, int]


def _has_totals(lane: Lane, now_ms: int) -> bool:
    """Return whether the totals of a lane would admit a task if nothing were reserved."""
    return all(gate.meter.free(gate.limit, now_ms) for gate in lane.gates)


def _other_gate(lane: Lane, gate: Gate) -> Gate:
    """Return the other gate of a lane, or the same if it has only one."""
    return lane.gates[-1] if lane.gates[0] is gate else lane.gates[0]


class Reservations:
    """The overtaken tasks. Each gate stores what is reserved at it.

    The caller updates the gates and the tenant's shares after a change of what is reserved.

    Args:
        lanes: The parked tasks.
        now_ms: Returns the wall time.
        task_at: Returns the task with a line number.
        settings: Returns the settings of a queue.
    """

    def __init__(
        self,
        lanes: Lanes,
        *,
        now_ms: Callable[[], int],
        task_at: Callable[[int], TaskRecord],
        settings: Callable[[str], QueueSettings],
    ) -> None:
        self._lanes = lanes
        self._now_ms = now_ms
        self._task_at = task_at
        self._settings = settings
        self.overtaken: dict[int, Overtaken] = {}
        self.waitlists: dict[GateId, Waitlist] = {}
        """None of them is empty."""

    def lane_of(self, record: Overtaken) -> Lane:
        return self._lanes.by_queue[record.lane_id.queue].lanes[record.lane_id]

    def is_admitted(self, record: Overtaken) -> bool:
        """Return whether a task's gates would admit it with what they have reserved."""
        lane, tenant = self.lane_of(record), record.tenant
        return all(all(self._free(x, lane, tenant, record.number).values()) for x in lane.gates)

    def _free(self, gate: Gate, lane: Lane, tenant: str, number: int) -> dict[Scope, int]:
        needs_token = number not in self._lanes.resuming
        return free_by_scope(gate, lane.gates, tenant, self._now_ms(), needs_token=needs_token)

    # Overtaking

    def note_start(self, task: TaskRecord, gates: tuple[Gate, ...], *, needs_token: bool) -> None:
        """Record whom a task overtakes. Call this before its lease is counted."""
        now_ms, losers = self._now_ms(), list(self._losers(task, gates, needs_token))
        passed = {loser.number for loser in losers if not self._outranks(task, loser)}
        for gate in gates:
            if (waitlist := self.waitlists.get(gate.id)) is not None:
                waitlist.started_at_ms, first = now_ms, next(iter(waitlist.tasks))
                is_last = gate.meter.free(gate.limit, now_ms, needs_token=needs_token) == 1
                if is_last and first not in passed:  # It has no use for its turn.
                    waitlist.tasks.move_to_end(first)
        for loser in losers:
            record = self.overtaken.get(loser.number)
            if record and record.gate_id != loser.gate.id and not loser.is_admitted:
                continue
            if loser.number in passed and not (record and record.may_reserve):
                self._wait_for_other_gate(loser, may_reserve=bool(record) or loser.is_admitted)
            elif record and loser.tenant in loser.scopes:
                record.since_ms = now_ms

    def _losers(
        self, task: TaskRecord, gates: tuple[Gate, ...], needs_token: bool
    ) -> Iterator[_Loser]:
        """Yield the tasks that a task would overtake by starting now."""
        tenant, line = tenant_of(task), (task.queue, task.priority)
        for gate in gates:
            if gate.id not in self._lanes.by_gate:
                continue
            own = free_by_scope(gate, gates, tenant, self._now_ms(), needs_token=needs_token)
            last = [scope for scope, free in own.items() if free == 1]
            candidates = [self._candidates(gate, scope, task.queue) for scope in last]
            for lane, rival, number in chain(*candidates):
                here = self._free(gate, lane, rival, number)
                scopes = [scope for scope in last if here.get(scope) == 1]
                if not (scopes and all(here.values()) and lane.has_turn(rival)):
                    continue
                is_admitted = all(self._free(_other_gate(lane, gate), lane, rival, number).values())
                is_same_lane = (lane.line, lane.gates) == (line, gates)
                is_rival = not is_same_lane or (rival != tenant and number in self.overtaken)
                # A task that could start has no claim in another queue, which may have no worker.
                if not is_admitted or (lane.id.queue == task.queue and is_rival):
                    yield _Loser(number, lane, rival, gate, scopes, is_admitted)

    def _candidates(self, gate: Gate, scope: Scope, queue: str) -> Iterator[tuple[Lane, str, int]]:
        """Yield the lane, tenant and number of the tasks that are next at a limit."""
        if scope is None and (waitlist := self.waitlists.get(gate.id)) is not None:
            numbers = next(iter(waitlist.tasks)), gate.reserved_for
            for record in filter(None, map(waitlist.tasks.get, numbers)):
                yield self.lane_of(record), record.tenant, record.number
        for lane in (
            self._rivals_for_total(gate, queue) if scope is None else self._lanes.of_gate(gate)
        ):
            tenant = lane.first_tenant() if scope is None else scope
            if tenant in lane.shares and (len(lane.gates) > 1 or lane.id.queue == queue):
                yield lane, tenant, lane.shares[tenant].numbers.first()

    def _rivals_for_total(self, gate: Gate, queue: str) -> list[Lane]:
        """Return the next lane of each priority, and at a limit key the lanes with an override.

        An override can have thousands of lanes. It need not visit them, because a task that starves
        behind its limit key is overtaken there too, and thus enters the waitlist.
        """
        lines, now_ms, firsts = self._lanes.by_gate[gate.id], self._now_ms(), list[Lane]()
        for line in sorted([line for line in lines if line[0] == queue]):
            in_turn = lines[line].lanes.values()
            firsts += islice((x for x in in_turn if x.open_count and _has_totals(x, now_ms)), 1)
        others = () if gate.id.queue else self._lanes.of_gate(gate)
        return [*firsts, *[lane for lane in others if lane.open_count and len(lane.gates) > 1]]

    def _outranks(self, task: TaskRecord, loser: _Loser) -> bool:
        """Return whether a task goes first by right, because of a pause or of its priority."""
        queue, priority = loser.lane.line
        if (settings := self._settings(queue)).paused:
            return True
        if task.queue != queue or task.priority == priority:
            return False
        lead_ms = (priority - task.priority) * settings.ageing_ms
        younger_by_ms = ready_since_ms(task) - ready_since_ms(self._task_at(loser.number))
        if settings.ageing_ms and younger_by_ms != lead_ms:
            return younger_by_ms < lead_ms
        return task.priority < priority

    # Reserving

    def claim_against(
        self, task: TaskRecord, gates: tuple[Gate, ...], in_turn: TaskRecord
    ) -> Claim | None:
        """Return the reservation that must keep an admitted task from starting, if any.

        The task may have got its turn from `in_turn`, whose priority then counts too.
        """
        needs_token = not is_resuming(task)
        losers = [x for x in self._losers(task, gates, needs_token) if self._may_reserve(task, x)]
        losers = [x for x in losers if not self._outranks(in_turn, x)]
        for loser in sorted(losers, key=lambda x: self.overtaken[x.number].seniority):
            if durations_ms := self._durations_ms(loser, self.overtaken[loser.number]):
                return Claim(loser, durations_ms)
        return None

    def _may_reserve(self, task: TaskRecord, loser: _Loser) -> bool:
        """The task that was overtaken first goes first, and that may be the admitted one itself."""
        record = self.overtaken.get(loser.number)
        if record is None or not record.may_reserve or self._outranks(task, loser):
            return False
        if record.gate_id != loser.gate.id and not loser.is_admitted:
            return False
        numbers = [line_number_of(task), *[gate.reserved_for for gate in loser.lane.gates]]
        rivals = filter(None, map(self.overtaken.get, numbers))
        return not any(x.may_reserve and x.seniority < record.seniority for x in rivals)

    def _durations_ms(self, loser: _Loser, record: Overtaken) -> dict[Scope, int]:
        """Return for how long a task has waited for each limit that it may reserve."""
        if loser.is_admitted:
            return dict.fromkeys(loser.scopes, 0)
        since_ms: dict[Scope, int] = dict.fromkeys(loser.scopes, record.since_ms)
        if (started_at_ms := self.waitlists[record.gate_id].started_at_ms) is None:
            since_ms.pop(None, None)  # Otherwise one reservation could follow another without end.
        elif None in since_ms:
            since_ms[None] = max(record.since_ms, started_at_ms)
        return {scope: self._now_ms() - at_ms for scope, at_ms in since_ms.items()}

    def reserve(self, claim: Claim) -> list[Overtaken]:
        """Make a reservation, and return the tasks that lose theirs.

        A gate serves one task at a time, so that two cannot wait for each other.
        """
        loser, displaced = claim.loser, list[Overtaken]()
        for gate in loser.lane.gates:
            if gate.reserved_for not in (0, loser.number):
                displaced.append(self.overtaken[gate.reserved_for])
                self._release(displaced[-1])
            gate.reserved_for = loser.number
        for scope, duration_ms in claim.durations_ms.items():
            loser.gate.reserved[scope] = self._now_ms() + duration_ms + 1
        if None in claim.durations_ms and not loser.is_admitted:
            self.waitlists[loser.gate.id].started_at_ms = None
        self._wait_for_other_gate(loser, may_reserve=True)
        return displaced

    def review(self, record: Overtaken) -> bool:
        """Complete a task's reservations or end the expired ones. Return whether any changed."""
        gates, now_ms = self.lane_of(record).gates, self._now_ms()
        scopes: list[Scope] = [None, record.tenant]
        if any(len(gate.reserved) < len(scopes) for gate in gates) and self.is_admitted(record):
            for gate in gates:
                gate.reserved.update(dict.fromkeys(scopes, now_ms + limits.RESERVED_FOR_LEASE_MS))
            return True
        expired = [(x, y) for x in gates for y, end_ms in x.reserved.items() if end_ms <= now_ms]
        for gate, scope in expired:
            del gate.reserved[scope]
        if not any(gate.reserved for gate in gates):
            self._release(record)
        return bool(expired)

    def _release(self, record: Overtaken) -> None:
        for gate in self.lane_of(record).gates:
            if gate.reserved_for == record.number:
                gate.reserved_for = 0
                gate.reserved.clear()

    # The waitlists

    def add(self, record: Overtaken) -> Waitlist:
        self.overtaken[record.number] = record
        if (waitlist := self.waitlists.get(record.gate_id)) is None:
            waitlist = self.waitlists[record.gate_id] = Waitlist(record.since_ms)
        waitlist.tasks[record.number] = record
        return waitlist

    def _wait_for_other_gate(self, loser: _Loser, *, may_reserve: bool) -> None:
        first_ms = now_ms = self._now_ms()
        if (old := self.overtaken.get(loser.number)) is not None:
            first_ms = old.first_ms
            self._unlist(old)
        gate_id, lane_id = _other_gate(loser.lane, loser.gate).id, loser.lane.id
        self.add(
            Overtaken(loser.number, lane_id, loser.tenant, first_ms, gate_id, now_ms, may_reserve)
        )

    def discard(self, number: int) -> None:
        """Remove a task that is about to leave its lane, together with its reservations."""
        if (record := self.overtaken.get(number)) is not None:
            self._release(record)
            self._unlist(record)

    def _unlist(self, record: Overtaken) -> None:
        tasks = self.waitlists[record.gate_id].tasks
        del tasks[record.number], self.overtaken[record.number]
        if not tasks:
            del self.waitlists[record.gate_id]

    def set_back(self, by_ms: int, spend: Callable[[int], None]) -> None:
        for waitlist in self.waitlists.values():
            if waitlist.started_at_ms is not None:
                waitlist.started_at_ms -= by_ms
            for record in waitlist.tasks.values():
                record.first_ms -= by_ms
                record.since_ms -= by_ms
                spend(1)
