"""The effects of closing a client and of cancelling a call."""

import asyncio
from collections.abc import Callable

import pytest
from tests.support.asyncs import now, until
from tests.support.fakes.fake_node import FakeCluster, Received, Silent, run, slowly, success

from raftq.client import AsyncClient
from raftq.protocol.calls import LeaseCall
from raftq.protocol.commands import Requeue
from raftq.protocol.errors import ConnectionLost, InvalidRequest, NoLeader, RaftqError
from raftq.protocol.replies import Leased, LeasedTask


def test_closed_client_rejects_calls_and_close_is_idempotent() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            client = AsyncClient(cluster.addresses)
            await client.enqueue("q", b"x")
            await client.close()
            await client.close()
            with pytest.raises(InvalidRequest, match="closed"):
                await client.enqueue("q", b"x")

    run(main)


def unanswered(cluster: FakeCluster) -> None:
    cluster["n1"].fallback = Silent()


def unconnected(cluster: FakeCluster) -> None:
    cluster["n1"].hello = Silent()


def pausing(cluster: FakeCluster) -> None:
    cluster["n1"].fallback = NoLeader("", retry_after_ms=9_000)


@pytest.mark.parametrize(
    ("prepare", "expected"),
    [
        (unanswered, ConnectionLost),
        (unconnected, InvalidRequest),
        (pausing, InvalidRequest),
    ],
)
def test_close_fails_pending_calls_and_reports_whether_they_may_have_been_executed(
    prepare: Callable[[FakeCluster], None], expected: type[RaftqError]
) -> None:
    async def main() -> None:
        async with FakeCluster(1) as cluster:
            client = AsyncClient(cluster.addresses)
            prepare(cluster)
            call = asyncio.create_task(client.enqueue("q", b"x", timeout=50))
            await until(lambda: cluster["n1"].hellos)
            await asyncio.sleep(0.05)
            began = now()
            await client.close()
            with pytest.raises(expected):
                await call
            assert now() - began < 5

    run(main)


def test_cancelled_call_leaves_the_connection_usable() -> None:
    async def main() -> None:
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
            cluster["n1"].script.append(slowly(0.1, success))
            call = asyncio.create_task(client.enqueue("q", b"1"))
            await until(lambda: cluster.calls)
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
            assert (await client.enqueue("q", b"2")).created
            assert cluster["n1"].connections == 1

    run(main)


def test_cancelled_lease_call_requeues_its_leases() -> None:
    leased = LeasedTask(bytes(16), "q", 77, 1, b"x", 30_000)

    def grant(received: Received) -> Leased | Silent:
        assert isinstance(received.call, LeaseCall)
        return Silent() if received.call.wait_ms else Leased([leased], is_repeat=True)

    async def main() -> None:
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
            cluster["n1"].script.extend([grant, grant])
            call = asyncio.create_task(client.lease("q", worker="w", wait=30))
            await until(lambda: cluster.calls)
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
            first, second, third = cluster.calls
            assert isinstance(first, LeaseCall) and isinstance(second, LeaseCall)
            assert (first.worker, first.request_id) == (second.worker, second.request_id)
            assert second.wait_ms == 0
            assert isinstance(third, Requeue) and third.items[0].token == 77

    run(main)


def test_lease_call_cancelled_during_its_reply_requeues_its_leases() -> None:
    leased = LeasedTask(bytes(16), "q", 78, 1, b"x", 30_000)

    async def main() -> None:
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
            await client.cluster()
            answered = asyncio.Event()

            def grant(_: Received) -> Leased:
                answered.set()
                return Leased([leased])

            cluster["n1"].script.extend([grant, Leased([leased], is_repeat=True)])
            call = asyncio.create_task(client.lease("q", worker="w", wait=30))
            await answered.wait()
            # Cancel in every event-loop iteration between the reply and the return.
            while not call.done():
                call.cancel()
                await asyncio.sleep(0)
            await until(lambda: any(isinstance(each, Requeue) for each in cluster.calls))

    run(main)


def test_a_lease_call_cancelled_without_any_connection_ends_at_once() -> None:
    async def main() -> None:
        async with FakeCluster(1) as cluster:
            addresses = cluster.addresses
        async with AsyncClient(addresses) as client:
            call = asyncio.create_task(client.lease("q", worker="w", wait=30))
            await asyncio.sleep(0.05)
            began = now()
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
            assert now() - began < 1

    run(main)
