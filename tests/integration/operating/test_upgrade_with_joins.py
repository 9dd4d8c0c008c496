"""Nodes agree for more than eleven minutes after an upgrade under joins of finished jobs.

The snapshots of the fourth release omit a date of such jobs. These tests fast-forward lease time.
With `RAFTQ_TEST_REAL_TIME=1`, they run unmodified nodes instead, for a quarter of an hour each.
"""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from tests.support.compatibility import fast_forward_node
from tests.support.compatibility.released import FOURTH_COMMIT, UpgradableNode, unpack
from tests.support.real_nodes.nodes import state_hash, wait_until

from raftq import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol import limits
from raftq.protocol.commands import SuspendItem

IS_REAL_TIME = bool(os.environ.get("RAFTQ_TEST_REAL_TIME"))
HOLD_SECONDS = limits.RECALL_MS / 1_000 if IS_REAL_TIME else fast_forward_node.HOLD_SECONDS
pytestmark = pytest.mark.timeout(1_500 if IS_REAL_TIME else 300)


class Node(UpgradableNode):
    def command(self):
        command = super().command()
        if not IS_REAL_TIME:
            command.insert(command.index("-m"), fast_forward_node.__file__)
        return command


@pytest.fixture(scope="module")
def release():
    return unpack(FOURTH_COMMIT)


@contextmanager
def old_cluster(directory, release, settings):
    cluster = LocalCluster(directory, 3, settings=settings)
    cluster.nodes = [Node(cluster, number, release) for number in (1, 2, 3)]
    with cluster, Client([node.native for node in cluster.nodes], timeout=60) as client:
        leader = cluster.wait_leader()
        yield client, sorted(cluster.nodes, key=lambda node: node is leader)
        assert all(node.is_running for node in cluster.nodes)
        state_hash(cluster)
    for node in cluster.nodes:
        assert "state_hashes_differ" not in node.log.read_text()


def pass_lease_time(client, seconds):
    """Wait until a lease has expired. Lease time is slower than real time on a busy machine."""
    task = client.enqueue("clock", b"")
    client.lease("clock", worker="clock", lease=seconds)
    wait_until(lambda: client.task(task.id).crashes, "an expired lease", seconds + 60, 0.1)
    client.cancel(task.id)


@contextmanager
def joining(client):
    """Join finished jobs all the time, and enter once the first holds have outlasted their jobs."""
    stopping = threading.Event()

    def take():
        return client.lease("jobs", worker="w", lease=600)[0].token

    def join_jobs():
        while not stopping.wait(0.1):
            job = client.enqueue("jobs", b"job", result_ttl=1)
            client.ack(take())
            parent = client.enqueue("jobs", b"parent")
            client.suspend_many([SuspendItem(take(), "join", tasks=[job.id])])
            client.cancel(parent.id)

    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(join_jobs)
        try:
            pass_lease_time(client, 1.5 * HOLD_SECONDS)
            yield
        finally:
            stopping.set()
        load.result()


def upgrade(node):
    node.upgrade()
    wait_until(node.is_ready, f"{node.id} ready")


def outlast_tombstones(client):
    pass_lease_time(client, HOLD_SECONDS)
    for _ in range(limits.TOMBSTONE_MS // 1_000 + 10):
        client.enqueue(fast_forward_node.QUEUE, b"")
        time.sleep(1 if IS_REAL_TIME else 0)


def test_nodes_agree_after_an_upgrade_under_joins(tmp_path, release):
    with old_cluster(tmp_path, release, {"snapshot-entries": "50"}) as (client, nodes):
        with joining(client):
            for node in nodes:
                upgrade(node)
                pass_lease_time(client, HOLD_SECONDS / 4)
        outlast_tombstones(client)


def test_mixed_versions_agree_for_long_after_the_preparation_in_the_manual(tmp_path, release):
    with old_cluster(tmp_path, release, {}) as (client, nodes):
        with joining(client):
            pass
        pass_lease_time(client, HOLD_SECONDS)
        for _ in range(limits.SNAPSHOT_AT_STOP_ENTRIES):
            client.set_value("upgrade", b"", ttl="1m")
        upgrade(nodes[0])
        with joining(client):
            pass
        outlast_tombstones(client)
