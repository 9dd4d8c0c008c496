"""A worker leases short tasks ahead, and stays fair."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest
from tests.support.nodes import new_queue

from raftq.cli.local_cluster import LocalCluster
from raftq.client import AsyncClient
from raftq.protocol.replies import LeasedTask
from raftq.worker.loop.worker import Worker


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        yield cluster.addresses


@asynccontextmanager
async def held_up(address, *, quick=True, crashed_once=False, settings=None, **options):
    """Run numbered tasks in one slot; one hangs as soon as some wait ahead, or after a while."""
    queue, ran, hangs = new_queue(), [], asyncio.Event()

    async def handler(run):
        ran.append(int(run.payload))
        if len(worker.unbegun.line) > 3 or len(ran) == (500 if quick else 5):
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
        worker = Worker(client, queue, handler, concurrency=1, prefetch=None)
        running = asyncio.create_task(worker.run())
        await hangs.wait()
        yield client, queue, worker, ran
        worker.abandon()
        await running


@pytest.mark.parametrize("stops", [False, True])
def test_what_does_not_begin_goes_back_in_its_order_and_costs_no_attempt(address, stops):
    async def main():
        async with held_up(address) as (client, queue, worker, ran):
            assert len(worker.unbegun.line) > 3
            if stops:
                worker.stop()
            async with asyncio.timeout(3):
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
def test_tasks_that_waiting_would_harm_are_taken_one_by_one(address, how):
    async def main():
        async with held_up(address, **how) as (_, _, worker, ran):
            assert not worker.unbegun.line and len(ran) in (5, 500)

    asyncio.run(main())


def test_a_worker_far_from_its_cluster_asks_for_more_and_more(address):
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


def test_a_lease_of_a_node_that_marks_none_counts_as_marked():
    assert msgspec.convert([bytes(16), "q", 1, 1, b"", 30_000], LeasedTask).must_begin
