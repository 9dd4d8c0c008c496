"""A follower that installs a snapshot frees its old state, or restarts if both do not fit."""

import signal

import pytest
from tests.support.faults import diverging_node
from tests.support.real_nodes.nodes import follower_of, gauge, state_hash, wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster

COUNTING_NODE = """
import gc, signal, sys
from raftq.core.state.table import Table
from raftq.node.main import main

def count_states(*_):
    states = sum(type(x) is Table and bool(x.queues) for x in gc.get_objects())
    print("states:", states, file=sys.stderr)

signal.signal(signal.SIGALRM, count_states)
main()
"""


@pytest.fixture
def cluster(tmp_path, program):
    with LocalCluster(tmp_path, settings={"snapshot-entries": "50"}, program=program) as cluster:
        yield cluster


def stop_a_follower_until_it_needs_a_snapshot(cluster):
    """Return the stopped follower, which has a snapshot of its own."""
    with Client(cluster.addresses, timeout=60) as client:

        def compact(nodes):
            index = cluster.wait_leader().view()["applied_index"] + 10

            def has_compacted():
                client.delete_values(["absent"])
                return all(
                    x.view()["applied_index"] - gauge(x, "raftq_raft_log_entries") > index
                    for x in nodes
                )

            wait_until(has_compacted, "a compaction", 120)

        for _ in range(4):  # A smaller snapshot is loaded without a pause.
            client.enqueue_many("q", [b""] * 10_000)
        compact(cluster.nodes)
        follower = follower_of(cluster)
        follower.kill()
        compact(set(cluster.nodes) - {follower})
    return follower


@pytest.mark.parametrize("program", [["-c", COUNTING_NODE]], ids=[""])
def test_the_old_state_is_freed(cluster):
    follower = stop_a_follower_until_it_needs_a_snapshot(cluster)
    follower.start()
    state_hash(cluster)

    def has_one_state():
        follower.process.send_signal(signal.SIGALRM)
        return "states: 1" in follower.log.read_text()

    wait_until(has_one_state, "the old state to be freed", 60, 0.5)
    assert "node_restarting" not in follower.log.read_text()


@pytest.mark.parametrize("program", [[diverging_node.__file__]], ids=[""])
def test_a_node_that_is_short_of_memory_restarts_once_and_catches_up(cluster):
    follower = stop_a_follower_until_it_needs_a_snapshot(cluster)
    follower.directory.with_suffix(".short").touch()
    follower.start()
    wait_until(lambda: follower.log.read_text().count("node_started") == 3, "a restart", 60)
    state_hash(cluster)
    assert follower.stop() == 0
    log = follower.log.read_text()
    assert log.count("node_restarting") == 1
    assert "Traceback" not in log
