"""An operator restores only one node of three, and starts it last."""

import time

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import wait_until
from tests.support.real_nodes.old_and_new import back_up, members_option

from raftq.local_cluster import LocalCluster

pytestmark = pytest.mark.failover
NODE = """
from raftq.node import main, process
process._FOUNDING_SECONDS *= 100  # The wait for absent members must outlast the test.
main.main()
"""


def test_empty_nodes_do_not_found_a_cluster_while_a_restored_node_starts_late(tmp_path, request):
    def run(*words):
        ended = raftq_inside(*words, RAFTQ_ADDRESSES=cluster.addresses)
        return ended.code, ended.out + ended.err

    def wait_for_diagnosis(text):
        wait_until(lambda: text in run("doctor")[1], text, 60, 0.1)

    with LocalCluster(tmp_path / "old", 1) as old:
        back_up(tmp_path / "saved", old)
    cluster = LocalCluster(tmp_path / "new", program=("-c", NODE))
    request.addfinalizer(cluster.kill_all)
    restored, *empty = cluster.nodes
    options = (*members_option(cluster), f"--node=n1={restored.directory}")
    assert run("restore", str(tmp_path / "saved"), *options)[0] == 0
    for node in empty:
        node.start()
    wait_for_diagnosis("in case n1 already has a cluster")
    time.sleep(2)  # This is long enough for two elections.
    restored.start()
    wait_for_diagnosis("n2, n3 started empty")
    assert run("doctor")[0] == 4
    code, output = run("cluster", "status", "-a", restored.native)
    assert code == 4 and "raftq restore" in output
