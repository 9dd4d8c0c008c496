"""A line that is shared between fair keys by stride scheduling.

Each key has its own FIFO line and a virtual time. The next task comes from the key with the lowest
virtual time, with ties broken alphabetically. Taking a task advances that key's virtual time by a
step that is inversely proportional to its weight. Every key with ready tasks therefore gets its
share of the leases, regardless of the size of its backlog.

The *present* is the virtual time at which the last task was taken. A key joins at the present, so
it neither gains credit for idle time nor waits for others to catch up. If its own virtual time is
ahead of the present, it keeps that time, so that leaving briefly gains nothing. The time of an
absent key is remembered until the present reaches it or the line becomes empty, which resets all
times.

A *round* consists of the turns at one present. A stream of new keys could extend it for ever, so
it closes after a few more turns than it had keys at its start. Keys then join one step later.
"""

from collections.abc import Callable, Iterator, Mapping
from heapq import heapify, heappop, heappush, heapreplace
from typing import Final

from msgspec import Struct

from raftq.core.queues.line import ReadyLine
from raftq.core.queues.number_heap import OBSOLETE_SLACK

STEP: Final = 1_000_000
"""The step of a key with weight 1. It is a multiple of most common weights."""
SPARE_TURNS: Final = 4
"""A round stays open for this many more turns, so that an occasional new key starts at once."""


class _Share(Struct, gc=False, eq=False):
    """One key's tasks and virtual time. A share is never empty."""

    virtual: int
    line: ReadyLine


class FairLine:
    """The ready tasks of one priority when some have fair keys. The others have the key "".

    Within a key, returned tasks come first. A returned task is charged to its key again when it is
    leased again.

    Args:
        weights: Returns the current weights that differ from 1.
        line: Existing tasks, which get the key "".
        parked_keys: Returns how many keys wait for a turn outside the line, or None if rounds never
            close, as before entry version 12.
    """

    __slots__ = (
        "_absent",
        "_absent_heap",
        "_heap",
        "_parked_keys",
        "_shares",
        "_weights",
        "present",
        "turns_left",
    )

    def __init__(
        self,
        weights: Callable[[], Mapping[str, int]],
        line: ReadyLine | None = None,
        parked_keys: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._weights = weights
        self._parked_keys = parked_keys
        self._shares: dict[str, _Share] = {}
        self._heap: list[tuple[int, str]] = []
        """(virtual time, key) of every share. Obsolete entries are never at the front."""
        self._absent: dict[str, int] = {}
        """The virtual times of the keys that have no tasks and are ahead of the present."""
        self._absent_heap: list[tuple[int, str]] = []
        """`_absent` as a heap, which may hold obsolete entries."""
        self.present = 0
        self.turns_left: int | None = None
        """After how many turns the round closes, or None if they are not counted yet."""
        if line is not None and len(line):
            self._join("", line)

    def __len__(self) -> int:
        return sum(len(share.line) for share in self._shares.values())

    def is_blank(self) -> bool:
        """Return whether the line equals a new one, with no tasks and no remembered times."""
        return not self._shares and not self._absent

    def _line(self, key: str) -> ReadyLine:
        share = self._shares.get(key)
        return self._join(key, ReadyLine()) if share is None else share.line

    def _join(self, key: str, line: ReadyLine) -> ReadyLine:
        earliest = self.present + (self._step(key) if self.turns_left == 0 else 0)
        virtual = max(earliest, self._absent.pop(key, 0))
        self._shares[key] = _Share(virtual, line)
        heappush(self._heap, (virtual, key))
        if len(self._heap) > 2 * len(self._shares) + OBSOLETE_SLACK:
            self._heap = [(share.virtual, each) for each, share in self._shares.items()]
            heapify(self._heap)
        return line

    def append(self, first: int, count: int, key: str = "") -> None:
        self._line(key).append(first, count)

    def put_back(self, sequence: int, key: str = "") -> None:
        self._line(key).put_back(sequence)

    def first(self) -> int:
        return self._shares[self._heap[0][1]].line.first() if self._heap else 0

    def _step(self, key: str) -> int:
        return STEP // self._weights().get(key, 1)

    def _begin_turn(self) -> str:
        """Count a turn of the first key, and return that key."""
        virtual, key = self._heap[0]
        if virtual != self.present or self.turns_left is None:
            self.present, parked = virtual, self._parked_keys()
            self.turns_left = None if parked is None else len(self._shares) + parked + SPARE_TURNS
        if self.turns_left:
            self.turns_left -= 1
        return key

    def pop(self) -> int:
        if not self._heap:
            return 0
        key = self._begin_turn()
        share = self._shares[key]
        sequence = share.line.pop()
        has_more = share.line.first()
        if not has_more and len(self._shares) == 1:
            self._reset()
            return sequence
        share.virtual += self._step(key)
        if has_more:
            heapreplace(self._heap, (share.virtual, key))
        else:
            heappop(self._heap)
            self._leave(key, share)
        self._clean()
        return sequence

    def skip_turn(self) -> None:
        """Charge the first key without taking its task."""
        key = self._begin_turn()
        share = self._shares[key]
        share.virtual += self._step(key)
        heapreplace(self._heap, (share.virtual, key))
        self._clean()

    def remove(self, sequence: int, key: str = "") -> None:
        """Remove a task from any position without charging its key."""
        share = self._shares[key]
        share.line.remove(sequence)
        if not share.line.first():
            self._leave(key, share)
            self._clean()

    def _leave(self, key: str, share: _Share) -> None:
        del self._shares[key]
        if share.virtual > self.present:
            self._absent[key] = share.virtual
            heappush(self._absent_heap, (share.virtual, key))

    def _reset(self) -> None:
        """Forget all keys and times, because the last task has left."""
        self._shares, self._heap, self._absent, self._absent_heap, self.present = {}, [], {}, [], 0
        self.turns_left = None

    def _clean(self) -> None:
        """Drop obsolete heap entries and the absent keys that no longer matter."""
        heap, shares = self._heap, self._shares
        if not shares:
            self._reset()
            return
        while (share := shares.get(heap[0][1])) is None or share.virtual != heap[0][0]:
            heappop(heap)
        absent, times = self._absent, self._absent_heap
        # If there are too many absent keys, drop those that are least ahead.
        while times and (times[0][0] <= self.present or len(absent) > len(shares) + OBSOLETE_SLACK):
            virtual, key = heappop(times)
            if absent.get(key) == virtual:
                del absent[key]
        if len(times) > 2 * len(absent) + OBSOLETE_SLACK:
            self._absent_heap = sorted((virtual, key) for key, virtual in absent.items())

    def fair_keys(self) -> list[str]:
        return list(self._shares)

    def part(self, key: str) -> ReadyLine | None:
        share = self._shares.get(key)
        return None if share is None else share.line

    def __iter__(self) -> Iterator[int]:
        """Yield all tasks in the order in which they would be leased."""
        weights = self._weights()
        heap = sorted((share.virtual, key) for key, share in self._shares.items())
        parts = {key: iter(share.line) for key, share in self._shares.items()}
        while heap:
            virtual, key = heap[0]
            if sequence := next(parts[key], 0):
                yield sequence
                heapreplace(heap, (virtual + STEP // weights.get(key, 1), key))
            else:
                heappop(heap)

    def virtual_times(self) -> list[tuple[str, int]]:
        times = [(key, share.virtual) for key, share in self._shares.items()]
        times += self._absent.items()
        return sorted(times)

    def restore_time(self, present: int, key: str, virtual: int) -> None:
        """Restore the present and one key's virtual time. Call this before restoring its tasks."""
        self.present = present
        if key not in self._shares:
            self._absent[key] = virtual
            if virtual > present:  # Any other key has tasks, so it is about to join.
                heappush(self._absent_heap, (virtual, key))
