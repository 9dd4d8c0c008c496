"""Nodes that store tasks in blocks exchange histories with a release that has only rows."""

import shutil
import sqlite3
from contextlib import closing

from tests.support.compatibility.released import THIRD_COMMIT, UpgradableNode, unpack
from tests.support.real_nodes.history import finish, payload
from tests.support.real_nodes.nodes import call, wait_until

from raftq.client import Client
from raftq.history import blocks
from raftq.history.database import FILE_NAME
from raftq.local_cluster import LocalCluster
from raftq.selftest.chaos.harness.node_history import is_history_complete

COUNT = 100


def count_of(node, table):
    with closing(sqlite3.connect(node.directory / "history" / FILE_NAME, timeout=60)) as db:
        return db.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


def shown(node):
    wait_until(lambda: is_history_complete(node), "a complete history", 60)
    return call(node, "GET", "/v1/search?count_max=1000&name=mail").json["tasks"]


def wait_for_new_snapshot(node, client):
    """Wait for three versions of the file, because the second may have begun before this call."""
    path, versions = node.directory / "snapshots" / "current.snapshot", set()

    def has_three():
        client.enqueue("other", b"")
        versions.add(path.stat().st_mtime_ns if path.exists() else 0)
        return len(versions) >= 3

    wait_until(has_three, "a snapshot", 60, 0.001)


def test_a_release_fills_its_gap_from_blocks_and_its_file_is_migrated(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", size=2, settings={"snapshot-entries": "20"})
    release = unpack(THIRD_COMMIT)
    cluster.nodes[:] = old, new = [UpgradableNode(cluster, number, release) for number in (1, 2)]
    with cluster, Client(cluster.addresses, timeout=60) as client:
        new.upgrade()
        client.enqueue("dead", b"")  # Its timeline is in a table that the release does not have.
        client.fail(client.lease("dead", worker="w")[0].token, "OSError", is_final=True)
        finish(client, "q", [payload("mail", x, bytes([x, 255])) for x in range(COUNT)])
        wait_until(lambda: len(shown(new)) == COUNT, "the tasks", 60)
        expected = shown(new)
        assert count_of(new, "tasks") < blocks.TASKS_MIN and count_of(new, "blocks")
        assert count_of(new, "timelines")

        wait_for_new_snapshot(old, client)  # Otherwise the node would replay the tasks.
        old.stop()
        shutil.rmtree(old.directory / "history")
        old.start()
        wait_until(lambda: b'"history_copied"' in old.log.read_bytes(), "the copy", 60)
        assert shown(old) == expected and count_of(old, "tasks") == COUNT

        old.upgrade()
        assert shown(old) == expected
        assert (count_of(old, "tasks"), count_of(old, "blocks")) == (COUNT, 0)
