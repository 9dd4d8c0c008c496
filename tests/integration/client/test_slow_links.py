"""A large message is sent once, although its transfer or processing outlasts a small call."""

import asyncio
import math
from contextlib import asynccontextmanager, closing, suppress

import pytest
from tests.support.asyncs import now, until
from tests.support.fakes.fake_node import FakeCluster, Silent, run, slowly, success
from tests.support.fakes.server_bench import serving

from raftq.client import AsyncClient
from raftq.client.consuming.leases import LeaseTerms, Settlements
from raftq.client.transport.slow_transfers import allow_slow_transfers
from raftq.protocol.commands import AckItem
from raftq.protocol.errors import NoLeader, OutcomeUnknown
from raftq.protocol.limits import KIB, MIB, PAYLOAD_BYTES_MAX
from raftq.protocol.wire import codec


class SlowLink:
    """A proxy that forwards 64 KiB per second in each direction."""

    def __init__(self, port):
        self.port = port
        self.forwarded_bytes = 0
        self.stalls_at_bytes = math.inf
        self.stall_seconds = 1_000
        self.tasks = []
        self.is_accepting = True
        self.new_connections_delay = 0.0

    def accept(self, reader, writer):
        if self.is_accepting:
            self.tasks.append(asyncio.create_task(self.serve(reader, writer)))
        else:
            writer.close()

    async def serve(self, client, to_client):
        node, to_node = await asyncio.open_connection("127.0.0.1", self.port)
        with closing(to_client), closing(to_node), suppress(ConnectionError):
            await asyncio.gather(
                self.copy(client, to_node, self.new_connections_delay), self.copy(node, to_client)
            )

    async def copy(self, reader, writer, delay=0.0):
        while data := await reader.read(4 * KIB):
            if self.forwarded_bytes > self.stalls_at_bytes:
                self.stalls_at_bytes = math.inf
                await asyncio.sleep(self.stall_seconds)
            await asyncio.sleep(delay + len(data) / (64 * KIB))
            self.forwarded_bytes += len(data)
            writer.write(data)


@asynccontextmanager
async def slow_client(timeout=25):
    async with serving() as bench:
        link = SlowLink(bench.native_port)
        proxy = await asyncio.start_server(link.accept, "127.0.0.1", 0)
        try:
            address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
            async with AsyncClient(address, timeout=timeout) as client:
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


async def leased_tokens(client, count):
    await client.enqueue_many("q", [b""] * count)
    return [task.token for task in await client.lease("q", worker="w", count=count, lease=300)]


class Outcomes:
    """Sends acks as a worker does, and records the responses and the log events."""

    def __init__(self, client, tokens, result_bytes):
        self.responses, self.events = [], []
        self.settlements = Settlements(
            client,
            on_settled=lambda _, response: self.responses.append(response.state),
            on_error=lambda _, event, __, **___: self.events.append(event),
        )
        for token in tokens:
            self.settlements.add(AckItem(token, bytes(result_bytes)))

    async def finish(self):
        await asyncio.gather(*self.settlements.senders)


def test_results_that_outlast_the_timeout_are_sent_once():
    async def main():
        async with slow_client(timeout=2) as (client, link):
            outcomes = Outcomes(client, await leased_tokens(client, 2), 200 * KIB)
            await outcomes.finish()
            assert (outcomes.responses, outcomes.events) == (["done", "done"], [])
            assert link.forwarded_bytes < 410 * KIB

    run(main)


def test_leases_that_outlast_the_timeout_are_received_once():
    async def main():
        async with slow_client(timeout=2) as (client, link):
            await client.enqueue("q", bytes(300 * KIB), timeout=20)
            assert len(await LeaseTerms("w", 30, False, now).new_call(client)(["q"])) == 1
            assert link.forwarded_bytes < 610 * KIB

    run(main)


@pytest.mark.parametrize(("allowed_seconds", "ends_after"), [(0, 2), (4, 4)])
def test_the_timeout_of_an_application_ends_a_transfer_that_is_moving(allowed_seconds, ends_after):
    async def main():
        async with slow_client(timeout=2) as (client, _):
            started_at = now()
            with pytest.raises(OutcomeUnknown), allow_slow_transfers(allowed_seconds):
                await client.enqueue("q", bytes(MIB))
            assert now() - started_at == pytest.approx(ends_after, abs=0.1)

    run(main)


def test_an_outage_in_the_middle_of_a_transfer_is_logged_promptly():
    async def main():
        async with slow_client(timeout=2) as (client, link):
            outcomes = Outcomes(client, await leased_tokens(client, 1), 400 * KIB)
            await asyncio.sleep(4)
            assert not outcomes.events
            link.stalls_at_bytes, link.is_accepting = 0, False
            await asyncio.sleep(2.1)
            assert outcomes.events[0] == "settling_delayed"
            link.is_accepting = True
            await outcomes.finish()
            assert outcomes.responses == ["done"]

    run(main)


def test_answered_pings_do_not_hide_an_outage():
    async def main():
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
            cluster["n1"].fallback = Silent()
            outcomes = Outcomes(client, [1], MIB)
            await asyncio.sleep(10.1)
            assert outcomes.events == ["settling_delayed"]
            cluster["n1"].fallback = success
            await outcomes.finish()

    run(main)


def test_results_finish_although_the_nodes_cannot_replicate_a_full_batch_in_time():
    async def replicate(received):
        await asyncio.sleep(6 * len(received.call.items))  # Only one result fits into the timeout.
        return success(received)

    async def main():
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
            cluster["n1"].fallback = replicate
            outcomes = Outcomes(client, range(1, 5), MIB)
            await outcomes.finish()
            assert (outcomes.responses, outcomes.events) == (["done"] * 4, ["settling_delayed"])

    run(main)


@pytest.mark.parametrize("size_bytes", [2 * KIB, 10 * KIB])
def test_small_requests_that_queue_behind_each_other_are_sent_once(size_bytes):
    async def main():
        async with slow_client() as (client, link):
            queues = [f"q{number}" for number in range(600 * KIB // size_bytes)]
            await asyncio.gather(*(client.enqueue(queue, bytes(size_bytes)) for queue in queues))
            await client.queues()  # Any copies would be ahead of this call.
            assert link.forwarded_bytes < 660 * KIB

    run(main)


@pytest.mark.parametrize("queueing_seconds", [0, 1.5])
@pytest.mark.parametrize("direction", ["upload", "download"])
def test_an_extension_overtakes_bulk_data(direction, queueing_seconds):
    async def main():
        async with slow_client() as (client, link):
            (token,) = await leased_tokens(client, 1)
            bulk = asyncio.create_task(client.enqueue("big", bytes(MIB)))
            if direction == "download":
                await bulk
                bulk = asyncio.create_task(client.lease("big", worker="w"))
            await asyncio.sleep(0.5 + queueing_seconds)
            link.new_connections_delay = queueing_seconds
            for _ in range(2):
                assert await client.extend(token, 30) == "leased"
            assert not bulk.done() and len(link.tasks) == 2
            await bulk

    run(main)


def test_an_extension_uses_the_main_connection_if_it_is_free_or_the_only_one():
    async def main():
        async with slow_client() as (client, link):
            (token,) = await leased_tokens(client, 1)
            await client.extend(token, 30)
            assert len(link.tasks) == 1
            link.is_accepting = False
            bulk = client.enqueue("big", bytes(200 * KIB))
            assert (await asyncio.gather(bulk, client.extend(token, 30)))[1] == "leased"

    run(main)


def test_closing_the_client_closes_the_second_connection():
    async def main():
        async with FakeCluster(1) as cluster:
            async with AsyncClient(cluster.addresses) as client:
                await asyncio.gather(client.enqueue("q", bytes(MIB)), client.extend(1, 30))
                assert cluster["n1"].connections == 2
            await until(lambda: not cluster["n1"].is_connected)

    run(main)


@pytest.mark.parametrize("size_bytes", [100 * KIB, MIB])
@pytest.mark.parametrize("is_leader_reachable", [False, True])
def test_a_follower_that_forwards_slowly_gets_no_second_copy(size_bytes, is_leader_reachable):
    async def main():
        async with FakeCluster(2) as cluster, AsyncClient(cluster["n2"].address) as client:
            if not is_leader_reachable:
                await cluster["n1"].stop()
            cluster["n2"].fallback = slowly(6, success)
            assert (await client.enqueue("q", bytes(size_bytes))).created
            assert len(cluster["n2"].calls) == 1
            assert len(cluster["n1"].calls) == is_leader_reachable

    run(main)


@pytest.mark.parametrize("stalls_at_kib", [300, 700], ids=["upload", "download"])
def test_a_long_transfer_survives_the_stall_of_a_retransmission(stalls_at_kib):
    async def main():
        async with slow_client() as (client, link):
            link.stalls_at_bytes, link.stall_seconds = stalls_at_kib * KIB, 3
            await client.enqueue("q", bytes(400 * KIB))
            assert await client.lease("q", worker="w")
            assert len(link.tasks) == 1 and link.forwarded_bytes < 810 * KIB

    run(main)


def test_a_finished_transfer_leaves_no_backlog_and_no_grace_period():
    async def main():
        async with slow_client() as (client, link):
            (token,) = await leased_tokens(client, 1)
            await client.enqueue("q", bytes(400 * KIB))
            await client.extend(token, 30)
            assert len(link.tasks) == 1
            link.stalls_at_bytes = 0
            assert (await client.enqueue("q", b"", timeout=2.5)).created

    run(main)


@pytest.mark.parametrize(("event", "connections"), [("none", 2), ("idle", 3), ("outage", 3)])
def test_the_second_connection_is_not_reused_after_a_pause_or_a_failure(event, connections):
    async def main():
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
            errors = [NoLeader("cut off")] if event == "outage" else []
            cluster["n1"].fallback = lambda got: (
                errors.pop() if errors and got.method == "extend" else success(got)
            )
            for _ in range(2):
                await asyncio.gather(client.enqueue("q", bytes(MIB)), client.extend(1, 30))
                await asyncio.sleep(6 if event == "idle" else 1)
            assert cluster["n1"].connections == connections

    run(main)
