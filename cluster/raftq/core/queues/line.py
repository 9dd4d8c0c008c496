"""A line: a compact FIFO queue of the sequence numbers of ready tasks.

Tasks usually become ready in the order of their enqueue, so a line stores runs of consecutive
sequence numbers. That costs at most eight bytes per task; a Python object per task would be larger
than its packed row. *Returned* tasks, which were requeued or whose lease expired, are in a separate
heap and come before all others.

Removal from the middle is lazy. The task is only recorded as removed, and is dropped when it
reaches the front or when removed tasks outnumber the rest, so memory stays proportional to the
contents.
"""

from array import array
from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Final

from msgspec import Struct

from raftq.core.queues.number_heap import OBSOLETE_SLACK
from raftq.core.tasks.id_table import SEQUENCE_BITS

_BLOCK: Final = 1_024
_RUN_BITS: Final = 64 - SEQUENCE_BITS
_RUN_MASK: Final = 2**_RUN_BITS - 1


class _Returned:
    __slots__ = ("heap", "members")

    def __init__(self) -> None:
        self.heap: list[int] = []
        """All members, and possibly obsolete entries, which are never at the front."""
        self.members: set[int] = set()

    def add(self, sequence: int) -> None:
        self.members.add(sequence)
        heappush(self.heap, sequence)

    def remove(self, sequence: int) -> None:
        heap, members = self.heap, self.members
        members.remove(sequence)
        while heap and heap[0] not in members:
            heappop(heap)
        # A member that was removed and added again has two entries, which triggers this sooner.
        if len(heap) > 2 * len(members) + OBSOLETE_SLACK:
            self.heap = sorted(members)


class ReadyLine(Struct, gc=False, eq=False):
    """The ready tasks of one priority: first the returned ones, then the others in FIFO order.

    The first run is stored as two integers, because it is usually the only one. Every other run is
    one 64-bit number in a list of blocks, so the line is never copied as a whole when it grows or
    drains. Each fair key has a line, so the garbage collector does not track it.
    """

    _returned: _Returned | None = None
    _first: int = 0
    """The first task in FIFO order, or 0. It is never a removed one."""
    _left: int = 0
    """The length of the run that starts at `_first`."""
    _blocks: list[array[int]] = []
    """The later runs, each packed as (first sequence, length). No block is exhausted."""
    _taken: int = 0
    """The number of consumed runs in the first block."""
    _in_blocks: int = 0
    """The number of tasks in the blocks, including removed ones."""
    _removed: dict[int, int] | None = None
    """How many occurrences of each sequence number are removed, or None if none are. They are
    the earliest occurrences, because a removed task may be appended again."""
    _removed_count: int = 0

    def __len__(self) -> int:
        others = self._left + self._in_blocks - self._removed_count
        return others if self._returned is None else others + len(self._returned.members)

    def append(self, first: int, count: int) -> None:
        """Append consecutive sequence numbers, none of which is in the line."""
        in_blocks = self._in_blocks
        if not in_blocks:
            left = self._left
            if not left:
                self._first, self._left = first, count
                return
            if self._first + left == first:
                self._left = left + count
                return
        self._in_blocks = in_blocks + count
        blocks = self._blocks
        if blocks:
            block = blocks[-1]
            last = block[-1]
            length = last & _RUN_MASK
            if (last >> _RUN_BITS) + length == first and length + count <= _RUN_MASK:
                block[-1] = last + count
                return
            if count <= _RUN_MASK and len(block) < _BLOCK:
                block.append(first << _RUN_BITS | count)
                return
        self._append_runs(first, count)

    def _append_runs(self, first: int, count: int) -> None:
        blocks = self._blocks
        while count:
            run = min(count, _RUN_MASK)  # A longer run would overflow into the sequence bits.
            if not blocks or len(blocks[-1]) >= _BLOCK:
                blocks.append(array("Q"))
            blocks[-1].append(first << _RUN_BITS | run)
            first, count = first + run, count - run

    def put_back(self, sequence: int) -> None:
        """Add a returned task, which must not be in the line."""
        if self._returned is None:
            self._returned = _Returned()
        self._returned.add(sequence)

    def first(self) -> int:
        return self._first if self._returned is None else self._returned.heap[0]

    def pop(self) -> int:
        if (returned := self._returned) is not None:
            sequence = returned.heap[0]
            if len(returned.members) == 1:
                self._returned = None
            else:
                returned.remove(sequence)
            return sequence
        sequence, left = self._first, self._left
        if left > 1:
            self._first, self._left = sequence + 1, left - 1
        elif self._in_blocks:
            self._next_run()
        else:
            self._first = self._left = 0
        if self._removed is not None:
            self._clean()
        return sequence

    def run(self) -> int:
        """Return how many tasks at the front are known to have consecutive sequence numbers."""
        return self._left if self._returned is None and self._removed is None else 0

    def pop_run(self, count: int) -> None:
        self._first += count - 1
        self._left -= count - 1
        self.pop()

    def _next_run(self) -> None:
        block, taken = self._blocks[0], self._taken
        run = block[taken]
        self._first = run >> _RUN_BITS
        self._left = left = run & _RUN_MASK
        self._in_blocks -= left
        taken += 1
        if taken == len(block):
            del self._blocks[0]
            taken = 0
        self._taken = taken

    def remove(self, sequence: int) -> None:
        returned = self._returned
        if returned is not None and sequence in returned.members:
            returned.remove(sequence)
            if not returned.members:
                self._returned = None
            return
        assert self._left, f"task {sequence} is not in line"
        if self._removed is None:
            self._removed = {}
        self._removed[sequence] = self._removed.get(sequence, 0) + 1
        self._removed_count += 1
        self._clean()

    def _clean(self) -> None:
        """Drop removed tasks at the front, or all of them if they are the majority."""
        removed = self._removed
        assert removed is not None
        while stale := removed.get(self._first):
            if stale == 1:
                del removed[self._first]
            else:
                removed[self._first] = stale - 1
            self._removed_count -= 1
            self._left -= 1
            self._first += 1
            if not self._left and self._in_blocks:
                self._next_run()
        if not self._left:
            self._first = 0
        live = self._left + self._in_blocks - self._removed_count
        if self._removed_count > live + OBSOLETE_SLACK:
            self._rebuild(list(self.waiting()))
        if not self._removed_count:
            self._removed = None

    def _rebuild(self, waiting: list[int]) -> None:
        self._first = self._left = self._taken = self._in_blocks = self._removed_count = 0
        self._blocks = []
        for sequence in waiting:
            self.append(sequence, 1)

    def returned(self) -> list[int]:
        return [] if self._returned is None else sorted(self._returned.members)

    def waiting(self) -> Iterator[int]:
        """Yield the tasks that were not returned, in order."""
        if self._removed is None:
            for run in self._runs():
                yield from run
            return
        removed = dict(self._removed)
        for run in self._runs():
            for sequence in run:
                if stale := removed.get(sequence):
                    removed[sequence] = stale - 1
                else:
                    yield sequence

    def _runs(self) -> Iterator[range]:
        yield range(self._first, self._first + self._left)
        start = self._taken
        for block in self._blocks:
            for run in block[start:]:
                first = run >> _RUN_BITS
                yield range(first, first + (run & _RUN_MASK))
            start = 0

    def __iter__(self) -> Iterator[int]:
        """Yield all tasks in the order in which they would be leased."""
        yield from self.returned()
        yield from self.waiting()
