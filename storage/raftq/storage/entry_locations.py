"""An in-memory index of where each log entry is in the journal's segments.

The running journal and recovery both use it to apply appends, truncations and resets, so they
cannot disagree. The entries are contiguous, each segment holds a range of them, and segments are
dropped oldest first.
"""

from array import array
from dataclasses import dataclass, field
from typing import NamedTuple


class Place(NamedTuple):
    segment: SegmentEntries
    offset: int
    length: int
    term: int


@dataclass(slots=True, eq=False)
class SegmentEntries:
    """The entries of one segment that are still in the log. Both indexes are 0 if there are none.

    Arrays keep it at 20 bytes per entry, because a log can have hundreds of thousands.
    """

    sequence: int
    seed: int
    first_index: int = 0
    last_index: int = 0
    offsets: array[int] = field(default_factory=lambda: array("Q"))
    lengths: array[int] = field(default_factory=lambda: array("I"))
    terms: array[int] = field(default_factory=lambda: array("Q"))

    def cut_after(self, index: int) -> None:
        kept = max(min(index, self.last_index) - self.first_index + 1, 0) if self.first_index else 0
        for numbers in (self.offsets, self.lengths, self.terms):
            del numbers[kept:]
        self.last_index = min(index, self.last_index)
        if not kept:
            self.first_index = self.last_index = 0


@dataclass(slots=True)
class EntryLocations:
    """The segments of the log. New entries go into the last one."""

    segments: list[SegmentEntries] = field(default_factory=list[SegmentEntries])
    next_index: int | None = None
    """The only index that may be appended next, or None if any index may."""

    @property
    def first_index(self) -> int:
        """The index of the first entry, or 0 if the log is empty."""
        return next((s.first_index for s in self.segments if s.first_index), 0)

    @property
    def last_index(self) -> int:
        """The index of the last entry, or 0 if the log is empty."""
        return next((s.last_index for s in reversed(self.segments) if s.last_index), 0)

    def place(self, index: int) -> Place:
        for segment in reversed(self.segments):
            if segment.first_index and segment.first_index <= index:
                break
        else:
            raise AssertionError(f"entry {index} is not in the log")
        assert index <= segment.last_index, f"entry {index} is not in the log"
        position = index - segment.first_index
        offset, length = segment.offsets[position], segment.lengths[position]
        return Place(segment, offset, length, segment.terms[position])

    def append(self, index: int, term: int, offset: int, length: int) -> None:
        active = self.segments[-1]
        if not active.first_index:
            active.first_index = index
        active.last_index = index
        active.offsets.append(offset)
        active.lengths.append(length)
        active.terms.append(term)
        self.next_index = index + 1

    def truncate_after(self, index: int) -> None:
        for segment in self.segments:
            segment.cut_after(index)
        self.next_index = index + 1

    def reset(self) -> None:
        """Remove all entries. The next entry may have any index."""
        for segment in self.segments:
            segment.cut_after(0)
        self.next_index = None

    def drop_segments_through(self, index: int) -> list[int]:
        """Drop the oldest segments that have no entry above `index`, and return their numbers.

        A truncate or reset record only affects older segments. Those are dropped first, so the
        record is no longer needed when its own segment is dropped.
        """
        count = 0
        while count < len(self.segments) - 1 and self.segments[count].last_index <= index:
            count += 1
        dropped = [segment.sequence for segment in self.segments[:count]]
        del self.segments[:count]
        return dropped
