"""A min-heap of integers that supports removing any element.

Removal is lazy. An element is dropped when it reaches the front or when removed elements outnumber
the rest, so memory stays proportional to the contents.

An integer in a list takes 40 bytes, which is half of a packed task. A long heap therefore keeps the
numbers that arrive in ascending order in a *tail*, where each takes eight.
"""

from array import array
from collections import deque
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush, merge
from itertools import chain, filterfalse
from typing import Final

from msgspec import Struct

OBSOLETE_SLACK: Final = 1_000
"""This many obsolete entries never justify a rebuild."""
_BLOCK: Final = 1_024
_PACKED_MAX: Final = 2**64 - 1


class _Tail:
    """Ascending numbers, in blocks of which none is empty."""

    __slots__ = ("blocks", "count")

    def __init__(self, numbers: array[int]) -> None:
        self.blocks = deque(numbers[at : at + _BLOCK] for at in range(0, len(numbers), _BLOCK))
        self.count = len(numbers)

    def append(self, number: int) -> None:
        if len(self.blocks[-1]) >= _BLOCK:
            self.blocks.append(array("Q"))
        self.blocks[-1].append(number)
        self.count += 1


class NumberHeap(Struct, gc=False, eq=False):
    """Distinct positive integers, smallest first.

    Each waiting tenant has one, so the garbage collector does not track it.
    """

    _heap: list[int] = []
    """The first element is never a removed one, and is smaller than all of the tail."""
    _removed: set[int] | None = None
    """It is created on demand, because an empty set is larger than a small heap."""
    _tail: _Tail | None = None

    def __len__(self) -> int:
        return len(self._heap) + (self._tail.count if self._tail else 0) - len(self._removed or ())

    def push(self, number: int) -> None:
        heap, tail = self._heap, self._tail
        if self._removed and number in self._removed:
            self._removed.remove(number)
        elif tail and tail.blocks[-1][-1] < number <= _PACKED_MAX:
            tail.append(number)
        elif not tail and len(heap) >= _BLOCK and heap[0] < number <= _PACKED_MAX:
            self._set_tail([number])
        else:
            heappush(heap, number)

    def _set_tail(self, numbers: Iterable[int]) -> None:
        packed = array("Q", numbers)
        self._tail = _Tail(packed) if packed else None

    def first(self) -> int:
        """Return the smallest number, or 0."""
        return self._heap[0] if self._heap else 0

    def pop(self) -> int:
        number = heappop(self._heap)
        if self._tail:
            self._refill(self._tail)
        if self._removed:
            self._clean(self._removed)
        return number

    def _refill(self, tail: _Tail) -> None:
        """Move the first block of the tail into the heap, if it has the smallest number."""
        if self._heap and self._heap[0] < tail.blocks[0][0]:
            return
        for number in tail.blocks.popleft():
            heappush(self._heap, number)
            tail.count -= 1
        if not tail.count:
            self._tail = None

    def remove(self, number: int) -> None:
        assert self._heap, "nothing is left to remove"
        if number == self._heap[0]:
            self.pop()
            return
        removed = self._removed = self._removed or set()
        assert number not in removed, "a number is removed twice"
        removed.add(number)
        self._clean(removed)

    def _clean(self, removed: set[int]) -> None:
        heap, dropped = self._heap, 0
        while heap and heap[0] in removed:
            removed.remove(heappop(heap))
            if self._tail:
                self._refill(self._tail)
            dropped += 1
            if dropped > OBSOLETE_SLACK and dropped > len(self) // 16:  # A rebuild is faster now.
                self._rebuild(removed)
                return
        if len(removed) > OBSOLETE_SLACK and len(removed) > len(self) + OBSOLETE_SLACK:
            self._rebuild(removed)

    def _rebuild(self, removed: set[int]) -> None:
        self._heap = [number for number in self._heap if number not in removed]
        heapify(self._heap)
        self._set_tail(filterfalse(removed.__contains__, self._in_tail()))
        self._removed = None
        if self._tail:
            self._refill(self._tail)

    def _in_tail(self) -> Iterator[int]:
        """Iterate over the tail as it is now. Only its last block can change."""
        if self._tail is None:
            return iter(())
        *full, last = self._tail.blocks
        return chain(*full, last[:])

    def __iter__(self) -> Iterator[int]:
        removed = self._removed or ()
        return (number for number in chain(self._heap, self._in_tail()) if number not in removed)

    def ascending(self) -> Iterator[int]:
        """Yield the present numbers in order, without a long first step. The heap may change."""
        heap, removed = self._heap.copy(), set(self._removed or ())
        numbers = (heappop(heap) for _ in range(len(heap)))
        for number in merge(numbers, self._in_tail()) if self._tail else numbers:
            if number not in removed:
                yield number
