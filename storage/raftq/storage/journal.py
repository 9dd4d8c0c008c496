"""The journal: the Raft log on disk, written in segments with group commit.

Records reach the disk in the order of the calls, and the changes counted by `durable_sequence`
survive any crash. Only one `SyncJob` exists at a time, and a batch is written only after the
previous one is durable. Everything except `SyncJob.run` runs on the event loop's thread. The caller
decides when to sync, and keeps each entry in memory until it has been written.

A full disk only delays a batch, which is completed when there is space. Until then, the part that
has been written is an ordinary torn write.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftq.protocol.errors import SyncFailed
from raftq.protocol.limits import KIB, MIB
from raftq.storage.entry_locations import SegmentEntries
from raftq.storage.entry_reader import EntryReader, JournalEntry
from raftq.storage.files import Files, NoSpace, WritableFile
from raftq.storage.record import (
    ENTRY,
    HEAD_BYTES,
    RESET,
    SYNCED,
    TRUNCATE,
    crc32c,
    encode_record,
    pack_fields,
)
from raftq.storage.recovery import recover, remove_before
from raftq.storage.segment import HEADER_BYTES, Extent, new_header, segment_name
from raftq.storage.sync_job import SyncJob, sync_failed

__all__ = ["PADDING_BYTES", "SEGMENT_BYTES", "Journal", "JournalEntry", "SyncJob"]

SEGMENT_BYTES: Final = 8 * MIB
"""A new segment starts after the batch that reaches this size. The size bounds both the obsolete
data that the journal retains and the memory that recovery needs."""
PADDING_BYTES: Final = 256 * KIB
"""How many zeros a node writes ahead of small batches; see `WritableFile.pad`."""
_BATCHES_PER_PADDING: Final = 32
"""Larger batches than this share of the padding gain too little from being written twice."""


class Journal:
    """An append-only log that can be truncated at both ends. Create one with `Journal.open`."""

    def __init__(
        self, files: Files, directory: Path, segment_bytes: int, padding_bytes: int = 0
    ) -> None:
        log, segment_sequence = recover(files, directory)
        header, seed = new_header(segment_sequence, log.size_bytes)
        self._files = files
        self.directory: Final = directory
        self._segment_bytes = segment_bytes
        self._padding_bytes = padding_bytes
        self._padded_to = 0
        self._is_ending = False
        self._file: WritableFile | None = None
        self._locations = log.locations
        self._locations.segments.append(SegmentEntries(segment_sequence, seed))
        self._first_segment = self._locations.segments[0].sequence
        self._reader = EntryReader(files, directory, log.locations)
        self._seed = seed
        self._size_bytes = HEADER_BYTES
        self._covered_bytes = HEADER_BYTES
        self._buffer: list[bytes] = []
        self._unwritten = b""
        """The end of a batch that did not fit on the disk. It precedes the buffer."""
        self._buffered_bytes = 0
        self._dropped: list[int] = []
        self._job: SyncJob | None = None
        self._failure: SyncFailed | None = None
        self.sequence = 0
        """The number of changes so far."""
        self.durable_sequence = 0
        """The number of those changes that are durable."""
        self.durable_index = self._logical_last_index()
        """Every entry in the log up to this index is durable."""
        self.written_index = self.durable_index
        """Entries up to this index can be read back. The caller keeps the later ones."""
        self._job_index = self.durable_index
        self._lacks_space = False
        self._start_segment(segment_sequence, header)

    def _start_segment(self, segment_sequence: int, header: bytes) -> None:
        """Create the first segment of this run, or leave that to `begin_sync` on a full disk."""
        self._job = job = SyncJob(
            self._files,
            self.directory,
            file=None,
            sequence=0,  # This counts the changes to sync, and there are none yet.
            wrote_bytes=0,
            next_segment=(segment_name(segment_sequence), header),
            dropped=None,
            extent=Extent(self._first_segment, segment_sequence),
        )
        with suppress(NoSpace):
            job.run()
        if job.is_done:
            self.finish_sync(job)
            remove_before(self._files, self.directory, self._first_segment)

    @classmethod
    def open(
        cls,
        files: Files,
        directory: Path,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        padding_bytes: int = 0,
    ) -> Journal:
        """Recover the journal in an existing directory, drop a torn write, and start a new segment.

        Raises:
            CorruptRecord: Durable data is corrupt, so the node must not start.
            UnsupportedFormat: Another version of raftq wrote a segment.
            SyncFailed: A write failed.
        """
        try:
            return cls(files, directory, segment_bytes, padding_bytes)
        except OSError as error:
            raise sync_failed(directory, error) from error

    @property
    def first_index(self) -> int:
        """The index of the first entry, or 0 if the log is empty."""
        return self._locations.first_index

    @property
    def last_index(self) -> int:
        """The index of the last entry, or 0 if the log is empty."""
        return self._locations.last_index

    @property
    def is_idle(self) -> bool:
        """Whether everything is durable and no job is outstanding."""
        return self._job is None and not self._buffered_bytes

    @property
    def needs_sync(self) -> bool:
        return bool(self._buffered_bytes or self._dropped or self.lacks_space)

    @property
    def has_dropped_segments(self) -> bool:
        """Whether files wait for a sync to remove them."""
        return bool(self._dropped)

    @property
    def lacks_space(self) -> bool:
        """Whether the journal has found the disk full, and has completed no sync since."""
        return self._lacks_space or (self._job is not None and self._job.lacks_space)

    @property
    def waiting_bytes(self) -> int:
        """The buffered bytes that the next `begin_sync` will write."""
        return self._buffered_bytes

    # ------------------------------------------------------------ reading back

    def read(self, index: int) -> JournalEntry:
        """Return an entry up to `written_index`. If this raises CorruptRecord, the node must
        stop."""
        return self._reader.read(index)

    def entries(self) -> Iterator[JournalEntry]:
        if self.first_index:
            for index in range(self.first_index, self.written_index + 1):
                yield self.read(index)

    def indexes_of(self, first_byte: bytes) -> Iterator[int]:
        """Yield the indexes of the written entries whose commands start with the given byte.

        It reads only that byte and does not verify it, because `open` has just verified all
        entries.
        """
        if self.first_index:
            for index in range(self.first_index, self.written_index + 1):
                if self._reader.first_byte(index) == first_byte:
                    yield index

    def term_at(self, index: int) -> int:
        return self._locations.place(index).term

    def bytes_at(self, index: int) -> int:
        return self._locations.place(index).length - HEAD_BYTES

    def open_segments(self) -> list[int]:
        """Open the segments with written entries, and return descriptors for a forked child.

        The newest segment may not exist yet, in which case the caller still has its entries.
        """
        return self._reader.open_through(self.written_index)

    # ------------------------------------------------------------ changes

    def append(self, index: int, term: int, command: bytes) -> None:
        """Buffer an entry. `index` must continue the log, except after `reset`."""
        locations = self._locations
        assert locations.next_index is None or index == locations.next_index, (
            f"entry {index} does not continue the log, {locations.next_index} would"
        )
        seed = self._seed
        length_bytes = HEAD_BYTES + len(command)
        fields = pack_fields(
            ENTRY, length_bytes, index, term, self._covered_bytes, crc32c(seed, command)
        )
        # The parts are not joined here, so a large command is copied only once, into the batch.
        self._buffer += (fields, crc32c(seed, fields).to_bytes(4, "little"), command)
        locations.append(index, term, self._size_bytes + self._buffered_bytes, length_bytes)
        self._buffered_bytes += length_bytes
        self.sequence += 1

    def truncate_after(self, index: int) -> None:
        """Remove the entries above `index` by appending a truncate record.

        `index` must be above every dropped entry, because those are committed.
        """
        if self._locations.next_index is None or index + 1 >= self._locations.next_index:
            return
        self._add(TRUNCATE, index)
        self._locations.truncate_after(index)
        self.durable_index = min(self.durable_index, index)
        self._job_index = min(self._job_index, index)
        self.written_index = min(self.written_index, index)

    def reset(self) -> None:
        """Remove all entries. The snapshot that replaces them must already be durable."""
        self._add(RESET, 0)
        self._locations.reset()
        self.durable_index = self._job_index = self.written_index = 0
        self.drop_through(0)

    def end_segment(self) -> None:
        """Start a new segment after the next batch, so that the current one can be dropped."""
        self._is_ending = True

    def drop_through(self, index: int) -> None:
        """Drop the oldest segments that have no entry above `index`.

        The snapshot that covers them must already be durable. Each following sync removes one file
        off the event loop, so some may remain after a crash.
        """
        for sequence in self._locations.drop_segments_through(index):
            self._reader.forget(sequence)
            self._dropped.append(sequence)

    def _add(self, tag: bytes, index: int) -> None:
        self._buffer.append(encode_record(self._seed, tag, index, 0, self._covered_bytes))
        self._buffered_bytes += HEAD_BYTES
        self.sequence += 1

    # ------------------------------------------------------------ durability

    def begin_sync(self) -> SyncJob | None:
        """Write the buffer to the page cache, and return the job that makes it durable.

        Return None if there is nothing to do or a job is outstanding. A job that raised NoSpace is
        returned again.

        Raises:
            NoSpace: The buffer does not fit on the disk. A later call continues to write it.
            SyncFailed: This write, or any earlier write or sync, failed.
        """
        if self._job is not None and self._job.failure is not None:
            raise self._job.failure
        if self._failure is not None:
            raise self._failure
        if self._job is not None and self._job.lacks_space:
            self._job.lacks_space, self._lacks_space = False, True
            return self._job
        if self._job is not None or not self.needs_sync:
            return None
        batch_bytes = self._buffered_bytes
        if self._unwritten:
            self._write(self._unwritten)
        batch = b"".join(self._buffer)
        self._buffer.clear()
        self._write(batch)
        self._covered_bytes = self._size_bytes
        self._job_index = self.written_index = self._logical_last_index()
        is_full = batch_bytes > 0 and (self._is_ending or self._size_bytes >= self._segment_bytes)
        is_small = 0 < batch_bytes * _BATCHES_PER_PADDING <= self._padding_bytes
        if is_small and not is_full and self._size_bytes + HEAD_BYTES >= self._padded_to:
            self._pad()
        is_padded = self._padded_to > 0
        next_segment = self._rotate() if is_full else None
        dropped = self._dropped.pop(0) if self._dropped else None
        if dropped is not None:
            self._first_segment = dropped + 1
        extent = None
        if next_segment is not None or dropped is not None:
            extent = Extent(self._first_segment, self._locations.segments[-1].sequence)
        self._job = SyncJob(
            self._files,
            self.directory,
            self._file,
            sequence=self.sequence,
            wrote_bytes=batch_bytes,
            next_segment=next_segment,
            dropped=None if dropped is None else segment_name(dropped),
            extent=extent,
            is_padded=is_padded,
        )
        return self._job

    def finish_sync(self, job: SyncJob) -> None:
        """Record a job's changes as durable, after `job.run()` has returned."""
        assert job is self._job and job.is_done, "finish the job that begin_sync returned, once"
        self._job = None
        self._lacks_space = False
        self.durable_sequence = job.sequence
        self.durable_index = self._job_index
        if job.next_file is not None:
            if self._file is not None:
                self._file.close()
            self._file = job.next_file
        elif job.wrote_bytes and not self._buffer:
            # On an idle node no later record proves that this batch was durable, so corruption in
            # it would look like a torn write. This record is that proof, and needs no sync of its
            # own.
            self._buffered_bytes += HEAD_BYTES
            try:
                self._write(encode_record(self._seed, SYNCED, 0, 0, self._covered_bytes))
            except NoSpace:
                return  # The rest of the record precedes the next batch.

    def close(self) -> None:
        """Close the files. Changes that are not durable may be lost."""
        for file in (self._file, None if self._job is None else self._job.next_file):
            if file is not None:
                file.close()
        self._reader.close()

    def _write(self, batch: bytes) -> None:
        """Write the oldest of the buffered bytes, and keep those that do not fit."""
        assert self._file is not None, "the first job creates the segment"
        written_bytes = len(batch)
        try:
            self._file.write(batch)
        except NoSpace as error:
            written_bytes, self._lacks_space = error.written_bytes, True
            raise
        except OSError as error:
            self._failure = sync_failed(self.directory, error)
            raise self._failure from error
        finally:
            self._unwritten = batch[written_bytes:]
            self._size_bytes += written_bytes
            self._buffered_bytes -= written_bytes

    def _pad(self) -> None:
        assert self._file is not None, "the first job creates the segment"
        self._padded_to = self._size_bytes + self._padding_bytes
        with suppress(OSError):  # The disk may be too full for this, and still take the entries.
            self._file.pad(self._padding_bytes)

    def _rotate(self) -> tuple[str, bytes]:
        """Switch to a new segment, which the sync job creates before anything is written to it."""
        sequence = self._locations.segments[-1].sequence + 1
        header, self._seed = new_header(sequence, self._size_bytes)
        self._locations.segments.append(SegmentEntries(sequence, self._seed))
        self._size_bytes = self._covered_bytes = HEADER_BYTES
        self._padded_to, self._is_ending = 0, False
        return segment_name(sequence), header

    def _logical_last_index(self) -> int:
        """Return the index before the next one, even if that entry has been dropped."""
        return (self._locations.next_index or 1) - 1
