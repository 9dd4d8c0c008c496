"""A reference model of the journal, which checks what a crash may leave.

The model lists the state of the log after each change. A crash may leave any state from the last
durable one on, without the entries that were allowed to be dropped.
"""

from collections.abc import Callable
from pathlib import Path

from raftq.selftest.memory_files import MemoryFiles
from raftq.storage.journal import Journal, JournalEntry
from raftq.storage.segment import HEADER_BYTES, read_extent, segment_sequence

DIRECTORY = Path("/data/journal")
SEGMENT_BYTES = 260
"""Small enough that a few entries fill a segment."""


class ModelledJournal:
    """A journal and the states that it went through."""

    def __init__(
        self, disk: MemoryFiles, segment_bytes: int = SEGMENT_BYTES, padding_bytes: int = 0
    ) -> None:
        self._padding_bytes = padding_bytes
        self.disk = disk
        self._segment_bytes = segment_bytes
        self.states: list[list[JournalEntry]] = [[]]
        self.durable = 0
        """The number of the state that is certainly durable."""
        self.dropped_through = 0
        self.journal: Journal | None = None
        self._term = 0
        self._gap = 1

    @property
    def entries(self) -> list[JournalEntry]:
        return self.states[-1]

    @property
    def opened(self) -> Journal:
        assert self.journal is not None, "call start first"
        return self.journal

    def start(self) -> None:
        """Open the journal and check what it recovered, which is durable from then on."""
        journal = Journal.open(
            self.disk,
            DIRECTORY,
            segment_bytes=self._segment_bytes,
            padding_bytes=self._padding_bytes,
        )
        recovered = list(journal.entries())
        self.check_recovered(recovered)
        assert (journal.first_index, journal.last_index) == _ends(recovered)
        if recovered:
            assert journal.durable_index == journal.last_index
        self.journal = journal
        self.states = [recovered]
        self.durable = 0
        # Segments that were not removed yet stay until they are dropped again.
        self.dropped_through = 0

    def check_extent(self) -> None:
        """Fail if the loss of a segment that has records would not be noticed."""
        extent = read_extent(self.disk, DIRECTORY)
        filled = [
            sequence
            for name in self.disk.names(DIRECTORY)
            if (sequence := segment_sequence(name)) is not None
            and len(self.disk.read(DIRECTORY / name)) > HEADER_BYTES
        ]
        assert max(filled, default=0) <= extent.last

    def after_crash(self, disk: MemoryFiles) -> "ModelledJournal":
        """Return the model of the next start, on what the crash left."""
        after = ModelledJournal(disk, self._segment_bytes, self._padding_bytes)
        after.states, after.durable = self.states, self.durable
        after.dropped_through = self.dropped_through
        after._term = self._term
        return after

    def check_recovered(self, recovered: list[JournalEntry]) -> None:
        """Fail unless the crash may have left this."""
        allowed = self.states[self.durable :]
        assert any(self._is_left_of(state, recovered) for state in allowed), (
            f"recovered {recovered}; durable was {allowed[0]}, newest {allowed[-1]}, "
            f"dropped through {self.dropped_through}"
        )

    def _is_left_of(self, state: list[JournalEntry], recovered: list[JournalEntry]) -> bool:
        start = len(state) - len(recovered)
        missing = state[: max(start, 0)]
        return recovered == state[max(start, 0) :] and all(
            entry.index <= self.dropped_through for entry in missing
        )

    def append(self, size: int = 3) -> None:
        self._term += 1  # This makes the entry differ from any other, even at the same index.
        command = (b"%d-" % self._term * size)[:size]
        index = self.entries[-1].index + 1 if self.entries else self._start_index()
        self.states.append([*self.entries, JournalEntry(command, index, self._term)])
        self.opened.append(index, self._term, command)

    def _start_index(self) -> int:
        """Return the next index of an empty log, which follows the last entry that it ever had."""
        return max((e.index for state in self.states for e in state), default=0) + self._gap

    def truncate_to(self, kept: int) -> None:
        """Keep only the first entries, including at least one that may not be dropped."""
        if 0 < kept < len(self.entries) and self.entries[kept - 1].index > self.dropped_through:
            self.states.append(self.entries[:kept])
            self.opened.truncate_after(self.entries[-1].index)

    def reset(self, gap: int) -> None:
        """Empty the log, and continue `gap` indexes after its last entry."""
        self.opened.reset()
        self.states.append([])
        self._gap = gap
        self.append()

    def drop(self, count: int) -> None:
        """Allow the first entries to be dropped, but never the last one."""
        if 0 < count < len(self.entries):
            self.dropped_through = max(self.dropped_through, self.entries[count - 1].index)
            self.opened.drop_through(self.entries[count - 1].index)

    def sync(self) -> None:
        """Make everything durable, and remove dropped segments."""
        while (job := self.opened.begin_sync()) is not None:
            states = len(self.states)
            job.run()
            self.opened.finish_sync(job)
            self.check_written()
            self.durable = states - 1
            self.check_durable_index()

    def write_only(self) -> None:
        """Write to the page cache without syncing; only a restart may follow."""
        self.opened.begin_sync()

    def check_written(self) -> None:
        """Fail unless every entry that was written reads back as it was appended."""
        first, last = self.opened.first_index, self.opened.written_index
        written = [each for each in self.entries if first <= each.index <= last]
        assert [self.opened.read(each.index) for each in written] == written

    def check_durable_index(self) -> None:
        """Check that the durable index is the end of the prefix that the durable and current logs
        share."""
        durable, newest = self.states[self.durable], self.entries
        agreed = [entry.index for entry in newest if entry in durable]
        assert self.opened.durable_index == (agreed[-1] if agreed else 0)
        assert self.opened.durable_sequence <= self.opened.sequence


def _ends(entries: list[JournalEntry]) -> tuple[int, int]:
    return (entries[0].index, entries[-1].index) if entries else (0, 0)


Script = Callable[[ModelledJournal], None]


def in_short(model: ModelledJournal) -> None:
    """Make each kind of sync necessary, with few bytes."""
    model.start()
    model.append(3)
    model.sync()
    model.append(170)
    model.sync()  # Fills the first segment.
    model.append(2)
    model.sync()
    model.drop(2)
    model.sync()
    model.append(1)
    model.write_only()
    model.start()
    model.append(1)
    model.sync()


def everything(model: ModelledJournal) -> None:
    """Do each kind of change, with rotations in between."""
    model.start()
    for size in (3, 1, 30):
        model.append(size)
    model.sync()
    model.append()
    model.append()
    model.truncate_to(2)
    model.append(5)
    model.sync()  # Fills the first segment.
    model.append(60)
    model.sync()
    model.append(60)
    model.sync()  # Fills the second.
    model.append()
    model.truncate_to(2)  # Acts on the first, from the third.
    model.append(4)
    model.sync()
    model.append(150)
    model.sync()  # Fills the third.
    model.append(2)
    model.append(2)
    model.drop(len(model.entries) - 1)
    model.sync()
    model.append(1)
    model.reset(gap=10)
    model.append(8)
    model.sync()
    model.append(1)
    model.write_only()
    model.start()
    for _ in range(3):
        model.append(170)
        model.sync()  # Each sync fills a segment, which the reset makes obsolete.
    model.reset(gap=1)
    model.sync()
