"""A node with 512 MiB stays up while its clients try to make it hold 800 MiB."""

import sys

import pytest
from tests.support.benchmarks import slow_clients

from raftq.client import Client
from raftq.local_cluster import LocalCluster

pytestmark = [
    pytest.mark.fresh_processes,
    pytest.mark.slow,
    pytest.mark.only_if(sys.platform == "linux", reason="reads /proc"),
]

CAPPED_NODE = """
import resource, runpy
resource.setrlimit(resource.RLIMIT_DATA, (512 << 20, 512 << 20))
runpy.run_module("raftq.node.main", run_name="__main__")
"""


@pytest.mark.parametrize("case", ["native-requests", "native-replies", "native-leases"])
def test_a_capped_node_finishes_its_work_next_to_slow_clients(case, tmp_path):
    with (
        LocalCluster(tmp_path, size=1, program=["-c", CAPPED_NODE]) as cluster,
        Client(cluster.addresses, timeout=120) as client,
    ):
        task, lease = slow_clients.prepare(client)
        grown_mib, _ = slow_clients.measure(cluster, client, case, task, lease, seconds=1)
        client.ack(lease.token)
        assert grown_mib < 250
        assert "MemoryError" not in cluster.nodes[0].log.read_text()
