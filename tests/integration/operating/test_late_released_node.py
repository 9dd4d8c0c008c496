"""A node of an earlier release is configured as a member of a new cluster."""

from pathlib import Path

import pytest
from tests.support.compatibility.released import COMMIT, SECOND_COMMIT, UpgradableNode, unpack
from tests.support.real_nodes.nodes import wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster, NodeProcess


@pytest.mark.parametrize("commit", [COMMIT, SECOND_COMMIT])
def test_it_stops_if_it_starts_late_and_joins_once_it_is_upgraded(
    tmp_path: Path, commit: str
) -> None:
    cluster = LocalCluster(tmp_path / "cluster")
    late = cluster.nodes[2] = UpgradableNode(cluster, 3, unpack(commit))
    try:
        for node in cluster.nodes[:2]:
            node.start()
        with Client([node.native for node in cluster.nodes[:2]], timeout=60) as client:
            client.bind("mail", "news.#")
            late.start()
            wait_until(lambda: not late.is_running, "the exit of the old node")
            assert "newer version of raftq" in late.last_words()
            assert len(client.publish("news.today", b"")) == 1
        upgraded = cluster.nodes[2] = NodeProcess(cluster, 3)
        upgraded.start()
        cluster.wait_ready()
    finally:
        cluster.stop()
