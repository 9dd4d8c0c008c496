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
        self._removed: set[int] = set()

    def __len__(self) -> int:
        return len(self._heap) - len(self._removed)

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
            self._clean()
        return number

    def remove(self, number: int) -> None:
        assert self._heap, "nothing is left to remove"
        if number == self._heap[0]:
            self.pop()
            return
        assert number not in self._removed, "a number is removed twice"
        self._removed.add(number)
        self._clean()

    def _clean(self) -> None:
        heap, removed = self._heap, self._removed
        while heap and heap[0] in removed:
            removed.remove(heappop(heap))
        if len(removed) > len(self) + OBSOLETE_SLACK:
            self._heap = [number for number in heap if number not in removed]
            heapify(self._heap)
            self._removed = set()

    def __iter__(self) -> Iterator[int]:
        removed = self._removed
        return (number for number in self._heap if number not in removed)
