"""Snapshot files: a dump of the state machine, with what the log needs to continue after it.

`current.snapshot` is always complete, because a file is synced and verified before it gets that
name. A reader that holds a snapshot open can continue to read it after it has been replaced.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Final, TypeAlias

import msgspec

from raftq.protocol.errors import CorruptRecord
from raftq.protocol.versions import SNAPSHOT_FORMAT_VERSION, SNAPSHOT_FORMATS_READABLE
from raftq.storage.chunk_index import ChunkIndex, ChunkPositions, LoadedChain
from raftq.storage.files import Files, ReadableFile, write_large
from raftq.storage.received_snapshot import ReceivedSnapshot
from raftq.storage.record import FILE_HEADER, corrupt
from raftq.storage.record_chain import ChainFormat, Chunk
from raftq.storage.sync_job import sync_failed

SNAPSHOT_NAME: Final = "current.snapshot"
_ASIDE: Final = "previous.snapshot"
"""The snapshot's temporary name while `_make_name_durable` runs."""


class SnapshotMeta(msgspec.Struct, array_like=True, frozen=True):
    """What a snapshot covers, including its last two log entries, which PySyncObj needs."""

    last_index: int
    last_term: int
    previous_index: int
    previous_term: int
    last_command: bytes
    previous_command: bytes
    state_hash: str
    members: list[str]
    cluster_id: str | None
    configuration: bytes = b""
    """The encoded member list at `last_index`, or empty if the log has none."""
    generation: int = 0
    """How many disputes an operator has resolved in this state's past. Older releases ignore it."""
    chosen_node: str = ""
    """The node whose state began this generation, by which a retried resolution is recognized."""


SNAPSHOT: Final = ChainFormat(
    "snapshot", FILE_HEADER, SNAPSHOT_FORMATS_READABLE, SnapshotMeta, corrupt
)
OpenSnapshot: TypeAlias = LoadedChain[SnapshotMeta]


class SnapshotStore:
    """Manages the snapshot in an existing directory.

    Creating it removes the leftovers of interrupted writes and transfers. If that raises
    SyncFailed, the node must not start.
    """

    def __init__(self, files: Files, directory: Path) -> None:
        self._files = files
        self._directory = directory
        self.current: Final = directory / SNAPSHOT_NAME
        self.received: Final = ReceivedSnapshot(SNAPSHOT, files, self.current)
        self._adopted: ChunkPositions | None = None
        """The keyed chunks of a received snapshot, until it is loaded."""
        try:
            for name in files.names(directory):
                if name.startswith(self.current.name + "."):
                    files.remove(directory / name)
            self._make_name_durable()
        except OSError as error:
            raise sync_failed(directory, error) from error

    def _make_name_durable(self) -> None:
        """Make the snapshot's name durable, even if an earlier sync of the directory failed.

        Its contents were synced before it got the name. But a name whose sync failed stays visible
        and a later sync does not write it, so the file is renamed away and back. A crash leaves it
        under one of the two names.
        """
        aside, names = self._directory / _ASIDE, self._files.names(self._directory)
        if self.current.name in names:
            self._files.rename(self.current, aside)
        if self.current.name in names or aside.name in names:
            self._files.rename(aside, self.current)
        self._files.sync_directory(self._directory)

    def write(
        self, meta: SnapshotMeta, chunks: Iterable[Chunk], version: int = SNAPSHOT_FORMAT_VERSION
    ) -> None:
        """Write a snapshot and make it current, unless the current one is newer. This blocks.

        If it raises OSError or CorruptRecord, the current snapshot is unchanged.
        """
        self.install(meta, self.prepare(meta, chunks, version))

    def prepare(self, meta: SnapshotMeta, chunks: Iterable[Chunk], version: int) -> Path:
        """Do the first half of `write`: write and verify a temporary file, and return its path."""
        parts = SNAPSHOT.encode(version, meta.last_index, meta.last_term, meta, chunks)
        temporary = write_large(self._files, self.current, parts)
        SNAPSHOT.verify(self._files, temporary)
        return temporary

    def install(self, meta: SnapshotMeta, temporary: Path) -> None:
        """Do the second half of `write`."""
        if self._is_newer(meta):
            self._files.remove(temporary)
        else:
            self._make_current(temporary)

    def free_bytes(self) -> int:
        return self._files.free_bytes(self._directory)

    def adopt(self) -> bool:
        """Make the fully received snapshot current; return False if it was abandoned. This blocks.

        The file is verified, synced and read back before it is renamed, so that neither a peer with
        a bad disk, a damaged write nor a power loss can destroy this node's snapshot.

        Raises:
            SyncFailed: The node must stop.
            CorruptRecord: The file is incomplete or damaged. The current snapshot is unchanged.
        """
        if not self.received.finish():
            return False
        try:
            self._make_current(self.received.path)
        except OSError as error:
            raise sync_failed(self.received.path, error) from error
        self._adopted = self.received.positions
        return True

    def _make_current(self, path: Path) -> None:
        # The previous snapshot is not kept, because the log is truncated as soon as this one is
        # durable. Until then, a crash leaves one of the two under this name.
        self._files.rename(path, self.current)
        self._files.sync_directory(self._directory)

    def _is_newer(self, meta: SnapshotMeta) -> bool:
        """Return whether a newer snapshot was received while this one was being written."""
        try:
            current = self.read_meta()
        except CorruptRecord:
            return False  # The snapshot that was just written and verified replaces it.
        return current is not None and current.last_index > meta.last_index

    def read_meta(self) -> SnapshotMeta | None:
        """Return the current snapshot's metadata, or None. Only the start of the file is
        verified."""
        if self.current.name not in self._files.names(self._directory):
            return None
        return SNAPSHOT.decode_meta(self.current, next(SNAPSHOT.read(self._files, self.current)))

    def load(self) -> OpenSnapshot | None:
        """Open the current snapshot, or return None if there is none.

        This call and its chunks raise CorruptRecord or UnsupportedFormat if it is unreadable.
        """
        verified, self._adopted = self._adopted, None
        return _load(self._files, self.current, verified)

    def open_file(self) -> ReadableFile:
        """Open the current snapshot, which must exist, to copy its bytes."""
        return self._files.open_read(self.current)

    def open_current(self) -> tuple[SnapshotMeta, ChunkIndex]:
        """Open the current snapshot, which must exist and was verified when it was written."""
        opened = self.load()
        assert opened is not None, "a snapshot that was written is there"
        return opened.meta, opened.keyed


def has_snapshot(files: Files, directory: Path) -> bool:
    """Return whether a stopped node's directory has a snapshot under either of its names."""
    return not {SNAPSHOT_NAME, _ASIDE}.isdisjoint(files.names(directory))


def read_snapshot(files: Files, directory: Path) -> OpenSnapshot | None:
    """Open the snapshot from which a stopped node would start, without changing any file."""
    # A node that stopped between the two renames left it under the temporary name.
    return _load(files, directory / SNAPSHOT_NAME) or _load(files, directory / _ASIDE)


def _load(files: Files, path: Path, verified: ChunkPositions | None = None) -> OpenSnapshot | None:
    if path.name not in files.names(path.parent):
        return None
    return ChunkIndex(SNAPSHOT, files, path).load(verified)
