"""A running client follows its URL file to new addresses, but never to another cluster."""

import asyncio
import os
import time
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from tests.support.asyncs import asynchronous, until
from tests.support.fakes.fake_node import FakeCluster
from tests.support.real_nodes.secured import replace

from raftq.client import AsyncClient, NoLeader
from raftq.client.consuming import cluster_url
from raftq.client.consuming.keeper.handle import LeaseKeeper
from raftq.client.transport.urls import parse_url
from raftq.protocol.commands import Ack


@pytest.fixture(autouse=True)
def _tolerate_a_busy_machine(monkeypatch):
    monkeypatch.setattr("raftq.client.transport.credential_files.READ_SECONDS_MAX", 30.0)


class Site:
    """A URL file, its client, and nodes that each advertise only themselves."""

    def __init__(self, directory, stack):
        self.file = directory / "cluster.url"
        self._stack = stack

    async def start_node(self, cluster_id="c"):
        cluster = await self._stack.enter_async_context(FakeCluster(1))
        cluster.cluster_id = cluster_id
        return cluster["n1"]

    def write(self, *nodes, token="first", query=""):
        replace(self.file, f"raftq://:{token}@{','.join(node.address for node in nodes)}?{query}")

    async def connect(self, addresses=None, **options):
        client = AsyncClient(addresses or str(self.file), timeout=30, **options)
        self.client = await self._stack.enter_async_context(client)
        await client.cluster()

    async def assert_served_by(self, node, token="first"):
        node.received.clear()
        await self.client.cluster()
        assert node.calls and node.tokens[-1] == [token]


@asynccontextmanager
async def site_in(directory):
    async with AsyncExitStack() as stack:
        yield Site(directory, stack)


@asynchronous
async def test_a_client_follows_its_only_node_and_then_a_new_token(tmp_path):
    async with site_in(tmp_path) as site:
        old, new = await site.start_node(), await site.start_node()
        site.write(old)
        await site.connect()
        site.write(new)
        await old.stop()
        await site.assert_served_by(new)
        assert list(site.client._cluster_route.endpoints.identity.given) == [(new.host, new.port)]
        site.write(new, token="second")
        await new.stop()
        await new.start(new._cluster)
        await site.assert_served_by(new, "second")


@pytest.mark.parametrize(
    ("cluster_id", "token"), [("other", "first"), ("", "first"), ("other", "new"), ("c", "new")]
)
@asynchronous
async def test_a_file_that_may_name_another_cluster_is_ignored(tmp_path, cluster_id, token):
    async with site_in(tmp_path) as site:
        own, other = await site.start_node(), await site.start_node(cluster_id)
        site.write(own)
        await site.connect()
        site.write(other, token=token, query=f"address_map={own.address}={other.address}")
        await own.stop()
        with pytest.raises(NoLeader):
            await site.client.cluster(timeout=1)
        assert not other.calls
        assert token == "first" or not other.connections
        await own.start(own._cluster)
        await site.assert_served_by(own)


@asynchronous
async def test_a_client_follows_successive_changes(tmp_path):
    async with site_in(tmp_path) as site:
        n1, n2, n3, n4 = [await site.start_node() for _ in range(4)]
        site.write(n1)
        await site.connect()
        await n3.stop()
        site.write(n1, n2, n3)
        await n1.stop()
        await site.assert_served_by(n2)
        site.write(n2, n3, n4)
        await n2.stop()
        await site.assert_served_by(n4)
        site.write(n4, token="second")
        await n4.stop()
        await n4.start(n4._cluster)
        await site.assert_served_by(n4, "second")


@asynchronous
async def test_a_client_that_missed_every_change_recognizes_a_member(tmp_path):
    async with site_in(tmp_path) as site, FakeCluster(2) as cluster:
        site.write(cluster["n1"])
        await site.connect()
        site.write(cluster["n2"], token="second")
        await cluster["n1"].stop()
        await site.assert_served_by(cluster["n2"], "second")


@pytest.mark.parametrize("new_name", ["127.0.0.1:1", "127.0.0.1:2"], ids=["same", "moved"])
@asynchronous
async def test_a_client_follows_a_changed_address_map(tmp_path, new_name):
    async with site_in(tmp_path) as site:
        old, new = await site.start_node(), await site.start_node()
        replace(site.file, f"raftq://:first@127.0.0.1:1?address_map=127.0.0.1:1={old.address}")
        await site.connect()
        replace(site.file, f"raftq://:first@{new_name}?address_map={new_name}={new.address}")
        await old.stop()
        await site.assert_served_by(new)
        assert len(site.client._cluster_route.credentials.address_map) == 1


@asynchronous
async def test_a_map_that_is_not_from_the_file_overrides_it(tmp_path):
    async with site_in(tmp_path) as site:
        listed, chosen = await site.start_node(), await site.start_node()
        url = "raftq://:first@127.0.0.1:1?address_map=127.0.0.1:1="
        replace(site.file, url + listed.address)
        await site.connect(url + chosen.address, token=parse_url(str(site.file)).token)
        assert chosen.calls and not listed.connections


@pytest.mark.parametrize("has_worker_followed", [False, True])
@asynchronous
async def test_a_lease_keeper_finds_the_cluster_after_a_move(tmp_path, has_worker_followed):
    async def work():
        keeper = LeaseKeeper.of(site.client, 2)
        with keeper.running():
            keeper.hold(7)
            site.write(new)
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(old.stop(), loop))
            if has_worker_followed:
                await site.assert_served_by(new)
                await until(lambda: keeper._settings["followed_url"].hosts == (new.address,))
                site.write(new, token="second")
            keeper.record_ack(7)
            deadline = time.monotonic() + 40
            while not any(isinstance(call, Ack) for call in new.calls):
                assert time.monotonic() < deadline
                time.sleep(0.02)

    loop = asyncio.get_running_loop()
    async with site_in(tmp_path) as site:
        old, new = await site.start_node(), await site.start_node()
        site.write(old)
        await site.connect()
        await asyncio.to_thread(asyncio.run, work())
        assert new.tokens[-1] == ["second" if has_worker_followed else "first"]


@asynchronous
async def test_a_forked_process_of_a_bridge_continues_where_its_parent_is(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_url, "_clients", clients := {})
    async with site_in(tmp_path) as site:
        old, new = await site.start_node(), await site.start_node()
        site.write(old)
        url = cluster_url.ClusterUrl.parse(str(site.file))
        with url.client as parent:
            await asyncio.to_thread(parent.cluster)
            clients[os.getppid(), url] = clients.pop((os.getpid(), url))
            site.write(new)
            await old.stop()
            with url.client as child:
                assert child is not parent
                await asyncio.to_thread(child.cluster)
        assert new.calls
