"""A released cluster is upgraded node by node under load from released clients.

No call fails, every response is correct, and nodes at the same index have the same state regardless
of their version.
"""

import json
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.support.compatibility import upgrade_load
from tests.support.compatibility.released import RELEASES, Release, UpgradableNode, unpack
from tests.support.real_nodes.nodes import call, gauge, wait_until

from raftq.consensus.state_machine.offline import replay_directory
from raftq.local_cluster import LocalCluster, NodeProcess
from raftq.protocol.versions import ENTRY_VERSION
from raftq.storage.data_dir import SNAPSHOTS_NAME
from raftq.storage.files import RealFiles
from raftq.storage.snapshots import read_snapshot

NODES = 3
COMPARED = 5
"""The number of indexes at which all states are compared in each stage of the upgrade."""


def compare_states(nodes: list[UpgradableNode]) -> None:
    """Poll the nodes' indexes and hashes until they have been compared at equal indexes."""
    seen: dict[object, dict[str, object]] = {}

    def are_enough() -> bool:
        for node in nodes:
            view = node.view()
            if view is not None:
                seen.setdefault(view["applied_index"], {})[node.id] = view["state_hash"]
        return sum(len(states) == NODES for states in seen.values()) >= COMPARED

    wait_until(are_enough, "nodes that have applied the same", 120)
    assert [each for each in seen.items() if len(set(each[1].values())) > 1] == []


@pytest.fixture(scope="module", params=RELEASES)
def release(request: pytest.FixtureRequest) -> Release:
    return unpack(request.param)


@contextmanager
def loaded(directory: Path, release: Release) -> Generator[list[UpgradableNode]]:
    """Run a released cluster that snapshots often under constant load.

    At the end, check the clients' results and that all nodes write the current entry version.
    """
    settings = {"snapshot-entries": "150", "election-timeout-ms": "1500"}
    cluster = LocalCluster(directory, NODES, settings=settings)
    nodes = [UpgradableNode(cluster, number + 1, release) for number in range(NODES)]
    cluster.nodes = list[NodeProcess](nodes)
    with cluster, old_load(cluster, release):
        leader = cluster.wait_leader()
        yield sorted(nodes, key=lambda node: node is leader)
    for node in nodes:
        log = node.log.read_text()
        assert "state_hashes_differ" not in log, "the upgrade raised a false alarm"
        assert "malformed peer message" not in log, "an old node received an unknown message"
        state = replay_directory(RealFiles(), node.directory)
        assert state.machine.entry_version == ENTRY_VERSION, "the entry version was not raised"
        state.close()


@contextmanager
def old_load(cluster: LocalCluster, release: Release) -> Generator[None]:
    addresses = [node.native for node in cluster.nodes]
    with release.start(Path(upgrade_load.__file__), *addresses) as load:
        try:
            yield
            output, _ = load.communicate("", timeout=40.0)
        finally:
            load.kill()
    saw = json.loads(output)
    assert saw["failures"] == [], saw
    assert saw["done"] > 0


def upgrade(node: UpgradableNode, nodes: list[UpgradableNode]) -> None:
    """Upgrade one node as an operator would, and check that all states are still equal."""
    node.upgrade()
    wait_until(node.is_ready, f"{node.id} ready")
    compare_states(nodes)
    if 2 * sum(not each.is_old for each in nodes) > NODES:
        applied = gauge(node, "raftq_raft_applied_index")
        wait_until(
            lambda: gauge(node, "raftq_state_verified_index") >= applied,
            "the upgraded nodes to compare their state hashes",
            pause_seconds=0.1,
        )


def hand_over(node: UpgradableNode) -> None:
    """Transfer leadership to a node."""
    answer = call(node, "POST", "/v1/cluster/transfer-leader", {"to": node.id})
    assert answer.status == 200, answer.body


def miss_entries(node: UpgradableNode, leader: UpgradableNode) -> None:
    """Stop a node until the entries that it lacks are only in the leader's snapshot."""
    wait_until(lambda: (node.view() or {}).get("leader") == leader.id, "the new leader")
    applied = gauge(node, "raftq_raft_applied_index")
    assert node.stop() == 0, node.last_words()
    wait_until(lambda: snapshot_index(leader) > applied + 10, "a snapshot", 60, 0.1)
    node.start()
    wait_until(node.is_ready, f"{node.id} ready")


def snapshot_index(node: UpgradableNode) -> int:
    found = read_snapshot(RealFiles(), node.directory / SNAPSHOTS_NAME)
    if found is None:
        return 0
    found.keyed.close()
    return found.meta.last_index


def test_old_and_upgraded_nodes_lead_each_other(tmp_path: Path, release: Release) -> None:
    with loaded(tmp_path, release) as nodes:
        first, second, old_leader = nodes
        upgrade(first, nodes)
        hand_over(first)
        miss_entries(second, first)
        compare_states(nodes)
        upgrade(second, nodes)
        hand_over(old_leader)
        compare_states(nodes)
        upgrade(old_leader, nodes)
