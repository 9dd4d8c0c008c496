"""A min-heap of integers that supports removing any element.

Removal is lazy. An element is dropped when it reaches the front or when removed elements outnumber
the rest, so memory stays proportional to the contents.
"""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from typing import Final

OBSOLETE_SLACK: Final = 1_000
"""This many obsolete entries never justify a rebuild."""


class NumberHeap:
    """Distinct positive integers, smallest first."""

    __slots__ = ("_heap", "_removed")

    def __init__(self) -> None:
        self._heap: list[int] = []
        """The first element is never a removed one."""
        self._removed: set[int] | None = None
        """It is created on demand, because an empty set is larger than a small heap."""

    def __len__(self) -> int:
        return len(self._heap) - len(self._removed or ())

    def push(self, number: int) -> None:
        if self._removed and number in self._removed:
            self._removed.remove(number)
        else:
            heappush(self._heap, number)

    def first(self) -> int:
        """Return the smallest number, or 0."""
        return self._heap[0] if self._heap else 0

    def pop(self) -> int:
        number = heappop(self._heap)
        if self._removed:
            self._clean(self._removed)
        return number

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
        heap = self._heap
        while heap and heap[0] in removed:
            removed.remove(heappop(heap))
        if len(removed) > len(self) + OBSOLETE_SLACK:
            self._heap = [number for number in heap if number not in removed]
            heapify(self._heap)
            self._removed = None

    def __iter__(self) -> Iterator[int]:
        removed = self._removed or ()
        return (number for number in self._heap if number not in removed)

    def ascending(self) -> Iterator[int]:
        """Yield the present numbers in order, without a long first step. The heap may change."""
        heap, removed = self._heap.copy(), set(self._removed or ())
        while heap:
            if (number := heappop(heap)) not in removed:
                yield number
