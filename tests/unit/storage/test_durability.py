"""Everything that promises durability syncs its real files and directories, in the right order."""

import asyncio
import io
import os
import shutil
import sqlite3
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest
from tests.support.durability import durably
from tests.support.real_nodes.clusters import raftq_inside, wait_until

from raftq.app.codecs.offloading import DirectoryStore
from raftq.cli.hosts import directory as host_directory
from raftq.common.directories import sync_directory
from raftq.consensus.background.forked_child import ForkedChild
from raftq.history import backup_file, database
from raftq.history.messages import AddNote
from raftq.history.process import HistoryServer
from raftq.history.scrub import Scrubber
from raftq.history.store import Store
from raftq.local_cluster import LocalCluster
from raftq.node import recover, restore
from raftq.node.config import read_config
from raftq.node.data_directory import open_data_dir
from raftq.protocol.limits import HOUR_MS, MIB
from raftq.server.history.local import History
from raftq.storage.data_dir import DataDir
from raftq.storage.divergence_marker import DivergenceMarker
from raftq.storage.files import NoSpace, RealFiles, renew_file
from raftq.storage.journal import Journal
from raftq.storage.preserved_copy import preserve
from raftq.storage.segment import segment_name
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore
from raftq.storage.vote import VoteFile

FILES = RealFiles()
FIXTURES = Path(__file__).parents[2] / "fixtures"
META = SnapshotMeta(2, 1, 1, 1, b"", b"", "beef", ["n1"], "c1")
NODE = ("--node-id=n1", "--cluster=n1=127.0.0.1:7621")
SQLITE_FILES = "history.sqlite*"
"""SQLite syncs these in C, so a separate test checks its settings."""


def sync(journal):
    job = journal.begin_sync()
    job.run()
    return job


def journal_creation(root):
    with durably(root):
        Journal.open(FILES, root).close()


def journal_change(change, root):
    with closing(Journal.open(FILES, root, segment_bytes=500, padding_bytes=2**16)) as journal:
        for index in (1, 2):
            journal.append(index, 1, b"entry")
        journal.finish_sync(sync(journal))
        with durably(root):
            change(journal)
            sync(journal)


def segment_removal(root):
    with closing(Journal.open(FILES, root, segment_bytes=1)) as journal:
        journal.append(1, 1, b"entry")
        journal.finish_sync(sync(journal))
        with durably(root, segment_name(1)):  # If it comes back, the extent excludes it.
            journal.drop_through(1)
            sync(journal)
    assert not (root / segment_name(1)).exists()


def journal_recovery(root):
    with closing(Journal.open(FILES, root)) as journal:
        journal.append(1, 1, b"entry")
        journal.begin_sync()
    with (root / segment_name(1)).open("ab") as segment:
        segment.write(b"torn")
    journal_creation(root)


def vote(root):
    for term in (1, 2):  # The first start creates the files, and the second renews them.
        with durably(root, temporary=()):
            file = VoteFile.open(FILES, root / "vote")
        with durably(root, temporary=()):
            file.store(term, "n2")


def renewal_on_a_full_disk(root):
    with durably(root), patch.object(RealFiles, "open_append", side_effect=NoSpace()):
        (root / "vote").write_bytes(b"only in the page cache")
        renew_file(FILES, root / "vote", b"only in the page cache")


def forked_snapshot(root):
    store, child = SnapshotStore(FILES, root), ForkedChild()
    with durably(root):
        child.start(lambda: store.write(META, [b"chunk"]))
        wait_until(lambda: child.poll() is not None)
    assert store.read_meta() == META


def own_and_received_snapshot(root):
    store = SnapshotStore(FILES, root)
    with durably(root):
        store.write(META, [b"chunk"])
    with durably(root):
        store.received.begin()
        store.received.add(store.current.read_bytes())
        assert store.adopt()


def snapshot_of_a_killed_node(root):
    with durably(root):
        store = SnapshotStore(FILES, root)
        with patch.object(RealFiles, "sync_directory"):
            store.write(META, [b"chunk"])
        SnapshotStore(FILES, root)


def first_start(root):
    (root / "volume").mkdir()
    flags = [*NODE, f"--data-dir={root}/new/n1", f"--started-file={root}/volume/started"]
    with durably(root):
        open_data_dir(read_config(flags, {})).close()


def identity_change(change, root):
    with closing(DataDir.open(root, node_id="n1", members=["n1"])) as directory, durably(root):
        change(directory)


def divergence_marker(root):
    marker = DivergenceMarker(FILES, root)
    with durably(root):
        marker.write("outvoted")
    with durably(root):
        marker.remove()


def preserved_copy(root):
    directory = shutil.copytree(FIXTURES / "format_3/n1", root / "n1")
    with durably(root):
        preserve(directory, 0)


def recovered_backup(root):
    directory = shutil.copytree(FIXTURES / "format_3/n1", root / "n1")
    with durably(root), patch("sys.stdin", io.StringIO("n1\n")):
        assert recover.main([str(directory), str(root / "backup")]) == 0


def history_directory(root):
    with durably(root, SQLITE_FILES):
        database.open_for_writing(root / "history").close()


def erasure_from_the_history(root):
    with closing(database.open_for_writing(root)) as db:
        db.execute("INSERT INTO erasures VALUES (?, 1, 1)", (bytes(16),))
        with durably(root, "*-wal", "*-shm"):
            assert Scrubber(db, root).step()


def offloaded_value(root):
    """Nothing refers to a value until `put` returns, so its directories may be synced last."""
    with durably(root, is_ordered=False):
        DirectoryStore(f"{root}/new/store").put("task/value", b"content")
    with durably(root, is_ordered=False):
        (root / "new/store/other").mkdir()  # A concurrent writer has not synced this yet.
        DirectoryStore(f"{root}/new/store").put("other/value", b"content")


def certificates(root):
    with durably(root):
        assert raftq_inside("certs", "new", "--node=n1", f"--out={root}/new/certs").code == 0


def host_settings_and_tokens(root):
    with durably(root):
        host_directory.create(root / "etc/raftq", "localhost", os.getuid())
    with durably(root):
        host_directory.write_files(root / "etc/raftq", {"node/tokens": b"replaced"})


WRITES = {
    "journal creation": journal_creation,
    "append": partial(journal_change, lambda journal: journal.append(3, 1, b"entry")),
    "next segment": partial(journal_change, lambda journal: journal.append(3, 1, b"x" * 500)),
    "truncation": partial(journal_change, lambda journal: journal.truncate_after(1)),
    "journal reset": partial(journal_change, Journal.reset),
    "segment removal": segment_removal,
    "journal recovery": journal_recovery,
    "vote": vote,
    "renewal on a full disk": renewal_on_a_full_disk,
    "forked snapshot": forked_snapshot,
    "own and received snapshot": own_and_received_snapshot,
    "snapshot of a killed node": snapshot_of_a_killed_node,
    "first start": first_start,
    "cluster id": partial(identity_change, lambda directory: directory.record_cluster_id("c")),
    "directory id": partial(identity_change, lambda directory: directory.record_directory_id("d")),
    "start of probation": partial(identity_change, DataDir.begin_probation),
    "end of probation": partial(identity_change, lambda directory: directory.end_probation(5)),
    "divergence marker": divergence_marker,
    "preserved copy": preserved_copy,
    "recovered backup": recovered_backup,
    "history directory": history_directory,
    "erasure from the history": erasure_from_the_history,
    "offloaded value": offloaded_value,
    "certificates": certificates,
    "host settings and tokens": host_settings_and_tokens,
}


@pytest.mark.parametrize("name", WRITES)
def test_write_is_durable(tmp_path, name):
    WRITES[name](tmp_path)


@pytest.fixture(scope="module")
def take_backup(tmp_path_factory):
    def take(path, *options):
        ended = raftq_inside("backup", "take", str(path), "--address", cluster.addresses, *options)
        assert ended.code == 0, ended.err

    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        yield take


@pytest.mark.parametrize(
    ("path", "runs"),
    [
        ("file", ["", "--overwrite --history", "--overwrite"]),
        ("new/directory", ["--keep=1 --history", "--keep=1"]),
    ],
)
def test_backup_and_its_replacement_are_durable(tmp_path, take_backup, path, runs):
    for options in runs:
        with durably(tmp_path, "unfinished-tasks"):  # Only `backup list` reads this, if it exists.
            take_backup(tmp_path / path, *options.split())


def test_restored_directory_is_durable_before_it_gets_its_identity(tmp_path, take_backup):
    take_backup(tmp_path / "backup", "--history")
    with durably(tmp_path, SQLITE_FILES):
        assert restore.main([f"{tmp_path}/backup", *NODE, f"--data-dir={tmp_path}/new/n1"]) == 0


def sync_before_a_snapshot(root):
    store = Store(root, HOUR_MS, MIB)
    server = HistoryServer(Mock(), root, store)

    async def run():
        history, synced = History(Mock(), None), asyncio.Event()
        history.ask = AsyncMock(side_effect=lambda request, *_: server._execute(request))
        history.sync(synced.set)
        await synced.wait()

    with closing(store.db):
        store.add_note(AddNote("topic", b"", 1))
        asyncio.run(run())


def restored_history(root):
    header = backup_file.Header("958b4c065e114e6238f4c39a8c3e41b7", 21)
    backup_file.restore(FIXTURES / "backup_history_1", header, root, 2**40, 9_000)


@pytest.mark.parametrize("write", [sync_before_a_snapshot, restored_history])
def test_last_commit_of_a_synced_history_is_fully_synchronous(tmp_path, monkeypatch, write):
    """FULL syncs the WAL at each commit. Below NORMAL, a power loss can corrupt the database."""
    normal, full = 1, 2
    wal, levels, commit_levels = tmp_path / f"{database.FILE_NAME}-wal", set(), []

    class ObservedConnection(sqlite3.Connection):
        def execute(self, *arguments):
            size_bytes = wal.stat().st_size if wal.exists() else 0
            cursor = super().execute(*arguments)
            (level,) = super().execute("PRAGMA synchronous").fetchone()
            levels.add(level)
            if wal.exists() and wal.stat().st_size > size_bytes:
                commit_levels.append(level)
            return cursor

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=ObservedConnection))
    write(tmp_path)
    assert commit_levels[-1] == full and min(levels) == normal


@pytest.mark.parametrize(
    ("order", "problem"),
    [
        ("flush fsync rename sync_directory", None),
        ("fsync flush rename sync_directory", "the content"),
        ("fsync rename sync_directory flush", "the content"),
        ("flush rename fsync sync_directory", "the content"),
        ("flush fsync sync_directory rename", "the name"),
        ("flush fsync rename remove_old sync_directory", "the name"),
        ("flush fsync rename sync_directory remove_old", "the name"),
        ("", "nothing was written"),
    ],
)
def test_only_the_right_order_is_accepted(tmp_path, order, problem):
    (tmp_path / "old").touch()
    outcome = pytest.raises(AssertionError, match=problem) if problem else nullcontext()
    with outcome, durably(tmp_path), (tmp_path / "file.new").open("wb") as file:
        file.write(b"content")
        steps = {
            "flush": file.flush,
            "fsync": lambda: os.fsync(file),
            "rename": lambda: os.replace(file.name, tmp_path / "file"),
            "sync_directory": lambda: sync_directory(tmp_path),
            "remove_old": (tmp_path / "old").unlink,
        }
        for step in order.split():
            steps[step]()
