"""A group without a majority is down for every client, whichever of its nodes survive."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.installations import clusters

from raftq import Client, UnavailableError

pytestmark = pytest.mark.failover

LONG, DEADLINE = 600, 60


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """Yield a home group of five nodes, so that two survivors are no majority."""
    directory = tmp_path_factory.mktemp("lost-majority")
    with clusters(directory, 1, size=5) as (home,), clusters(directory / "extra", 1) as (extra,):
        with Client(home.addresses) as client:
            client.add_group(extra.addresses)
        yield home


def reported_leaders(nodes):
    return {(node.view() or {}).get("leader", "no answer") for node in nodes}


@pytest.mark.parametrize("leader_survives", [True, False], ids=["leader-survives", "leader-hangs"])
def test_reads_fail_early_and_no_survivor_reports_a_leader(home, leader_survives):
    home.wait_ready(DEADLINE)
    leader = home.wait_leader()
    followers = [node for node in home.nodes if node is not leader]
    survivors = [leader, followers[0]] if leader_survives else followers[:2]
    with ThreadPoolExecutor(len(home.nodes)) as pool, ExitStack() as stack:
        clients = [stack.enter_context(Client(node.native, timeout=LONG)) for node in home.nodes]
        for client in clients:
            client.schedules()
        for node in home.nodes:
            if node not in survivors:
                node.send(signal.SIGSTOP)
                stack.callback(node.send, signal.SIGCONT)
        for read in [pool.submit(client.schedules) for client in clients]:
            with pytest.raises(UnavailableError, match="home group"):
                read.result(DEADLINE)
        wait_until(lambda: reported_leaders(survivors) == {None})
    wait_until(lambda: reported_leaders(home.nodes) in [{node.id} for node in home.nodes])
