"""A large message is sent once, although its transfer or processing outlasts a small call."""

import asyncio
import math
from contextlib import asynccontextmanager, closing, suppress

import pytest
from tests.support.asyncs import now
from tests.support.fakes.fake_node import FakeCluster, Silent, run, slowly, success
from tests.support.fakes.server_bench import serving

from raftq.client import AsyncClient
from raftq.protocol.limits import KIB, MIB, PAYLOAD_BYTES_MAX
from raftq.protocol.wire import codec


class SlowLink:
    """A proxy that forwards 64 KiB per second in each direction."""

    def __init__(self, port):
        self.port = port
        self.forwarded_bytes = 0
        self.stalls_at_bytes = math.inf
        self.tasks = []

    def accept(self, reader, writer):
        self.tasks.append(asyncio.create_task(self.serve(reader, writer)))

    async def serve(self, client, to_client):
        node, to_node = await asyncio.open_connection("127.0.0.1", self.port)
        with closing(to_client), closing(to_node), suppress(ConnectionError):
            await asyncio.gather(self.copy(client, to_node), self.copy(node, to_client))

    async def copy(self, reader, writer):
        while data := await reader.read(4 * KIB):
            if self.forwarded_bytes > self.stalls_at_bytes:
                self.stalls_at_bytes = math.inf
                await asyncio.Event().wait()
            await asyncio.sleep(len(data) / (64 * KIB))
            self.forwarded_bytes += len(data)
            writer.write(data)


@asynccontextmanager
async def slow_client():
    async with serving() as bench:
        link = SlowLink(bench.native_port)
        proxy = await asyncio.start_server(link.accept, "127.0.0.1", 0)
        try:
            address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
            async with AsyncClient(address, timeout=25) as client:
                yield client, link
        finally:
            proxy.close()
            for task in link.tasks:
                task.cancel()
            await asyncio.gather(*link.tasks, return_exceptions=True)


@pytest.mark.parametrize("size_bytes", [200 * KIB, MIB])
def test_a_request_and_a_reply_cross_a_slow_link_once(size_bytes):
    async def main():
        async with slow_client() as (client, link):
            payload = b"x" * size_bytes
            task, _ = await asyncio.gather(client.enqueue("q", payload), client.enqueue("r", b""))
            assert link.forwarded_bytes < size_bytes + 8 * KIB
            (lease,) = await client.lease("q", worker="w")
            assert (lease.task_id, lease.payload) == (task.id, payload)
            assert link.forwarded_bytes < 2 * size_bytes + 8 * KIB

    run(main)


def test_a_transfer_that_stalls_is_retried_on_a_new_connection():
    async def main():
        async with slow_client() as (client, link):
            link.stalls_at_bytes = 200 * KIB
            await client.enqueue("q", b"x" * 400 * KIB)
            assert len(link.tasks) == 2

    run(main)


@pytest.mark.parametrize(("blocked_seconds", "attempts"), [(3, 1), (5, 2)])
def test_a_node_may_be_silent_while_it_processes_a_large_request(blocked_seconds, attempts):
    async def main():
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
            node = cluster["n1"]

            async def block(received):
                node.hello = Silent()
                await asyncio.sleep(blocked_seconds)
                node.hello = None
                return success(received)

            node.fallback = block
            await client.enqueue("q", b"x" * PAYLOAD_BYTES_MAX, timeout=30)
            assert len(node.calls) == attempts

    run(main)


def test_a_leader_gets_more_time_to_replicate_a_large_request():
    async def main():
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            cluster["n1"].fallback = slowly(20, success)
            await client.enqueue("q", b"x" * PAYLOAD_BYTES_MAX, timeout=30)
            assert len(cluster.calls) == 1

    run(main)


@pytest.mark.parametrize(("size_bytes", "seconds_max"), [(PAYLOAD_BYTES_MAX, 5), (1, 1.5)])
def test_only_a_pending_large_request_delays_a_failover(size_bytes, seconds_max):
    async def main():
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            await client.enqueue("q", b"x" * PAYLOAD_BYTES_MAX)
            cluster["n1"].fallback = cluster["n1"].hello = Silent()
            started_at = now()
            await client.enqueue("q", b"x" * size_bytes)
            assert now() - started_at < seconds_max  # The clock is virtual.

    run(main)


def test_a_stream_of_quick_messages_does_not_delay_a_retry():
    async def main():
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            await client.cluster()
            cluster["n1"].fallback = Silent()
            enqueue = asyncio.create_task(client.enqueue("q", b"x", timeout=10))
            message = codec.encode([2, "unknown", []])
            while not enqueue.done():
                for part in (message[:1], message[1:2], message[2:]):
                    cluster["n1"].send(part)
                    await asyncio.sleep(0.05)
            assert enqueue.result().created

    run(main)
