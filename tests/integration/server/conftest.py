"""A cluster of three real nodes that the tests of one file share."""

from collections.abc import Iterator

import pytest
from tests.support.real_nodes.nodes import follower_of

from raftq.local_cluster import LocalCluster, NodeProcess


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three nodes, which tests must not kill."""
    with LocalCluster(tmp_path_factory.mktemp("server")) as cluster:
        yield cluster


@pytest.fixture(params=["leader", "follower"])
def node(request: pytest.FixtureRequest, cluster: LocalCluster) -> NodeProcess:
    """The leader, and then a follower: every node serves every call."""
    return cluster.wait_leader() if request.param == "leader" else follower_of(cluster)


@pytest.fixture
def leader(cluster: LocalCluster) -> NodeProcess:
    return cluster.wait_leader()
