"""One client on several event loops: each has its own connections, which end with it."""

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.asyncs import until
from tests.support.fakes.fake_node import FakeCluster, Silent, run
from tests.support.fakes.node_thread import node

from raftq.client import AsyncClient, ConnectionLost, InvalidRequest


def test_a_client_is_used_in_one_loop_after_the_other() -> None:
    with node() as address:
        client = AsyncClient(address)
        for _ in range(4):
            assert asyncio.run(client.enqueue("q", b"x")).created
    gc.collect()  # This warns about unclosed connections.


def test_a_client_is_used_in_several_loops_at_the_same_time() -> None:
    at_once = threading.Barrier(4)

    async def enqueue(client: AsyncClient) -> list[bytes]:
        at_once.wait(10)
        return [(await client.enqueue("q", b"x")).id for _ in range(50)]

    with node() as address, ThreadPoolExecutor(4) as threads:
        client = AsyncClient(address)
        calls = [threads.submit(asyncio.run, enqueue(client)) for _ in range(4)]
        assert len({each for call in calls for each in call.result(20)}) == 4 * 50


def test_a_loop_that_ends_closes_its_connections() -> None:
    async def main() -> None:
        async with FakeCluster(1) as cluster:
            client = AsyncClient(cluster.addresses)
            await asyncio.to_thread(lambda: asyncio.run(client.enqueue("q", b"x")))
            await until(lambda: not cluster["n1"].is_connected)
            assert (await client.enqueue("q", b"x")).created
            await client.close()

    run(main)


def test_close_fails_the_calls_of_other_loops_and_rejects_new_ones() -> None:
    async def main() -> None:
        async with FakeCluster(1) as cluster:
            client = AsyncClient(cluster.addresses, timeout=50)
            cluster["n1"].fallback = Silent()
            call = asyncio.create_task(asyncio.to_thread(asyncio.run, client.enqueue("q", b"x")))
            await until(lambda: cluster.calls)
            await client.close()
            with pytest.raises(ConnectionLost):
                await call
            with pytest.raises(InvalidRequest, match="closed"):
                await asyncio.to_thread(asyncio.run, client.enqueue("q", b"x"))

    run(main)
