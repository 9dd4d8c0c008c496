"""Reads and verifies single entries of the journal."""

import errno
from pathlib import Path
from typing import NamedTuple

from raftq.protocol.errors import StorageError
from raftq.storage.entry_locations import EntryLocations
from raftq.storage.files import Files, ReadableFile
from raftq.storage.record import ENTRY, HEAD_BYTES, corrupt, read_record
from raftq.storage.segment import segment_name


class JournalEntry(NamedTuple):
    """One log entry, with its fields in the order that PySyncObj uses."""

    command: bytes
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls here
    term: int


class EntryReader:
    """Reads entries from segment files.

    A segment stays open until it is dropped, so that a forked child can continue to read it.
    """

    def __init__(self, files: Files, directory: Path, locations: EntryLocations) -> None:
        self._files = files
        self._directory = directory
        self._locations = locations
        self._open: dict[int, ReadableFile] = {}

    def read(self, index: int) -> JournalEntry:
        """Return an entry that has been written.

        Raises:
            CorruptRecord: The entry is corrupt or unreadable.
            StorageError: The process has too many open files.
        """
        segment, offset, length, term = self._locations.place(index)
        try:
            data = self._file(segment.sequence).read_at(offset, length)
        except OSError as error:
            path = self._path(segment.sequence)
            if error.errno in (errno.EMFILE, errno.ENFILE):
                text = f"{path} cannot be opened: {error}; raise this node's limit of open files"
                raise StorageError(text, path=str(path)) from error
            raise corrupt(path, offset, f"entry {index} cannot be read: {error}") from error
        record = read_record(data, 0, segment.seed)
        found = None if record is None else (record.tag, record.number, record.term, record.end)
        if record is None or found != (ENTRY, index, term, length):
            raise corrupt(self._path(segment.sequence), offset, f"entry {index} is unreadable")
        return JournalEntry(record.body, index, term)

    def first_byte(self, index: int) -> bytes:
        """Return the first byte of an entry's command without verifying it, or `b""`."""
        segment, offset, length, _ = self._locations.place(index)
        size = min(length - HEAD_BYTES, 1)
        return self._file(segment.sequence).read_at(offset + HEAD_BYTES, size)

    def open_through(self, index: int) -> list[int]:
        """Open every segment with entries up to `index`, and return the descriptors."""
        held = [each.sequence for each in self._locations.segments if 0 < each.first_index <= index]
        return [self._file(sequence).descriptor for sequence in held]

    def forget(self, sequence: int) -> None:
        """Close a segment whose file will be removed."""
        file = self._open.pop(sequence, None)
        if file is not None:
            file.close()

    def close(self) -> None:
        for sequence in list(self._open):
            self.forget(sequence)

    def _file(self, sequence: int) -> ReadableFile:
        file = self._open.get(sequence)
        if file is None:
            file = self._open[sequence] = self._files.open_read(self._path(sequence))
        return file

    def _path(self, sequence: int) -> Path:
        return self._directory / segment_name(sequence)
