"""The backup format: a self-contained dump of the state machine at one log index.

A backup contains no Raft state. A file that is read to its end without an error is exactly what was
written. See docs/decisions/membership.md.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from raftq.protocol.errors import CorruptRecord
from raftq.protocol.versions import BACKUP_FORMAT_VERSION, BACKUP_FORMATS_READABLE
from raftq.storage.chunk_index import ChunkIndex, LoadedChain
from raftq.storage.files import Files, write_large
from raftq.storage.record import BACKUP_HEADER
from raftq.storage.record_chain import ChainFormat, Chunk


class BackupMeta(msgspec.Struct, frozen=True):
    """The metadata of a backup, which is stored with its field names."""

    index: int
    """The dump reflects every log entry up to this index, and no later one."""
    term: int
    """The node's term when the backup was taken. It is informational."""
    state_hash: str
    cluster_id: str
    """The source cluster. A restored cluster gets a new id."""
    node: str
    taken_at_ms: int
    """The node's wall clock. It is informational."""
    raftq_version: str
    is_recovered: bool = False
    """Whether it was recovered from a node without a quorum, so it may lack acknowledged writes."""


def _damaged(path: Path, offset: int, what: str) -> CorruptRecord:
    return CorruptRecord(
        f"{path} is damaged at byte {offset}: {what}. None of it can be trusted; use another "
        "backup",
        path=str(path),
        offset=offset,
    )


BACKUP: Final = ChainFormat("backup", BACKUP_HEADER, BACKUP_FORMATS_READABLE, BackupMeta, _damaged)


def encode_backup(
    meta: BackupMeta, chunks: Iterable[Chunk], version: int = BACKUP_FORMAT_VERSION
) -> Iterator[bytes]:
    """Yield the bytes of a backup in pieces of about 1 MiB. `version` is the format of the
    chunks."""
    return BACKUP.encode(version, meta.index, meta.term, meta, chunks)


def write_backup(
    files: Files,
    path: Path,
    meta: BackupMeta,
    chunks: Iterable[Chunk],
    version: int = BACKUP_FORMAT_VERSION,
) -> None:
    """Write, verify and durably rename a backup file, replacing any existing one. This blocks.

    Raises:
        OSError: The write failed.
        CorruptRecord: The verification failed.
    """
    temporary = write_large(files, path, encode_backup(meta, chunks, version))
    BACKUP.verify(files, temporary)
    files.rename(temporary, path)
    files.sync_directory(path.parent)


def is_backup(files: Files, path: Path) -> bool:
    """Return whether a file starts with a backup header."""
    with closing(files.open_read(path)) as file:
        return file.read_at(0, len(BACKUP_HEADER)) == BACKUP_HEADER


def read_backup(files: Files, path: Path) -> LoadedChain[BackupMeta]:
    """Open a backup. It and its chunks raise CorruptRecord or UnsupportedFormat if unreadable."""
    return ChunkIndex(BACKUP, files, path).load()
