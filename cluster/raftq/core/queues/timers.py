"""Timers for lease deadlines, start times, expiries, confirmations and rate limits.

All timers are heaps with lazy deletion. Cancelling or moving a timer leaves its old entry in the
heap, where it is recognized as obsolete because it no longer matches the current state. Obsolete
entries are dropped when they reach the front, or by a rebuild when there are too many. Only a log
entry drops anything: `next_ms` and `due` are queries, which skip obsolete entries and leave the
heap unchanged.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from heapq import heapify, heappop, heappush, heapreplace
from itertools import takewhile
from typing import Generic, TypeVar

from msgspec import Struct

from raftq.core.queues.number_heap import OBSOLETE_SLACK, NumberHeap
from raftq.core.tasks.id_table import SEQUENCE_BITS, SEQUENCE_MAX
from raftq.core.tasks.task import TaskRecord

Item = TypeVar("Item")
Key = TypeVar("Key")


def _in_order(heap: Sequence[Item]) -> Iterator[Item]:
    """Yield the entries of a `heapq` list in ascending order, without changing the list.

    The first k entries cost O(k log k), whatever the size of the heap.
    """
    candidates = [(heap[0], 0)] if heap else []  # A second heap, of (entry, position in `heap`).
    while candidates:
        entry, position = heappop(candidates)
        yield entry
        for child in range(2 * position + 1, min(2 * position + 3, len(heap))):
            heappush(candidates, (heap[child], child))


class Timers(Generic[Item]):
    """Items ordered by due time, then by a number that identifies the item.

    Args:
        due_of: Returns the current (due time in ms, number) of an item, or None if it has no timer.
            Entries that differ from this are obsolete.
    """

    def __init__(self, due_of: Callable[[Item], tuple[int, int] | None]) -> None:
        self._due_of = due_of
        self._heap: list[tuple[int, int, int, Item]] = []
        self._entries = 0  # A tie-breaker, so that items are never compared.
        self.live = 0
        """The number of items with a valid entry, which `add` and `note_cancelled` maintain."""

    def add(self, at_ms: int, number: int, item: Item) -> None:
        """Add an item that has no timer. The arguments must match what `due_of` returns."""
        self.live += 1
        self.move(at_ms, number, item)

    def move(self, at_ms: int, number: int, item: Item) -> None:
        """Set a new due time for an item, which makes its old entry obsolete."""
        self._entries += 1
        heappush(self._heap, (at_ms, number, self._entries, item))
        if len(self._heap) > 2 * self.live + OBSOLETE_SLACK:
            self._rebuild()

    def _rebuild(self) -> None:
        """Keep one valid entry per item. An item that was moved away and back has several."""
        valid = {entry[:2]: entry for entry in self._heap if self._is_valid(entry)}
        self._heap = list(valid.values())
        heapify(self._heap)

    def note_cancelled(self) -> None:
        self.live -= 1

    def next_ms(self) -> int | None:
        if not self._heap:
            return None
        return next((entry[0] for entry in _in_order(self._heap) if self._is_valid(entry)), None)

    def due(self, now_ms: int) -> Iterator[Item]:
        """Yield each item that is due by `now_ms` once, earliest first."""
        previous = None
        for entry in takewhile(lambda entry: entry[0] <= now_ms, _in_order(self._heap)):
            if entry[:2] != previous and self._is_valid(entry):
                previous = entry[:2]
                yield entry[3]

    def discard_obsolete(self) -> None:
        """Drop the obsolete entries at the front, so that queries need not skip them."""
        heap = self._heap
        while heap and not self._is_valid(heap[0]):
            heappop(heap)

    def pop_due(self, now_ms: int) -> Item | None:
        self.discard_obsolete()
        if not self._heap or self._heap[0][0] > now_ms:
            return None
        self.live -= 1
        return heappop(self._heap)[3]

    def _is_valid(self, entry: tuple[int, int, int, Item]) -> bool:
        return self._due_of(entry[3]) == entry[:2]


class _Timer(Struct, Generic[Key], frozen=True, order=True, gc=False):
    """Each waiting tenant has one, so the garbage collector does not track it."""

    at_ms: int
    key: Key


class KeyedTimers(Generic[Key]):
    """At most one timer for each key, such as a queue's name. Ties are ordered by key."""

    def __init__(self) -> None:
        self._entries: dict[Key, _Timer[Key]] = {}
        """The valid entries of the heap, so that a rebuild has to create none."""
        self.heap: list[_Timer[Key]] = []
        """May hold obsolete entries, but never at the front."""

    def get(self, key: Key) -> int | None:
        entry = self._entries.get(key)
        return None if entry is None else entry.at_ms

    def set(self, key: Key, at_ms: int | None) -> None:
        """Set or move the timer of a key. None cancels it."""
        if at_ms == self.get(key):
            return
        if at_ms is None:
            del self._entries[key]
        else:
            entry = self._entries[key] = _Timer(at_ms, key)
            heappush(self.heap, entry)
        if len(self.heap) > 4 * len(self._entries):  # Most entries are obsolete.
            self._rebuild()
        dropped = 0
        while self.heap and self._entries.get(self.heap[0].key) is not self.heap[0]:
            heappop(self.heap)
            dropped += 1
            if dropped > OBSOLETE_SLACK + len(self.heap) // 16:  # A rebuild is faster by now.
                self._rebuild()

    def _rebuild(self) -> None:
        if not self._entries:
            self._entries = {}  # A dictionary does not shrink when its items are deleted.
        self.heap = list(self._entries.values())
        heapify(self.heap)

    def set_back(self, by_ms: int, spend: Callable[[int], None]) -> None:
        for entry in list(self._entries.values()):
            self.set(entry.key, max(entry.at_ms - by_ms, 1))
            spend(3)

    def arm(self, key: Key, at_ms: int) -> None:
        """Set the timer of a key, unless it already has an earlier one."""
        known_ms = self.get(key)
        self.set(key, at_ms if known_ms is None else min(at_ms, known_ms))

    def disarm(self, key: Key) -> None:
        self.set(key, None)

    def next_ms(self) -> int | None:
        return self.heap[0].at_ms if self.heap else None

    def pop_due(self, now_ms: int) -> Key | None:
        if not self.heap or self.heap[0].at_ms > now_ms:
            return None
        key = self.heap[0].key
        self.disarm(key)
        return key

    def rows(self) -> list[tuple[Key, int]]:
        return sorted([(entry.key, entry.at_ms) for entry in self._entries.values()])


class LeaseTimers:
    """Leases ordered by deadline, then by fencing token.

    Tasks that are leased together have consecutive tokens and one deadline, so the heap holds runs
    of tokens. Adding and dropping 100 leases takes 9 µs, against 75 µs with one entry per lease.

    Args:
        by_token: The task of each token that may have an active lease. The caller updates it.
    """

    def __init__(self, by_token: Mapping[int, TaskRecord]) -> None:
        self._by_token = by_token
        self._heap: list[list[int]] = []
        """A heap of [deadline, first token, last token + 1]."""
        self._newest: list[int] = [0, 0, 0]
        self.live = 0

    def add(self, deadline_ms: int, first_token: int, count: int = 1) -> None:
        self.live += count
        self.move(deadline_ms, first_token, count)

    def move(self, deadline_ms: int, first_token: int, count: int = 1) -> None:
        newest = self._newest
        if newest[0] == deadline_ms and newest[2] == first_token:
            newest[2] += count
            return
        self._newest = run = [deadline_ms, first_token, first_token + count]
        heappush(self._heap, run)
        if len(self._heap) > 3 * self.live + OBSOLETE_SLACK:
            self._rebuild()

    def note_cancelled(self, count: int = 1) -> None:
        """Record that leases ended before their deadline."""
        self.live -= count

    def next_ms(self) -> int | None:
        heap = self._heap
        if not heap:
            return None
        if self._first_valid_token(heap[0]):
            return heap[0][0]
        return next((run[0] for run in _in_order(heap) if self._first_valid_token(run)), None)

    def discard_obsolete(self) -> None:
        heap = self._heap
        while heap:
            run = heap[0]
            first = run[1]
            if not self._trim(run):
                heappop(heap)
            elif run[1] == first:
                return
            else:
                heapreplace(heap, run)  # Another run with this deadline may now be first.

    def pop_due(self, now_ms: int) -> TaskRecord | None:
        """Return the task with the earliest expired lease, or None. The caller must end it."""
        heap = self._heap
        if not heap or heap[0][0] > now_ms:
            return None
        self.discard_obsolete()
        if not heap or heap[0][0] > now_ms:
            return None
        self.live -= 1
        return self._by_token[heap[0][1]]

    def _first_valid_token(self, run: list[int]) -> int:
        """Return the first token of a run whose lease still has the run's deadline, or 0."""
        by_token = self._by_token
        deadline_ms, token, end = run
        while token < end:
            task = by_token.get(token)
            if task is not None and (lease := task.lease) and lease.deadline_ms == deadline_ms:
                return token
            token += 1
        return 0

    def _trim(self, run: list[int]) -> bool:
        """Drop the obsolete tokens at the start of a run, and return whether any token is left."""
        if token := self._first_valid_token(run):
            run[1] = token
            return True
        run[1] = run[2] = 0  # Prevents `move` from extending the exhausted run.
        return False

    def _rebuild(self) -> None:
        """Drop obsolete runs, and keep the longest of any runs with the same deadline and start.

        Such duplicates result from moving a deadline away and back.
        """
        runs = sorted([run for run in self._heap if self._trim(run)])
        self._heap = list({(run[0], run[1]): run for run in runs}.values())
        heapify(self._heap)
        self._newest = [0, 0, 0]


class StartTimers:
    __slots__ = ("_heap",)

    def __init__(self) -> None:
        self._heap = NumberHeap()

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, at_ms: int, sequence: int) -> None:
        self._heap.push(at_ms << SEQUENCE_BITS | sequence)

    def remove(self, at_ms: int, sequence: int) -> None:
        self._heap.remove(at_ms << SEQUENCE_BITS | sequence)

    def next_ms(self) -> int | None:
        first = self._heap.first()
        return first >> SEQUENCE_BITS if first else None

    def pop_due(self, now_ms: int) -> int:
        first = self._heap.first()
        if not first or first >> SEQUENCE_BITS > now_ms:
            return 0
        return self._heap.pop() & SEQUENCE_MAX

    def __iter__(self) -> Iterator[int]:
        return (entry & SEQUENCE_MAX for entry in self._heap)
