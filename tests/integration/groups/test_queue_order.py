"""A worker on real groups keeps the order of its queues, and shares its slots during an outage."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from tests.support.asyncs import asynchronous
from tests.support.real_nodes.installations import installation

from raftq import AsyncClient
from raftq.client.consuming import group_leases, spread_queues
from raftq.client.transport.task_ids import moved_to
from raftq.protocol.options import NewTask
from raftq.worker import Worker


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    with installation(tmp_path_factory.mktemp("groups"), 2, "urgent", "bulk", "wide") as started:
        yield started[0]


async def enqueue(client, queue, group, count):
    tasks = [NewTask(moved_to(client.new_id(), group), b"") for _ in range(count)]
    await client.enqueue_many(queue, tasks)


@asynccontextmanager
async def working(home, queues, handler, **options):
    async with AsyncClient(home.addresses, timeout=1) as client, asyncio.timeout(60):
        worker = Worker(client, queues, handler, spread=["urgent", "bulk", "wide"], **options)
        running = asyncio.create_task(worker.run())
        try:
            yield
        finally:
            worker.abandon()
            await running


@asynchronous
async def test_a_new_worker_starts_with_the_earlier_queue_of_an_extra_group(home, monkeypatch):
    monkeypatch.setattr(group_leases, "TURN_SECONDS", 30.0)
    monkeypatch.setattr(spread_queues, "_START_SECONDS", 30.0)
    started = asyncio.Queue()

    async def handler(run):
        started.put_nowait(run.queue)

    async with AsyncClient(home.addresses) as client:
        await enqueue(client, "bulk", 0, 5)
        await enqueue(client, "urgent", 1, 5)
    async with working(home, ["urgent", "bulk"], handler, concurrency=2):
        assert [await started.get() for _ in range(10)] == ["urgent"] * 5 + ["bulk"] * 5


@asynchronous
async def test_a_busy_queue_of_the_home_group_keeps_no_slots_while_that_is_down(home):
    is_busy, all_running = asyncio.Event(), asyncio.Barrier(5)

    async def handler(run):
        if run.queue == "local":
            is_busy.set()
        else:
            await all_running.wait()

    async with AsyncClient(home.addresses) as client:
        await client.enqueue_many("local", [b""] * 2_000)
        async with working(
            home, ["local", "wide"], handler, concurrency=6, queue_limits={"wide": 4}
        ):
            await is_busy.wait()
            await enqueue(client, "wide", 1, 1)
            while not all_running.n_waiting:
                await asyncio.sleep(0.01)
            home.kill_all()
            await enqueue(client, "wide", 1, 3)
            await all_running.wait()
