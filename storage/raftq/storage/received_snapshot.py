"""Verifies and writes a snapshot that arrives in parts from the leader.

The partial file exists only during the transfer, and never uses the journal's reserve of disk
space. One descriptor writes and syncs all parts, so no I/O error is lost between them.

The file is synced while it arrives. One sync of 300 MB at the end would occupy the disk for 400 ms.
It would delay the journals of other nodes on that disk, and can pause a whole virtual CPU.
It is also verified and indexed while it arrives, and read back after each sync, because reading
gigabytes at the end would block the event loop for seconds.
"""

import errno
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord
from raftq.storage.chunk_index import ChunkPositions
from raftq.storage.files import (
    SYNC_INTERVAL_BYTES,
    Files,
    ReadableFile,
    WritableFile,
    check_journal_reserve,
)
from raftq.storage.record import crc32c
from raftq.storage.record_chain import ChainFormat, IncomingChain
from raftq.storage.sync_job import sync_failed

_SUFFIX: Final = ".1.tmp"
_READ_BYTES: Final = 512 * limits.KIB
_TRANSIENT_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE})
"""Errors that do not indicate a failing disk. The file is discarded and sent again, and the node
continues to vote."""


class ReceivedSnapshot:
    """The incoming file that may replace `current`.

    If it raises SyncFailed or UnsupportedFormat, the node must stop. If it raises CorruptRecord,
    the file has been discarded.
    """

    def __init__(self, kind: ChainFormat[Any], files: Files, current: Path) -> None:
        self._kind = kind
        self._files = files
        self.path: Final = current.with_name(current.name + _SUFFIX)
        self._file: WritableFile | None = None
        self._reader: ReadableFile | None = None
        self._size_bytes = self._unsynced_bytes = self._unsynced_crc = 0
        self._chain = IncomingChain(kind, self.path)
        self.positions = ChunkPositions(kind, self.path)
        """The keyed chunks that have been verified."""
        self._needs_bytes = 0
        """The free space needed to get as far as the last transfer that ran out of space."""

    @property
    def is_arriving(self) -> bool:
        return self._file is not None

    def begin(self) -> None:
        """Start a new transfer, discarding any earlier partial file."""
        self.discard()
        self._size_bytes = self._unsynced_bytes = self._unsynced_crc = 0
        self._chain = IncomingChain(self._kind, self.path)
        self.positions = ChunkPositions(self._kind, self.path)
        try:
            self._file = self._files.open_append(self.path)
            self._reader = self._files.open_read(self.path)
        except OSError as error:
            self._abandon(error)

    def add(self, part: bytes) -> None:
        """Verify and write the next part, or abandon the transfer for lack of space. May block."""
        assert self._file is not None, "begin first"
        self._size_bytes += len(part)
        try:
            for record in self._chain.add(part):
                self.positions.add_record(record)
            check_journal_reserve(self._files, self.path, len(part))
            self._file.write(part)
            self._unsynced_bytes += len(part)
            self._unsynced_crc = crc32c(self._unsynced_crc, part)
            if self._unsynced_bytes >= SYNC_INTERVAL_BYTES:
                self._file.sync()
                self._read_back()
        except CorruptRecord:
            self.discard()
            raise
        except OSError as error:
            self._needs_bytes = self._size_bytes + limits.JOURNAL_RESERVE_BYTES
            self._abandon(error)

    def _read_back(self) -> None:
        """Check that the file ends with exactly the bytes that were added since the last check."""
        assert self._reader is not None
        begin = offset = self._size_bytes - self._unsynced_bytes
        crc = 0
        # `<=` also reads at the expected end, which detects a file that is too long.
        while offset <= self._size_bytes and (data := self._reader.read_at(offset, _READ_BYTES)):
            offset, crc = offset + len(data), crc32c(crc, data)
        if (offset, crc) != (self._size_bytes, self._unsynced_crc):
            raise self._kind.damaged(self.path, begin, "the file differs from what was written")
        self._unsynced_bytes = self._unsynced_crc = 0

    def has_more_space(self) -> bool:
        """Return whether a transfer that ran out of space would get further now."""
        return self._files.free_bytes(self.path.parent) >= self._needs_bytes

    def finish(self) -> bool:
        """Sync the file's contents, blocking; return False if the transfer had to be abandoned."""
        assert self._file is not None, "begin first"
        try:
            self._chain.finish()
            self._file.sync()
            self._read_back()
        except CorruptRecord:
            self.discard()
            raise
        except OSError as error:
            self._abandon(error)
            return False
        self._file.close()
        self._file = None
        self._close_reader()
        return True

    def _abandon(self, error: OSError) -> None:
        if error.errno not in _TRANSIENT_ERRORS:
            raise sync_failed(self.path, error) from error
        self.discard()

    def discard(self) -> None:
        """Remove the partial file. If that fails, the next start removes it."""
        if self._file is not None:
            self._file.close()
            self._file = None
        if self.path.name in self._files.names(self.path.parent):
            with suppress(OSError):
                self._files.remove(self.path)
        self._close_reader()  # As the last descriptor, it frees the blocks on another thread.

    def _close_reader(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None
