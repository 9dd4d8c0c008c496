"""Automatic prefetch takes short tasks early without withholding them from other workers."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest
from tests.support.real_nodes.nodes import new_queue

from raftq.client import AsyncClient
from raftq.local_cluster import LocalCluster
from raftq.protocol.replies import LeasedTask
from raftq.worker.loop.worker import Worker


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        yield cluster.addresses


@asynccontextmanager
async def held_up(address, *, quick=True, crashed_once=False, settings=None, **options):
    """Run numbered tasks in one slot. One hangs once several are prefetched, or after a while."""
    queue, ran, hangs = new_queue(), [], asyncio.Event()

    async def handler(run):
        ran.append(int(run.payload))
        if len(worker.prefetched.leases) > 3 or len(ran) == (500 if quick else 5):
            hangs.set()
            await asyncio.Event().wait()
        await asyncio.sleep(0 if quick else 0.06)

    async with AsyncClient(address) as client, asyncio.timeout(60):
        await client.enqueue_many(
            queue, [client.new_task(b"%d" % number, **options) for number in range(1_000)]
        )
        if settings:
            await client.set_queue(queue, **settings)
        if crashed_once:
            await client.lease(queue, worker="dies", count=1_000, lease=1)
        worker = Worker(client, queue, handler, concurrency=1, prefetch=None, lease="1h")
        running = asyncio.create_task(worker.run())
        await hangs.wait()
        yield client, queue, worker, ran
        worker.abandon()
        await running


@pytest.mark.parametrize("stops", [False, True])
def test_unstarted_tasks_are_requeued_in_order_and_use_no_attempt(address, stops):
    async def main():
        async with held_up(address) as (client, queue, worker, ran):
            assert len(worker.prefetched.leases) > 3
            if stops:
                worker.stop()
            async with asyncio.timeout(30):
                while (await client.queue(queue)).counts["leased"] > 1:
                    await asyncio.sleep(0.01)
            rest = await client.lease(queue, worker="idle", count=1_000)
            numbers = ran + [int(each.payload) for each in rest]
            assert (sorted(numbers) if stops else numbers) == list(range(1_000))
            assert {each.attempt for each in rest} == {1}

    asyncio.run(main())


@pytest.mark.parametrize(
    "how",
    [
        {"quick": False},
        {"crashed_once": True},
        {"expires": "1h"},
        {"crashes_max": 1},
        {"settings": {"crashes_max": 1}},
    ],
)
def test_tasks_that_waiting_would_harm_are_not_prefetched(address, how):
    async def main():
        async with held_up(address, **how) as (_, _, worker, ran):
            assert not worker.prefetched.leases and len(ran) in (5, 500)

    asyncio.run(main())


def test_prefetch_grows_with_high_latency(address):
    asked, enough = [], asyncio.Event()

    class FarClient(AsyncClient):
        async def lease(self, queues, *, count, **options):
            asked.append(count)
            if count >= 64 or len(asked) == 30:
                enough.set()
            await asyncio.sleep(0.2)
            return await super().lease(queues, count=count, **options)

    async def main():
        async with FarClient(address) as client:
            await client.enqueue_many(queue := new_queue(), [b""] * 2_000)
            worker = Worker(client, queue, lambda _: asyncio.sleep(0), concurrency=4, prefetch=None)
            running = asyncio.create_task(worker.run())
            await enough.wait()
            worker.stop()
            await running

    asyncio.run(main())
    assert max(asked) >= 64, asked


def test_lease_from_an_older_node_defaults_to_must_begin():
    assert msgspec.convert([bytes(16), "q", 1, 1, b"", 30_000], LeasedTask).must_begin
