"""The data directory of a node: its layout, its lock, its identity and its required files.

Only one process uses a directory at a time. In a new directory the identity is written after the
subdirectories and before any data, so an interrupted creation is repeated, while a directory that
has lost its identity is rejected. Nothing is read before its format version has been checked.
"""

import fcntl
import os
from collections.abc import Collection, Generator, Iterable, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from raftq.protocol.diagnosis import RESTORE_EFFECT
from raftq.protocol.errors import DataDirLocked, UnsupportedFormat
from raftq.protocol.versions import DATA_FORMAT_VERSION
from raftq.storage.files import (
    Files,
    NoSpace,
    RealFiles,
    is_no_space,
    read_file,
    renew_file,
    replace_file,
    temporary_path,
)
from raftq.storage.record import IDENTITY, encode_record, how_to_rebuild, missing, read_sole_record
from raftq.storage.recovery import all_sequences
from raftq.storage.segment import EXTENT_NAME, Extent, read_extent, write_extent
from raftq.storage.snapshots import SNAPSHOT_NAME, SnapshotStore, has_snapshot
from raftq.storage.sync_job import sync_failed
from raftq.storage.vote import VoteFile, newest_vote_file, read_vote

__all__ = [
    "IDENTITY_NAME",
    "JOURNAL_NAME",
    "LOCK_NAME",
    "SNAPSHOTS_NAME",
    "VOTE_NAME",
    "DataDir",
    "Identity",
    "filled_directory",
    "locked_directory",
    "new_identity",
    "no_identity",
    "open_identity",
    "read_identity",
    "store_identity",
]

LOCK_NAME: Final = "lock"
IDENTITY_NAME: Final = "identity"
_DIRECTORY_MODE: Final = 0o700
HISTORY_NAME: Final = "history"
"""The directory of the history of tasks, which a node can do without."""
SPILL_NAME: Final = "spill"
"""The directory of the temporary files that extend a node's memory."""
VOTE_NAME: Final = "vote"
JOURNAL_NAME: Final = "journal"
SNAPSHOTS_NAME: Final = "snapshots"
_EXTENT: Final = f"{JOURNAL_NAME}/{EXTENT_NAME}"
_SNAPSHOT: Final = f"{SNAPSHOTS_NAME}/{SNAPSHOT_NAME}"
_FIRST_TERM: Final = 1
"""A restored cluster starts in this term, without a journal."""


class Identity(msgspec.Struct, frozen=True):
    """Identifies the owner of a data directory. It is stored as JSON so that operators can read
    it."""

    node_id: str
    members: list[str]
    """The member ids at the first start. A member list in the log supersedes them."""
    cluster_id: str | None = None
    addresses: list[str] = []
    """Their peer addresses in the same order, or empty if they are unknown."""
    is_joining: bool = False
    """Whether the node joined an existing cluster, so that only the log can make it a member."""
    is_on_probation: bool = False
    """Whether it started empty in an existing cluster. It may have lost votes, so it must not vote.
    """
    votes_after_term: int = 0
    """The node may vote only in later terms."""
    directory_id: str = msgspec.field(default="", name="folder_id")
    """Distinguishes this directory from others with the same node id."""
    must_have: list[str] = []
    """The files without which this directory is incomplete; see `check_required_files`."""


class DataDir:
    """An open, locked data directory.

    The methods that change the identity block until it is durable. If they raise SyncFailed, the
    node must stop. A change that is safe to lose waits for `store_deferred` if the disk is full.
    """

    def __init__(self, files: Files, path: Path, lock: int, identity: Identity) -> None:
        self._files = files
        self._lock = lock
        self._identity = identity
        self._is_deferred = False
        self.path: Final = path
        self.journal_directory: Final = path / JOURNAL_NAME
        self.snapshot_directory: Final = path / SNAPSHOTS_NAME
        self.vote_path: Final = path / VOTE_NAME

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        node_id: str,
        members: list[str] | Mapping[str, str],
        is_joining: bool = False,
        files: Files | None = None,
    ) -> DataDir:
        """Lock a directory and check that it belongs to this node, or initialize it if it is empty.

        `members` (ids, or peer addresses by id) and `is_joining` are only stored in a new
        directory.

        Raises:
            DataDirLocked: Another process is using the directory.
            UnsupportedFormat: It belongs to another node or version, or is not a data directory.
            CorruptRecord: Its identity is corrupt, or a file is missing.
            SyncFailed: A write failed.
        """
        files = files or RealFiles()
        if not path.is_dir():
            _make_directory(path)
        lock = _take_lock(path / LOCK_NAME)
        try:
            if IDENTITY_NAME not in files.names(path):
                # The directory is empty, or its initialization was interrupted.
                _make_directories(path)
                store_identity(files, path, new_identity(node_id, members, is_joining=is_joining))
            for name in (JOURNAL_NAME, SNAPSHOTS_NAME):
                if not (path / name).is_dir():
                    raise missing(path, name)
            identity = open_identity(files, path, node_id)
        except BaseException:
            os.close(lock)
            raise
        return cls(files, path, lock, identity)

    def close(self) -> None:
        os.close(self._lock)

    def free_bytes(self) -> int:
        return self._files.free_bytes(self.path)

    @property
    def cluster_id(self) -> str | None:
        return self._identity.cluster_id

    def record_cluster_id(self, cluster_id: str) -> None:
        """Store the cluster id; raise UnsupportedFormat if the directory has a different one."""
        if self.cluster_id == cluster_id:
            return
        if self.cluster_id is not None:
            raise _mismatch(self.path, "cluster", self.cluster_id, cluster_id)
        # The log has the id too, and the next start records it again.
        self._store_or_defer(msgspec.structs.replace(self._identity, cluster_id=cluster_id))

    @property
    def directory_id(self) -> str:
        """The unique id of this directory, or empty until it is recorded."""
        return self._identity.directory_id

    def record_directory_id(self, directory_id: str) -> None:
        """Store the id. A member of a cluster whose disk is full runs without one, as 0.1.0 did."""
        identity = msgspec.structs.replace(self._identity, directory_id=directory_id)
        if self.cluster_id is None:
            self._store(identity)
        else:
            self._try_to_store(identity)

    @property
    def bootstrap(self) -> Mapping[str, str]:
        """The peer addresses of the members at the first start, by id."""
        identity = self._identity
        addresses = identity.addresses or [""] * len(identity.members)
        return dict(zip(identity.members, addresses, strict=True))

    @property
    def is_joining(self) -> bool:
        return self._identity.is_joining

    def check_members(self, members: Iterable[str]) -> None:
        """Raise UnsupportedFormat if the configured members differ from those of the first start.

        Call this only while the log cannot contain a newer member list.
        """
        expected = sorted(members)
        if self._identity.members != expected:
            found = ", ".join(self._identity.members)
            raise _mismatch(self.path, "members", found, ", ".join(expected))

    @property
    def is_on_probation(self) -> bool:
        return self._identity.is_on_probation

    @property
    def votes_after_term(self) -> int:
        return self._identity.votes_after_term

    def begin_probation(self) -> None:
        """Record durably that this node may not vote."""
        self._store(msgspec.structs.replace(self._identity, is_on_probation=True))

    def end_probation(self, term: int) -> None:
        """Allow this node to vote in the terms after `term`. If that is lost, so is only the
        right to vote, until the leader ends the probation again."""
        self._store_or_defer(
            msgspec.structs.replace(self._identity, is_on_probation=False, votes_after_term=term)
        )

    def store_deferred(self) -> None:
        """Try again to store a change for which the disk had no space."""
        if self._is_deferred:
            self._try_to_store(self._identity)

    def _store(self, identity: Identity) -> None:
        if not self._try_to_store(identity):
            raise sync_failed(self.path, NoSpace())

    def _store_or_defer(self, identity: Identity) -> None:
        if not self._try_to_store(identity):
            self._identity, self._is_deferred = identity, True

    def _try_to_store(self, identity: Identity) -> bool:
        """Write the identity durably, replacing any deferred write. Return False on a full disk."""
        try:
            store_identity(self._files, self.path, identity)
        except NoSpace:
            return False
        except OSError as error:
            raise sync_failed(self.path, error) from error
        self._identity, self._is_deferred = identity, False
        return True


def new_identity(
    node_id: str, members: list[str] | Mapping[str, str], *, is_joining: bool = False
) -> Identity:
    """Return the identity of a new directory. A joining node starts on probation."""
    ids = sorted(members)
    addresses: list[str] = []
    if isinstance(members, Mapping):
        addresses = [members[id_] for id_ in ids]
    return Identity(
        node_id, ids, addresses=addresses, is_joining=is_joining, is_on_probation=is_joining
    )


def open_identity(files: Files, path: Path, node_id: str) -> Identity:
    """Check that an initialized directory is complete, and return its identity; see
    `DataDir.open`."""
    data = read_file(files, path / IDENTITY_NAME)
    identity = read_identity(path / IDENTITY_NAME, data)
    if identity.node_id != node_id:
        raise _mismatch(path, "node", identity.node_id, node_id)
    is_in_cluster = identity.cluster_id is not None
    try:
        must_have = check_required_files(
            files, path, identity.must_have, is_in_cluster=is_in_cluster
        )
        identity = msgspec.structs.replace(identity, must_have=must_have)
        # Rewrite it even if it is unchanged: a readable file may exist only in the page cache.
        try:
            store_identity(files, path, identity)
        except NoSpace:
            renew_file(files, path / IDENTITY_NAME, data)  # A later start extends the list.
    except OSError as error:
        raise sync_failed(path, error) from error
    return identity


def read_identity(path: Path, data: bytes) -> Identity:
    """Decode an identity file; raise CorruptRecord or UnsupportedFormat if it is unreadable."""
    record = read_sole_record(path, data, IDENTITY, "the identity of the data directory")
    return msgspec.json.decode(record.body, type=Identity)


def store_identity(files: Files, path: Path, identity: Identity) -> None:
    body = msgspec.json.encode(identity)
    record = encode_record(0, IDENTITY, DATA_FORMAT_VERSION, 0, body=body)
    replace_file(files, path / IDENTITY_NAME, record)


def check_required_files(
    files: Files, path: Path, must_have: Collection[str], *, is_in_cluster: bool
) -> list[str]:
    """Check that a directory has its required files, and create those that a new one lacks.

    A file that existed at one start must exist at the next, or the node does not start. Otherwise
    it would vote as if it had never made the promises that the file recorded. `segment` checks the
    journal's segments, and consensus checks that the log starts where the snapshot ends.

    Args:
        must_have: The result of the previous start. It is empty if the directory is new, restored,
            or from a version that kept no such list.
        is_in_cluster: Whether the directory already belongs to a cluster.

    Returns:
        The relative paths that are required from now on.

    Raises:
        CorruptRecord: A file is missing.
        OSError: A new file could not be written.
    """
    for name in must_have:
        if name not in _present(files, path):
            raise missing(path, name)
    # A file is made durable before it is listed. A visible name may not be on disk yet, and would
    # be reported missing after a power loss.
    if not must_have:
        _check_unlisted(files, path, is_in_cluster=is_in_cluster)
        VoteFile.open(files, path / VOTE_NAME)
        try:
            write_extent(files, path / JOURNAL_NAME, _extent(files, path))
        except NoSpace:
            return []  # A later start creates the list.
    if _SNAPSHOT not in must_have:
        SnapshotStore(files, path / SNAPSHOTS_NAME)
    return _present(files, path)


def _extent(files: Files, path: Path) -> Extent:
    """Return the journal's extent, deriving it from the segments if it has no file."""
    if _EXTENT in _present(files, path):
        return read_extent(files, path / JOURNAL_NAME)
    found = all_sequences(files, path / JOURNAL_NAME)
    return Extent(found[0], found[-1]) if found else Extent()


def _present(files: Files, path: Path) -> list[str]:
    names = {
        VOTE_NAME: VOTE_NAME in files.names(path),
        _EXTENT: EXTENT_NAME in files.names(path / JOURNAL_NAME),
        _SNAPSHOT: has_snapshot(files, path / SNAPSHOTS_NAME),
    }
    return [name for name, is_there in names.items() if is_there]


def _check_unlisted(files: Files, path: Path, *, is_in_cluster: bool) -> None:
    """Reject a directory without a list of required files if it has certainly lost one.

    A node has a segment before it votes, and votes before it belongs to a cluster. The exception is
    a restored node, which starts with a snapshot and an empty vote in the first term.
    """
    present = _present(files, path)
    if is_in_cluster and VOTE_NAME not in present:
        raise missing(path, VOTE_NAME)
    if all_sequences(files, path / JOURNAL_NAME):
        return
    if VOTE_NAME in present:
        term, voted_for = read_vote(*newest_vote_file(files, path / VOTE_NAME))
        if term > _FIRST_TERM or voted_for is not None:
            raise missing(path, f"{JOURNAL_NAME}/*.segment")
    if is_in_cluster and _SNAPSHOT not in present:
        raise missing(path, _SNAPSHOT)


def _take_lock(path: Path) -> int:
    """Return a descriptor that holds the lock until it is closed or the process exits."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(descriptor, 20, 0).decode(errors="replace").strip()
        os.close(descriptor)
        raise DataDirLocked(
            f"the data directory {path.parent} is in use by process {holder or 'unknown'}: stop "
            "that process, or give this node its own directory",
            path=str(path.parent),
            pid=int(holder) if holder.isdecimal() else None,
        ) from None
    try:
        # Truncating first would free the file's block, and the disk may have no other.
        os.ftruncate(descriptor, os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0))
    except OSError as error:
        if not is_no_space(error):  # The pid is needed only for the message above.
            os.close(descriptor)
            raise
    return descriptor


@contextmanager
def locked_directory(path: Path) -> Generator[None]:
    """Keep nodes from using a directory; raise DataDirLocked if one is using it already."""
    lock = _take_lock(path / LOCK_NAME)
    try:
        yield
    finally:
        os.close(lock)


@contextmanager
def filled_directory(files: Files, path: Path, identity: Identity) -> Generator[None]:
    """Initialize an empty directory with the content that the `with` block writes.

    The identity is written only after the block succeeds, so no node starts on a partly filled
    directory.

    Raises:
        DataDirLocked: A node is using the directory.
        UnsupportedFormat: The directory is not empty.
    """
    if not path.is_dir():
        _make_directory(path)
    with locked_directory(path):
        if IDENTITY_NAME in files.names(path):
            raise UnsupportedFormat(
                f"{path} is already a data directory and will not be overwritten: specify an "
                f"empty directory, or move this one away; {RESTORE_EFFECT}",
                path=str(path),
                found=IDENTITY_NAME,
            )
        _make_directories(path)
        yield
        store_identity(files, path, identity)


def _make_directories(path: Path) -> None:
    directories = [path / JOURNAL_NAME, path / SNAPSHOTS_NAME]
    ours = {LOCK_NAME, JOURNAL_NAME, SNAPSHOTS_NAME, temporary_path(path / IDENTITY_NAME).name}
    foreign = [entry.name for entry in path.iterdir() if entry.name not in ours]
    foreign += [f"{f.name}/{e.name}" for f in directories if f.is_dir() for e in f.iterdir()]
    if foreign:
        raise no_identity(path, sorted(foreign)[0])
    for directory in (path, *directories):
        _make_directory(directory)  # The identity comes later, and implies that these exist.


def _make_directory(path: Path) -> None:
    """Durably create a directory and its parents. It may exist from an interrupted start."""
    if not path.parent.is_dir():
        _make_directory(path.parent)
    path.mkdir(mode=_DIRECTORY_MODE, exist_ok=True)
    with suppress(PermissionError):  # The parent may belong to another user.
        RealFiles().sync_directory(path.parent)


def no_identity(path: Path, found: str) -> UnsupportedFormat:
    """Return the error for a directory that has files but no identity."""
    return UnsupportedFormat(
        f"{path} has no identity file, but contains {found!r}: it is not a data directory, or "
        "part of it was lost. If it is not this node's, specify an empty directory. If it is: "
        f"{how_to_rebuild(path)}",
        path=str(path),
        found=found,
    )


def _mismatch(path: Path, what: str, found: str, expected: str) -> UnsupportedFormat:
    return UnsupportedFormat(
        f"the data directory {path} belongs to {what} {found}, but this node was started for "
        f"{what} {expected}: correct the configuration, or specify the matching directory",
        path=str(path),
        found=found,
        expected=expected,
    )


filled_folder, locked_folder = filled_directory, locked_directory  # The released names.
