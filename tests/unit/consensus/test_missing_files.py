"""A node starts only on a complete data directory."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TypeAlias

import msgspec
import pytest

from raftq.consensus.raft.raft_log import RaftLog
from raftq.protocol.errors import StorageError
from raftq.storage.data_dir import DataDir, read_identity, store_identity
from raftq.storage.files import RealFiles
from raftq.storage.journal import Journal
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore
from raftq.storage.vote import VoteFile

FILES = RealFiles()
Lose: TypeAlias = Callable[[Path], str]
"""Removes some files, and returns what the error must name."""


def _start(path: Path) -> RaftLog:
    """Open all files, as a node does before it contacts any peer."""
    data_dir = DataDir.open(path, node_id="n1", members=["n1", "n2", "n3"])
    try:
        journal = Journal.open(FILES, data_dir.journal_directory, segment_bytes=1)
        vote = VoteFile.open(FILES, data_dir.vote_path)
        snapshot = SnapshotStore(FILES, data_dir.snapshot_directory).read_meta()
        return RaftLog(journal, vote, snapshot, sync_each=False)
    finally:
        data_dir.close()


def _append(log: RaftLog, *indexes: int) -> None:
    """Append entries, each of which fills a segment."""
    for index in indexes:
        log.add(b"x", index, 2)
        while (job := log.journal.begin_sync()) is not None:
            job.run()
            log.journal.finish_sync(job)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The directory of a node with a snapshot at entry 4 and a log that starts at entry 3."""
    path = tmp_path / "n1"
    log = _start(path)
    log.store_vote(2, "n2")
    _append(log, 1, 2, 3, 4, 5, 6, 7)
    meta = SnapshotMeta(4, 2, 3, 2, b"x", b"x", "hash", ["n1"], "c")
    SnapshotStore(FILES, path / "snapshots").write(meta, [b"chunk"])
    log.compact_before(log.first_index + 2)
    _append(log, 8, 9)
    data_dir = DataDir.open(path, node_id="n1", members=["n1", "n2", "n3"])
    data_dir.record_cluster_id("c")
    data_dir.close()
    return path


def _segments(path: Path) -> list[Path]:
    return sorted((path / "journal").glob("*.segment"))


def _one(name: str) -> Lose:
    def lose(path: Path) -> str:
        (path / name).unlink()
        return name

    return lose


def _some(first: int, last: int | None) -> Lose:
    def lose(path: Path) -> str:
        gone = _segments(path)[first:last]
        for segment in gone:
            segment.unlink()
        return gone[0].name

    return lose


def _oldest(path: Path) -> str:
    _some(0, 4)(path)  # Those before entry 5 are in the snapshot.
    return "a segment of the journal is missing"


def _directory(name: str) -> Lose:
    def lose(path: Path) -> str:
        shutil.rmtree(path / name)
        return name

    return lose


def _emptied(name: str) -> Lose:
    def lose(path: Path) -> str:
        for file in (path / name).iterdir():
            file.unlink()
        return name

    return lose


PROVABLE: dict[str, Lose] = {
    "identity": _one("identity"),
    "vote": _one("vote"),
    "snapshot": _one("snapshots/current.snapshot"),
    "a segment in the middle": _some(3, 4),
    "the oldest segments": _oldest,
    "all of the journal": _emptied("journal"),
    "the journal's directory": _directory("journal"),
    "the snapshots' directory": _directory("snapshots"),
}
"""The losses that are detected in a directory of any version."""

LOSSES: dict[str, Lose] = PROVABLE | {
    "extent": _one("journal/extent"),
    "the newest segment": _some(-1, None),
    "the newest segments": _some(-3, None),
    "all segments": _some(0, None),
}


def _forget_what_there_must_be(path: Path) -> None:
    """Make the directory look like one from a version that recorded no required files."""
    identity = read_identity(path / "identity", (path / "identity").read_bytes())
    store_identity(FILES, path, msgspec.structs.replace(identity, must_have=[]))
    (path / "journal" / "extent").unlink()


def _check_refusal(path: Path, lose: Lose) -> None:
    name = lose(path)
    with pytest.raises(StorageError) as rejected:
        _start(path)
    text = rejected.value.message
    assert name in text
    assert f"`mv {path} {path}.old`" in text
    assert "docs/operating/members.md" in text


@pytest.mark.parametrize("what", LOSSES)
def test_incomplete_directory_is_rejected_naming_what_is_missing(path: Path, what: str) -> None:
    _check_refusal(path, LOSSES[what])


@pytest.mark.parametrize("what", PROVABLE)
def test_incomplete_directory_of_the_previous_version_is_rejected(path: Path, what: str) -> None:
    _forget_what_there_must_be(path)
    _check_refusal(path, PROVABLE[what])


def test_complete_directory_of_the_previous_version_opens_and_is_protected_from_then_on(
    path: Path,
) -> None:
    _forget_what_there_must_be(path)
    log = _start(path)
    assert (log.first_index, log.last_index, log.stored_term) == (3, 9, 2)
    _check_refusal(path, LOSSES["the newest segments"])


def test_directory_opens_again_after_the_previous_version_used_it(path: Path) -> None:
    """That version compacted the log and wrote segments without updating the required files."""
    extent = (path / "journal" / "extent").read_bytes()
    log = _start(path)
    _append(log, 10, 11, 12)
    meta = SnapshotMeta(9, 2, 8, 2, b"x", b"x", "hash", ["n1"], "c")
    SnapshotStore(FILES, path / "snapshots").write(meta, [b"chunk"])
    log.compact_before(log.first_index + 5)
    _append(log, 13)
    (path / "journal" / "extent").write_bytes(extent)
    log = _start(path)
    assert (log.first_index, log.last_index) == (8, 13)


def test_restored_directory_without_its_snapshot_is_rejected(path: Path) -> None:
    _forget_what_there_must_be(path)
    _emptied("journal")(path)
    (path / "vote").unlink()
    VoteFile.open(FILES, path / "vote").store(1, None)
    snapshot = (path / "snapshots" / "current.snapshot").read_bytes()
    (path / "snapshots" / "current.snapshot").unlink()
    with pytest.raises(StorageError, match=r"snapshots/current\.snapshot is missing"):
        _start(path)
    (path / "snapshots" / "current.snapshot").write_bytes(snapshot)
    assert _start(path).last_index == 4
