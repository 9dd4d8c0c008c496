"""The addresses that the user gave define the cluster, and advertised ones must match it."""

import asyncio
import re
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.support.fakes.fake_node import FakeCluster, run

from raftq.client import AsyncClient, NoLeader
from raftq.protocol.errors import Forbidden, NotLeader, UnsupportedVersion
from raftq.protocol.replies import HelloReply


@asynccontextmanager
async def through_follower():
    """Yield a cluster, and a client that knows the leader n1 only by its advertised address."""
    async with FakeCluster(2) as cluster, AsyncClient(cluster["n2"].address) as client:
        yield cluster, client


async def reaches_leader(cluster, client):
    cluster["n1"].received.clear()
    for _ in range(5):
        await client.enqueue("q", b"")
        await asyncio.sleep(0.2)
    return bool(cluster["n1"].received)


@pytest.mark.parametrize(
    "hello",
    [
        HelloReply(1, "n1", "other", "n1", []),
        HelloReply(1, "n1", "", None, []),
        Forbidden("unknown token"),
        UnsupportedVersion("too new"),
    ],
)
def test_unconfirmed_node_gets_no_call_even_if_it_is_the_only_one_left(hello):
    async def main():
        async with through_follower() as (cluster, client):
            cluster["n1"].hello = hello
            assert not await reaches_leader(cluster, client)
            await cluster["n2"].stop()
            with pytest.raises(NoLeader):
                await client.queues(timeout=1)
            assert cluster["n1"].hellos and not cluster["n1"].received

    run(main)


def test_client_of_a_starting_cluster_follows_the_leader_once_there_is_an_id():
    async def main():
        async with through_follower() as (cluster, client):
            cluster.cluster_id = ""
            assert not await reaches_leader(cluster, client)
            cluster.cluster_id = "founded"
            assert await reaches_leader(cluster, client)

    run(main)


def test_client_follows_the_leaders_of_a_recreated_cluster_despite_their_lower_terms():
    async def main():
        async with through_follower() as (cluster, client):
            await client.queues()
            cluster["n2"].push("leader", ["n1", 9])
            assert await reaches_leader(cluster, client)
            cluster.cluster_id = "recreated"
            for node in cluster.nodes:
                node.break_connections()
            assert await reaches_leader(cluster, client)
            cluster["n2"].push("leader", ["n2", 2])
            await client.queues()
            await asyncio.sleep(0.2)
            assert not await reaches_leader(cluster, client)

    run(main)


def test_open_connection_is_dropped_when_the_given_address_leads_to_a_new_cluster():
    async def main():
        async with through_follower() as (cluster, client):
            assert await reaches_leader(cluster, client)
            cluster["n1"].hello = cluster.greeting("n1")
            cluster.cluster_id = "recreated"
            cluster["n2"].break_connections()
            cluster["n1"].script.extend([NotLeader("ask another node")] * 50)
            await client.queues()
            cluster["n2"].push("leader", ["n1", 2])
            assert not await reaches_leader(cluster, client)

    run(main)


def test_only_one_module_opens_sockets_so_that_all_connections_use_the_same_settings():
    source = Path(__file__).parents[3] / "client/raftq"
    connects = re.compile(r"create_connection\(|wrap_socket\(|asyncio\.open_connection\((?!sock=)")
    files = {path for path in source.rglob("*.py") if connects.search(path.read_text())}
    assert files == {source / "client/transport/dialling.py"}
