"""The ready tasks of one queue, in the order in which they are leased.

Each priority has a line, and 0 is the most urgent. The next task is the front of the line with the
lowest rank. A line's rank is the time at which its front became ready, plus `ageing_ms` times its
priority; ties go to the lower priority number. So for priorities p < q, the front of p goes first
unless it became ready more than (q - p) * ageing_ms after the front of q. If `ageing_ms` is 0, only
the priority counts.

Within a line, returned tasks (requeued, or their worker died) come first, in enqueue order. The
others follow in the order in which they became ready. The order in which tasks are returned
therefore has no effect. With fair keys, this applies within each key; see
`raftq.core.queues.fair_line`.

A task is represented by its sequence number, or by the number that it inherited from a debounced
call; see `line_number_of`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from heapq import merge
from itertools import islice
from typing import Annotated, Final

from msgspec import Meta, Struct

from raftq.core.queues.fair_line import FairLine
from raftq.core.queues.line import ReadyLine
from raftq.core.queues.number_heap import NumberHeap
from raftq.core.queues.token_bucket import Bucket
from raftq.core.tasks.id_table import SEQUENCE_MAX
from raftq.core.tasks.runs import runs_of
from raftq.protocol import limits
from raftq.protocol.fields import Priority, TaskState
from raftq.protocol.options import QueueSettings

DEFAULT_SETTINGS: Final = QueueSettings()
_NUMBERS_PER_PART: Final = 20_000


class LinePart(Struct, array_like=True, frozen=True):
    """Some ready tasks of one line and fair key, as stored in a dump."""

    priority: Priority
    is_returned: bool
    sequences: list[Annotated[int, Meta(ge=1, le=SEQUENCE_MAX)]]
    """In lease order. Empty if the part only records the key's virtual time."""
    fair_key: str = ""
    times: tuple[int, int] | None = None
    """The present of the line and the key's virtual time; None if the line has no fair keys."""


class ReadyQueue:
    """The ready tasks, counts and settings of one queue.

    Packed rows and tombstones refer to it by `number`. `ready_at_ms` returns the wall time at
    which a task became ready, and is called only when tasks of several priorities are ready.
    `parked_keys` takes a queue and a priority, and serves the `FairLine` of that priority.
    """

    __slots__ = (
        "_front",
        "_front_priority",
        "_lines",
        "_parked_keys",
        "_ready_at_ms",
        "_rival",
        "bucket",
        "counts",
        "enqueue_bucket",
        "enqueued",
        "is_deleted",
        "leased",
        "name",
        "number",
        "payload_bytes",
        "ready",
        "resumable",
        "resuming",
        "settings",
    )

    def __init__(
        self,
        name: str,
        number: int,
        *,
        ready_at_ms: Callable[[int], int],
        parked_keys: Callable[[str, int], int | None] = lambda _queue, _priority: None,
    ) -> None:
        self.name = name
        self.number = number
        self._ready_at_ms = ready_at_ms
        self._parked_keys = parked_keys
        self.is_deleted = False
        """A deleted queue is not listed, but keeps its number while finished tasks refer to it."""
        self.enqueued = 0
        self.ready = 0
        self.counts: dict[TaskState, int] = dict.fromkeys(TaskState, 0)
        self.leased = 0
        """The number of active leases, including those of cancelled tasks. Commands update it."""
        self.resumable = 0
        """The number of its cancelled tasks that resume if a dead ancestor is retried."""
        self.resuming = NumberHeap()
        """The ready tasks that continue after a wait, by priority and age. They are in the lines
        too, but need no token, so they pass the others while the bucket is empty."""
        self.payload_bytes = 0
        """The payload size of its unfinished and dead tasks. Commands update it."""
        self.bucket: Bucket | None = None
        self.enqueue_bucket: Bucket | None = None
        self.settings: QueueSettings = DEFAULT_SETTINGS
        """Change this only through `set`."""
        self._lines: list[ReadyLine | FairLine | None] = [None] * (limits.PRIORITY_MAX + 1)
        self._front: ReadyLine | FairLine | None = None
        """The cached line of the next task to lease, or None."""
        self._front_priority = 0
        self._rival: tuple[int, int] | None = None
        """The rank and priority of the second-best line, or None if no line can overtake the front
        line before it is empty."""

    def set(self, settings: QueueSettings) -> None:
        self.settings = settings
        self.invalidate_front()

    def invalidate_front(self) -> None:
        """Drop the cached front, because the ageing or the timestamps of ready tasks changed."""
        self._front = None

    def _weights(self) -> Mapping[str, int]:
        return self.settings.fair_weights

    def _line(self, priority: int) -> ReadyLine | FairLine:
        """Return the line of a priority for modification, which invalidates the cached front."""
        self._front = None
        line = self._lines[priority]
        # An empty fair line is replaced with a plain one, as a dump and load would do.
        if line is None or (isinstance(line, FairLine) and line.is_blank()):
            line = self._lines[priority] = ReadyLine()
        return line

    def _fair_line(self, priority: int) -> FairLine:
        self._front = None
        line = self._lines[priority]
        if isinstance(line, FairLine):
            return line
        parked_keys = partial(self._parked_keys, self.name, priority)
        fair = self._lines[priority] = FairLine(self._weights, line, parked_keys)
        return fair

    def push_back(
        self, first_sequence: int, priority: int, count: int = 1, fair_key: str = ""
    ) -> None:
        if fair_key:
            self._fair_line(priority).append(first_sequence, count, fair_key)
        else:
            self._line(priority).append(first_sequence, count)
        if not self.ready:  # No other line has a task, so the next lease need not rank them.
            self._front, self._front_priority, self._rival = self._lines[priority], priority, None
        self.ready += count

    def push_front(self, sequence: int, priority: int, fair_key: str = "") -> None:
        """Add a returned task, which goes before the tasks that were not returned."""
        if fair_key:
            self._fair_line(priority).put_back(sequence, fair_key)
        else:
            self._line(priority).put_back(sequence)
        if not self.ready:  # Behind a limit, one task after another is the only ready one.
            self._front, self._front_priority, self._rival = self._lines[priority], priority, None
        self.ready += 1

    def remove(self, sequence: int, priority: int, fair_key: str = "") -> None:
        """Remove a task from any position without charging its fair key."""
        line = self._line(priority)
        if isinstance(line, FairLine):
            line.remove(sequence, fair_key)
        else:
            line.remove(sequence)
        self.ready -= 1

    def skip_turn_if_overtaken(self, priority: int, fair_key: str) -> None:
        """Charge the key whose task was removed from the front, if another priority is first now.

        Otherwise the key's newer tasks could stay at the front of the line and determine its rank,
        so that the older tasks of other keys would not age.
        """
        line = self._lines[priority]
        has_more = isinstance(line, FairLine) and line.part(fair_key) is not None
        if has_more and self.first() and self._front is not line:
            self._fair_line(priority).skip_turn()

    def first(self) -> int:
        """Return the next task to lease, or 0, and cache its line. Queries must use `peek`."""
        if self._front is not None and (sequence := self._front.first()):
            return sequence
        front = self._front = self._find_front()
        return 0 if front is None else front.first()

    def pop(self) -> int:
        self.ready -= 1
        if self._front is None or not (sequence := self._front.pop()):
            front = self._front = self._find_front()
            assert front is not None, "pop of an empty queue"
            sequence = front.pop()
        if self._rival is not None:
            self._compare_with_rival(self._rival)
        return sequence

    def run(self) -> tuple[int, int]:
        """Return the next task to lease, and how many consecutive tasks can be leased from it on.

        The count is 1 if fair keys, ageing, or returned or removed tasks may affect the order.
        """
        first, front = self.first(), self._front
        if not isinstance(front, ReadyLine) or self._rival is not None:
            return first, 1
        return first, front.run() or 1

    def pop_run(self, count: int) -> None:
        if count > 1:
            assert isinstance(self._front, ReadyLine)
            self._front.pop_run(count - 1)
            self.ready -= count - 1
        self.pop()

    def _find_front(self) -> ReadyLine | FairLine | None:
        front, self._front_priority, self._rival = self._rank_lines()
        return front

    def _rank_lines(self) -> tuple[ReadyLine | FairLine | None, int, tuple[int, int] | None]:
        """Return the first line, its priority, and the rank of its rival; change nothing."""
        is_strict = not self.settings.ageing_ms
        fronts: list[tuple[ReadyLine | FairLine, int]] = []
        for priority, line in enumerate(self._lines):
            if line is not None and line.first():
                if is_strict:
                    return line, priority, None
                fronts.append((line, priority))
        if len(fronts) <= 1:
            return (*fronts[0], None) if fronts else (None, 0, None)
        ranks = sorted(self._rank(line.first(), priority) for line, priority in fronts)
        priority = ranks[0][1]
        return self._lines[priority], priority, ranks[1]

    def _rank(self, first: int, priority: int) -> tuple[int, int]:
        return self._ready_at_ms(first) + priority * self.settings.ageing_ms, priority

    def _compare_with_rival(self, rival: tuple[int, int]) -> None:
        """Invalidate the cached front if its line is no longer the best after a pop."""
        assert self._front is not None
        first = self._front.first()
        if not first or self._rank(first, self._front_priority) > rival:
            self._front = None

    def peek(self) -> int:
        """Return the next task to lease, or 0, without touching the cache."""
        front, _, _ = self._rank_lines()
        return 0 if front is None else front.first()

    def fronts(self) -> list[int]:
        """Return the next task of each priority that has a ready task."""
        return [first for line in self._lines if line is not None and (first := line.first())]

    def has_fair_keys(self) -> bool:
        return any(isinstance(line, FairLine) and line.first() for line in self._lines)

    def ready_by_fair_key(self) -> Iterator[tuple[str, int]]:
        """Yield the number of tasks of each priority and fair key. They may change meanwhile."""
        for line in self._lines:
            if isinstance(line, FairLine):
                yield from ((key, len(line.part(key) or ())) for key in line.fair_keys())
            elif line is not None:
                yield "", len(line)

    def __iter__(self) -> Iterator[int]:
        """Yield all ready tasks in the order in which they would be leased."""
        lines = [(priority, line) for priority, line in enumerate(self._lines) if line is not None]
        if not self.settings.ageing_ms or len(lines) == 1:
            for _, line in lines:
                yield from line
            return
        ranked = [self._with_ranks(line, priority) for priority, line in lines]
        for _, sequence in merge(*ranked):  # Always continues with the lowest-ranked front.
            yield sequence

    def _with_ranks(
        self, line: Iterable[int], priority: int
    ) -> Iterator[tuple[tuple[int, int], int]]:
        return ((self._rank(sequence, priority), sequence) for sequence in line)

    def parts(self) -> Iterator[LinePart]:
        """Yield the tasks and virtual times. Equal queues yield equal parts."""
        for priority, line in enumerate(self._lines):
            if isinstance(line, FairLine):
                for key, virtual in line.virtual_times():
                    times, part = (line.present, virtual), line.part(key)
                    if part is None:
                        yield LinePart(priority, False, [], key, times)
                    else:
                        yield from _parts(priority, part, key, times)
            elif line is not None:
                yield from _parts(priority, line)

    def rounds(self) -> Iterator[tuple[int, int]]:
        """Yield each priority whose fair keys are in a round, and the turns until that closes."""
        for priority, line in enumerate(self._lines):
            if isinstance(line, FairLine) and line.turns_left is not None:
                yield priority, line.turns_left

    def restore_round(self, priority: int, turns_left: int) -> None:
        """Restore a round after all parts of its line."""
        self._fair_line(priority).turns_left = turns_left

    def restore_part(self, part: LinePart) -> None:
        """Restore a part. Parts must arrive in the order of the dump."""
        if part.times is not None:
            present, virtual = part.times
            self._fair_line(part.priority).restore_time(present, part.fair_key, virtual)
        if part.is_returned:
            for sequence in part.sequences:
                self.push_front(sequence, part.priority, part.fair_key)
        else:
            for first, count in runs_of(part.sequences):
                self.push_back(first, part.priority, count, part.fair_key)


def _parts(
    priority: int, line: ReadyLine, fair_key: str = "", times: tuple[int, int] | None = None
) -> Iterator[LinePart]:
    for is_returned, sequences in ((True, iter(line.returned())), (False, line.waiting())):
        while chunk := list(islice(sequences, _NUMBERS_PER_PART)):
            yield LinePart(priority, is_returned, chunk, fair_key, times)
