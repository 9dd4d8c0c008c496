"""The sequences of each queue's tasks, so that work on one queue never scans the others.

A queue's sequences are grouped into segments of 65,536, and a segment is a sorted array of
two-byte offsets. A task is added when it is enqueued and removed when it is evicted, so leases and
acks do not touch the index. The index is derived state: loading a snapshot rebuilds it.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

_SEGMENT_BITS: Final = 16
_SEGMENT_SIZE: Final = 1 << _SEGMENT_BITS
_OFFSET_MASK: Final = _SEGMENT_SIZE - 1
_OFFSETS: Final = array("H", range(_SEGMENT_SIZE))
"""A slice of this array is the fastest way to build a run of offsets."""


class QueueIndex:
    """The sequences of the stored tasks, in every state, by queue name."""

    def __init__(self) -> None:
        self._segments: dict[str, dict[int, array[int]]] = {}

    def __contains__(self, queue: str) -> bool:
        return queue in self._segments

    def count(self, queue: str) -> int:
        return sum(map(len, self._segments.get(queue, {}).values()))

    def add(self, queue: str, first: int, count: int = 1) -> None:
        """Add consecutive sequences, none of which is in the queue yet."""
        segments = self._segments.get(queue)
        if segments is None:
            segments = self._segments[queue] = {}
        while count:
            number, offset = first >> _SEGMENT_BITS, first & _OFFSET_MASK
            run = _OFFSETS[offset : offset + count]
            offsets = segments.get(number)
            if offsets is None:
                segments[number] = run
            elif offsets[-1] < offset:
                offsets.extend(run)
            else:
                at = bisect_left(offsets, offset)
                offsets[at:at] = run
            first += len(run)
            count -= len(run)

    def remove(self, queue: str, first: int, count: int = 1) -> None:
        """Remove consecutive sequences, all of which are in the queue."""
        segments = self._segments[queue]
        while count:
            number, offset = first >> _SEGMENT_BITS, first & _OFFSET_MASK
            length = min(count, _SEGMENT_SIZE - offset)
            offsets = segments[number]
            at = bisect_left(offsets, offset)
            del offsets[at : at + length]
            if not offsets:
                del segments[number]
            first += length
            count -= length
        if not segments:
            del self._segments[queue]

    def after(self, queue: str, after: int, until: int, count_max: int) -> list[int]:
        """Return a queue's first sequences above `after` and up to `until`, in ascending order."""
        segments = self._segments.get(queue, {})
        found: list[int] = []
        for number in sorted(segments):
            base, offsets = number << _SEGMENT_BITS, segments[number]
            begin = bisect_left(offsets, after + 1 - base)
            end = min(bisect_left(offsets, until + 1 - base), begin + count_max - len(found))
            found += [base + offset for offset in offsets[begin:end]]
            if len(found) == count_max:
                break
        return found

    def before(self, queue: str, before: int) -> Iterator[int]:
        """Yield a queue's sequences below `before`, descending; tasks may change meanwhile."""
        for number in sorted(self._segments.get(queue, ()), reverse=True):
            base = number << _SEGMENT_BITS
            if offsets := self._segments.get(queue, {}).get(number):
                for offset in reversed(offsets[: bisect_left(offsets, before - base)]):
                    yield base + offset
