"""Mutations of fsyncs, the vote file, and the handling of damaged files."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from raftq.consensus.leader.leadership import Leadership
from raftq.consensus.raft import raft_log as raft_log_module
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.consensus.state_machine.snapshotter import Snapshotter
from raftq.consensus.syncobj.engine import Engine
from raftq.protocol.errors import StorageError
from raftq.selftest.patching import Patch
from raftq.selftest.simulation.environment.disk import SimDisk
from raftq.selftest.simulation.mutations.mutation import (
    Inside,
    Mutation,
    around,
    replaces,
    returning,
)
from raftq.storage import data_dir as data_dir_module
from raftq.storage import files as files_module
from raftq.storage import journal as journal_module
from raftq.storage import received_snapshot as received_module
from raftq.storage import record as record_module
from raftq.storage import recovery as recovery_module
from raftq.storage import segment as segment_module
from raftq.storage.files import Files, read_file, renew_file
from raftq.storage.journal import JournalEntry
from raftq.storage.segment import Extent
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore
from raftq.storage.sync_job import SyncJob
from raftq.storage.vote import VoteFile


def _lying(lies: Callable[[Path], bool]) -> Callable[[], list[Patch]]:
    """Return patches that make the fsyncs of some paths do nothing."""
    return lambda: [(SimDisk, "lies_about", staticmethod(lies))]


@replaces(VoteFile, "store")
def _vote_file(self: Inside, term: int, voted_for: str | None) -> None:
    self.term, self.voted_for = term, voted_for


@around(VoteFile, "store")
def _vote_needs_space(store: Inside, self: Inside, term: int, voted_for: str | None) -> None:
    self.has_copy = False
    store(self, term, voted_for)


@around(RaftReplica, "view")
def _unstored_term(view: Inside, self: RaftReplica) -> object:
    return replace(view(self), term=self.engine.term)


@replaces(Leadership, "stop")
def _stopped_leader(self: Leadership) -> None:
    self.is_leader = False


@around(RaftLog, "_reconcile")
def _log_reconcile(reconcile: Inside, self: Inside, snapshot: SnapshotMeta) -> None:
    """Discard a log that does not start at the snapshot, as PySyncObj would."""
    if self.journal.first_index != snapshot.previous_index:
        self.journal.reset()
    reconcile(self, snapshot)


@around(SyncJob, "run")
def _sync_failure(run: Inside, self: Inside) -> None:
    try:
        run(self)
    except Exception:
        self.failure = None
        run(self)


def _snapshot_cancel() -> list[Patch]:
    def cancel(self: Inside) -> None:
        """Let the child keep running."""

    return [(Snapshotter, "cancel", cancel), *returning(SnapshotStore, "_is_newer", False)]


@replaces(Engine, "_deserialize")
def _snapshot_damage(self: Inside, _path: str) -> tuple[JournalEntry, JournalEntry, list[object]]:
    last, previous = self._snapshots.load()
    return last, previous, []


def _checksums() -> list[Patch]:
    def constant(_seed: int, _data: bytes) -> int:
        return 0

    return [(module, "crc32c", constant) for module in (record_module, journal_module)]


@replaces(recovery_module, "renew_file")
def _page_cache(files: Files, path: Path, content: bytes) -> None:
    """Sync the file as it is, which does nothing for pages that a failed sync lost."""
    if read_file(files, path) != content:
        renew_file(files, path, content)  # Its end is torn.
        return
    file = files.open_append(path)
    file.sync()


def _without(*, snapshot: bool) -> list[Patch]:
    """Return patches that keep a node from noticing missing files."""

    def check(*_arguments: object, **_options: object) -> list[str]:
        return []

    def extent(*_arguments: object) -> Extent:
        return Extent()

    def begin(_journal: object) -> None:
        """Accept a log that starts at any index."""

    patches: list[Patch] = [(data_dir_module, "check_required_files", check)]
    if snapshot:
        return [*patches, (raft_log_module, "_check_first_index", begin)]
    return [*patches, (recovery_module, "read_extent", extent)]


def _journal_reserve() -> list[Patch]:
    def spare(_files: object, _path: Path, _size: int) -> None:
        """Reserve no space for the journal."""

    return [(module, "check_journal_reserve", spare) for module in (files_module, received_module)]


@around(Snapshotter, "receive")
def _received_failure(receive: Inside, self: Inside, part: bytes, **options: bool) -> object:
    try:
        return receive(self, part, **options)
    except StorageError:
        return False


_POWER: Final = ("blackout", "power-loss", "mixed")
MUTATIONS: Final[dict[str, Mutation]] = {
    "journal-sync": Mutation(
        "the journal's entries are not synced",
        _lying(lambda path: path.suffix == ".segment"),
        _POWER,
    ),
    "journal-folder-sync": Mutation(
        "the names of segments are not synced",
        _lying(lambda path: path.name == "journal"),
        _POWER,
    ),
    "vote-sync": Mutation(
        "the vote file's bytes are not synced",
        _lying(lambda path: path.name in ("vote", "vote.new")),
        ("usurpers", *_POWER),
    ),
    "vote-folder-sync": Mutation(
        "the vote file's name is not synced",
        _lying(lambda path: path.parent == Path("/") and path.suffix == ""),
        ("usurpers", *_POWER),
    ),
    "snapshot-sync": Mutation(
        "a snapshot's bytes are not synced",
        _lying(lambda path: path.name == "current.snapshot.new"),
        ("lagging-power", *_POWER),
    ),
    "snapshot-received-sync": Mutation(
        "a received snapshot's bytes are not synced",
        _lying(lambda path: path.name == "current.snapshot.1.tmp"),
        ("received-power", "lagging-power"),
    ),
    "snapshot-folder-sync": Mutation(
        "a snapshot's name is not synced",
        _lying(lambda path: path.name == "snapshots"),
        ("lagging-power", *_POWER),
    ),
    "page-cache": Mutation(
        "data that is readable at startup is assumed to be durable",
        _page_cache,
        ("lost-pages", "bad-disks"),
    ),
    "missing-snapshot": Mutation(
        "a node starts without its snapshot",
        lambda: _without(snapshot=True),
        ("missing-files", "bad-disks"),
    ),
    "missing-journal": Mutation(
        "a node starts without its journal",
        lambda: _without(snapshot=False),
        ("missing-files", "bad-disks"),
    ),
    "journal-reserve": Mutation(
        "a snapshot takes the last bytes of the disk", _journal_reserve, ("no-room", "bad-disks")
    ),
    "received-failure": Mutation(
        "a sync of a received snapshot that fails is swallowed",
        _received_failure,
        ("received-error",),
    ),
    "vote-file": Mutation("term and vote are kept in memory only", _vote_file, ("crashes",)),
    "vote-space": Mutation(
        "a vote needs a new file", _vote_needs_space, ("full-disk",), rule="starved"
    ),
    "unstored-term": Mutation(
        "a node reports a term that it has not stored",
        _unstored_term,
        ("failed-vote",),
        rule="false-status",
    ),
    "stopped-leader": Mutation(
        "a stopped replica reports itself as the leader",
        _stopped_leader,
        ("failed-vote",),
        rule="false-status",
    ),
    "log-reconcile": Mutation(
        "a log that does not begin with the snapshot is thrown away at the start",
        _log_reconcile,
        ("lagging", "crashes", "mixed"),
    ),
    "sync-failure": Mutation(
        "a failed sync is retried and trusted", _sync_failure, ("failed-sync",)
    ),
    "snapshot-cancel": Mutation(
        "an older snapshot may be renamed over a received one",
        _snapshot_cancel,
        ("slow-snapshots",),
    ),
    "snapshot-before-cut": Mutation(
        "the log is compacted before the snapshot is durable",
        lambda: returning(Snapshotter, "_take_over", True),
        ("lagging", "crashes", "mixed"),
    ),
    "snapshot-damage": Mutation(
        "a damaged snapshot is ignored, and the node starts empty", _snapshot_damage, ("bit-rot",)
    ),
    "checksums": Mutation("damaged records are trusted", _checksums, ("bit-rot", "blackout")),
    "torn-end": Mutation(
        "damage to the newest segment is taken for a torn end",
        lambda: returning(segment_module, "was_synced", False),
        ("rot-in-majority",),
    ),
}
