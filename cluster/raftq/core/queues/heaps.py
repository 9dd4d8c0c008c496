"""Read-only access to a binary heap."""

from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from typing import TypeVar

Entry = TypeVar("Entry")


def in_order(heap: Sequence[Entry]) -> Iterator[Entry]:
    """Yield the entries of a `heapq` list in ascending order, without changing the list.

    The first k entries cost O(k log k), whatever the size of the heap. Queries use this to skip
    obsolete timers, because only a log entry may remove them.
    """
    candidates = [(heap[0], 0)] if heap else []
    while candidates:
        entry, position = heappop(candidates)
        yield entry
        for child in range(2 * position + 1, min(2 * position + 3, len(heap))):
            heappush(candidates, (heap[child], child))
