"""A node restarts with its current settings when its restart file changes."""

import pytest
from tests.support.real_nodes.nodes import wait_until

from raftq import Client
from raftq.local_cluster import LocalCluster


def count(node, event):
    return node.log.read_text().count(f'"event": "{event}"')


@pytest.fixture
def config(tmp_path):
    (tmp_path / "node.toml").write_text("")
    (tmp_path / "n1.toml").symlink_to("node.toml")
    (tmp_path / "node.toml.restart").touch()  # It remains from an earlier request.
    return tmp_path / "n1.toml"


@pytest.fixture
def cluster(tmp_path, config):
    with LocalCluster(tmp_path / "data", 1, settings={"config": str(config)}) as cluster:
        yield cluster


def test_only_a_request_with_valid_settings_restarts_the_node(cluster, config, tmp_path):
    (node,) = cluster.nodes
    with Client(node.native, timeout=60) as client:
        task = client.enqueue("orders", b"x")

        config.write_text("history_days = 'many'")
        (tmp_path / "node.toml.restart").touch()
        wait_until(lambda: count(node, "restart_refused"), "the rejection", 60)
        assert count(node, "node_restarting") == 0

        config.write_text(f"started_file = '{tmp_path}/started'")
        (tmp_path / "node.toml.restart").touch()
        wait_until(lambda: count(node, "node_started") == 2, "the restart", 60)
        assert (tmp_path / "started").exists() and count(node, "node_drained") == 1
        assert client.task(task.uuid).state == "ready"
    assert node.stop() == 0 and count(node, "node_restarting") == 1


def test_a_stop_during_the_restart_is_not_lost(cluster, tmp_path):
    (node,) = cluster.nodes
    (tmp_path / "node.toml.restart").touch()
    wait_until(lambda: count(node, "node_restarting"), "the restart", 60, 0.005)
    assert node.stop() in (0, -15)  # Status -15 means that it had already drained.
