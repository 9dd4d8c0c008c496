"""Lanes: the parked tasks, and the order in which they start.

A *lane* holds the parked tasks of one queue and priority that have the same gates. It has one
*share* for each tenant, in which tasks are ordered by line number. A share is *open* while its
tenant's limits admit a task. Open shares take turns by stride scheduling, as in a `FairLine`. In
contrast to that, a closed share keeps its virtual time, and a new one joins one step after the
present, so that no tenant without tasks has to be remembered.

The *delegate* of a lane is a task that is ready in its queue, but keeps its place in the lane. The
queue therefore still applies priorities, ageing and its own limits.

A task that resumes after a wait needs no rate token, so a lane also indexes those separately.
"""

from collections import OrderedDict
from heapq import heapify, heappop, heappush, heapreplace
from typing import Final, TypeAlias

from msgspec import Struct

from raftq.core.limiting.gates import Gate, GateId, tenant_free, total_free
from raftq.core.queues.number_heap import OBSOLETE_SLACK, NumberHeap

Line: TypeAlias = tuple[str, int]
"""A queue and a priority."""


class LaneId(Struct, array_like=True, frozen=True, order=True, gc=False):
    queue: str
    priority: int
    gate_ids: tuple[GateId, ...]


class TenantShare(Struct, gc=False, eq=False):
    """One tenant's tasks and virtual time. A share is never empty."""

    virtual: int
    numbers: NumberHeap
    is_open: bool = False


class Lane:
    __slots__ = (
        "_heap",
        "_open_counts",
        "delegate",
        "fronts",
        "gates",
        "id",
        "line",
        "open_count",
        "present",
        "resuming",
        "resuming_fronts",
        "rotations",
        "shares",
        "size",
    )

    def __init__(
        self,
        lane_id: LaneId,
        gates: tuple[Gate, ...],
        rotations: list[Rotation],
        open_counts: dict[Line, int],
    ) -> None:
        self._open_counts: Final = open_counts
        self.id: Final = lane_id
        self.line: Final[Line] = (lane_id.queue, lane_id.priority)
        self.gates: Final = gates
        self.rotations: Final = rotations
        """That of its queue, and then that of each gate in its line."""
        self.shares: Final[dict[str, TenantShare]] = {}
        self.fronts: Final = NumberHeap()
        """The first number of each share, of which the lowest is the lane's oldest task."""
        self.resuming: Final[dict[str, NumberHeap]] = {}
        """Those tasks of each share that resume after a wait. No heap is empty."""
        self.resuming_fronts: Final = NumberHeap()
        """The first of them in each open share."""
        self.size = 0
        """The number of tasks, including the delegate."""
        self.delegate = 0
        self.present = 0
        self.open_count = 0
        self._heap: list[tuple[int, str]] = []
        """(virtual time, tenant) of every open share. Obsolete entries are never at the front."""

    @property
    def parked(self) -> int:
        return self.size - bool(self.delegate)

    def first(self) -> int:
        """Return the next task. There must be an open share."""
        return self.shares[self._heap[0][1]].numbers.first()

    def first_tenant(self) -> str:
        """Return the tenant of the next task. There must be an open share."""
        return self._heap[0][1]

    def has_turn(self, tenant: str) -> bool:
        """Return whether no open share comes before that of a tenant by its virtual time."""
        return not self._heap or self.shares[tenant].virtual <= self._heap[0][0]

    def first_admitted(self, now_ms: int) -> int:
        """Return the next task that all limits admit, or 0."""
        if not self.open_count:
            return 0
        if not total_free(self.gates, now_ms):
            oldest = self.resuming_fronts.first()
            return oldest if oldest and total_free(self.gates, now_ms, needs_token=False) else 0
        tenant = self.first_tenant()
        if tenant in self.resuming and not tenant_free(self.gates, tenant, now_ms):
            return self.resuming[tenant].first()
        return self.first()

    def admits_tenant(self, tenant: str, now_ms: int) -> bool:
        """Return whether a tenant's share should be open."""
        return tenant_free(self.gates, tenant, now_ms, needs_token=tenant not in self.resuming) > 0

    def set_resuming(self, tenant: str, number: int, is_resuming: bool) -> None:
        """Add a task of a share to the index of resuming tasks, or remove it."""
        numbers = self.resuming.setdefault(tenant, NumberHeap())
        is_open = self.shares[tenant].is_open
        if is_open and numbers:
            self.resuming_fronts.remove(numbers.first())
        (numbers.push if is_resuming else numbers.remove)(number)
        if not numbers:
            del self.resuming[tenant]
        elif is_open:
            self.resuming_fronts.push(numbers.first())

    def set_open(self, tenant: str, share: TenantShare, is_open: bool) -> None:
        if share.is_open == is_open:
            return
        share.is_open = is_open
        if in_line := self._open_counts.pop(self.line, 0) + (1 if is_open else -1):
            self._open_counts[self.line] = in_line
        if tenant in self.resuming:
            fronts = self.resuming_fronts
            (fronts.push if is_open else fronts.remove)(self.resuming[tenant].first())
        if is_open:
            self.open_count += 1
            share.virtual = max(share.virtual, self.present)  # Closed time earns no credit.
            heappush(self._heap, (share.virtual, tenant))
        else:
            self.open_count -= 1
            self._clean()

    def charge(self, tenant: str, step: int) -> None:
        """Count a turn of a tenant whose task is about to be removed."""
        share = self.shares[tenant]
        if len(share.numbers) == 1:
            self.set_open(tenant, share, False)
        if share.virtual > self.present:
            self.present = share.virtual
        share.virtual += step
        if share.is_open:
            # The tenant's own entry is usually at the front, and is obsolete now.
            add = heapreplace if self._heap[0][1] == tenant else heappush
            add(self._heap, (share.virtual, tenant))
            self._clean()

    def restore_open(self, tenant: str, share: TenantShare) -> None:
        """Open a share of a dump, whose virtual time may be before the present."""
        present, self.present = self.present, 0
        self.set_open(tenant, share, True)
        self.present = present

    def _clean(self) -> None:
        if len(self._heap) > 2 * self.open_count + OBSOLETE_SLACK:
            self._heap = list(dict.fromkeys(filter(self._is_current, self._heap)))
            heapify(self._heap)
        while self._heap and not self._is_current(self._heap[0]):
            heappop(self._heap)

    def _is_current(self, entry: tuple[int, str]) -> bool:
        share = self.shares.get(entry[1])
        return share is not None and share.is_open and share.virtual == entry[0]


class Rotation:
    """Some lanes, of which the one that had a turn longest ago comes first."""

    __slots__ = ("delegating", "lanes")

    def __init__(self) -> None:
        self.lanes: Final = OrderedDict[LaneId, Lane]()
        self.delegating: Final[dict[Lane, None]] = {}
        """Those that have a delegate."""


class Lanes:
    """All lanes, by queue and by gate. None of the indexes has an empty value."""

    def __init__(self) -> None:
        self.by_queue: dict[str, Rotation] = {}
        self.by_gate: dict[GateId, dict[Line, Rotation]] = {}
        self.by_delegate: dict[int, Lane] = {}
        self.resuming: set[int] = set()
        """The tasks of all lanes that resume after a wait."""
        self.open_counts: dict[Line, int] = {}
        """The number of open shares in each line, which their lanes update."""
        self.task_count = self.share_count = 0

    def get(self, lane_id: LaneId) -> Lane | None:
        rotation = self.by_queue.get(lane_id.queue)
        return None if rotation is None else rotation.lanes.get(lane_id)

    def of_queue(self, queue: str) -> list[Lane]:
        rotation = self.by_queue.get(queue)
        return [] if rotation is None else list(rotation.lanes.values())

    def of_gate(self, gate: Gate) -> list[Lane]:
        """Return a gate's lanes by queue, priority and turn."""
        lines = self.by_gate.get(gate.id)
        if lines is None:
            return []
        return [lane for line in sorted(lines) for lane in lines[line].lanes.values()]

    def rotation(self, gate: Gate, line: Line) -> Rotation | None:
        lines = self.by_gate.get(gate.id)
        return None if lines is None else lines.get(line)

    def create(self, lane_id: LaneId, gates: tuple[Gate, ...]) -> Lane:
        line = (lane_id.queue, lane_id.priority)
        rotations = [self.by_queue.setdefault(lane_id.queue, Rotation())]
        rotations += [self.by_gate.setdefault(x.id, {}).setdefault(line, Rotation()) for x in gates]
        lane = Lane(lane_id, gates, rotations, self.open_counts)
        for rotation in rotations:
            rotation.lanes[lane_id] = lane
        return lane

    def _delete(self, lane: Lane) -> None:
        for rotation in lane.rotations:
            del rotation.lanes[lane.id]
        if not self.by_queue[lane.id.queue].lanes:
            del self.by_queue[lane.id.queue]
        for gate in lane.gates:
            lines = self.by_gate[gate.id]
            if not lines[lane.line].lanes:
                del lines[lane.line]
            if not lines:
                del self.by_gate[gate.id]

    def add_share(self, lane: Lane, tenant: str, virtual: int) -> TenantShare:
        """Add a closed share, to which the caller must add a task."""
        share = lane.shares[tenant] = TenantShare(virtual, NumberHeap())
        self.share_count += 1
        return share

    def add(self, lane: Lane, share: TenantShare, number: int) -> None:
        front = share.numbers.first()
        if not front or number < front:
            if front:
                lane.fronts.remove(front)
            lane.fronts.push(number)
        share.numbers.push(number)
        lane.size += 1
        self.task_count += 1

    def mark_resuming(self, lane: Lane, tenant: str, number: int) -> None:
        """Record that a task of a lane needs no rate token."""
        self.resuming.add(number)
        lane.set_resuming(tenant, number, True)

    def remove(self, lane: Lane, tenant: str, number: int) -> None:
        """Remove a parked task or the delegate, and its share and lane if they become empty."""
        if number in self.resuming:
            self.resuming.remove(number)
            lane.set_resuming(tenant, number, False)
        share = lane.shares[tenant]
        if was_front := share.numbers.first() == number:
            share.numbers.pop()
        else:
            share.numbers.remove(number)
        lane.size -= 1
        self.task_count -= 1
        if lane.delegate == number:
            self.clear_delegate(lane)
        if not was_front:
            return
        lane.fronts.remove(number)
        if front := share.numbers.first():
            lane.fronts.push(front)
            return
        lane.set_open(tenant, share, False)
        del lane.shares[tenant]
        self.share_count -= 1
        if not lane.size:
            self._delete(lane)

    def set_delegate(self, lane: Lane, number: int) -> None:
        """Give a lane that has no delegate one."""
        lane.delegate = number
        self.by_delegate[number] = lane
        for rotation in lane.rotations:
            rotation.delegating[lane] = None

    def clear_delegate(self, lane: Lane) -> None:
        del self.by_delegate[lane.delegate]
        lane.delegate = 0
        for rotation in lane.rotations:
            del rotation.delegating[lane]

    def charge(self, lane: Lane, tenant: str, step: int) -> None:
        """Count a turn of a lane and of one of its tenants."""
        lane.charge(tenant, step)
        if len(lane.rotations[0].lanes) > 1:
            for rotation in lane.rotations:
                rotation.lanes.move_to_end(lane.id)
