"""A running worker can change its queues, retire, and be stopped by signals."""

import asyncio
import signal

import pytest
from msgspec import structs
from tests.support.asyncs import in_virtual_time
from tests.support.fakes.fake_node import FakeCluster
from tests.unit.worker.fake_queue import FakeQueue, scene, until
from tests.unit.worker.observing import signal_handlers

from raftq import AsyncClient
from raftq.protocol.calls import LeaseCall
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.replies import Leased
from raftq.worker import Worker, run_worker


async def take_seconds(run):
    await asyncio.sleep(float(run.payload))


def test_only_a_new_queue_interrupts_the_long_poll():
    async def body(now):
        for queues in (["q"], ["new", "q"], ["q"], []):
            now.worker.follow(queues)
            await asyncio.sleep(0.1)
        calls = [call for call in now.cluster.calls if isinstance(call, LeaseCall)]
        assert [call.queues for call in calls if call.wait_ms] == [["q"], ["new", "q"]]

    scene(body, take_seconds, [])


@in_virtual_time
async def test_worker_with_queue_limits_cannot_change_its_queues():
    async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
        with pytest.raises(InvalidRequest, match="queue limits"):
            Worker(client, "q", take_seconds, queue_limits={"q": 1}).follow(["other"])


def test_retired_worker_requeues_its_prefetch_and_finishes_a_long_task():
    async def body(now):
        await until(lambda: now.worker.runs_total)
        now.worker.retire()
        await asyncio.sleep(1)
        assert now.queue.requeued == [b"2", b"1"]
        await now.running
        assert list(now.queue.done) == [b"20"]

    scene(body, take_seconds, [b"20", b"1", b"2"], concurrency=1, prefetch=2)


def test_prefetched_task_that_was_cancelled_meanwhile_does_not_start():
    started = []

    async def handle(run):
        started.append(run.payload)
        await take_seconds(run)

    async def body(now):
        await until(lambda: started)
        now.queue.cancelled.add(b"0")
        await asyncio.sleep(3)
        assert (started, now.queue.released) == ([b"2", b"9"], [b"0"])

    scene(body, handle, [b"2", b"0", b"9"], concurrency=1, prefetch=2)


@in_virtual_time
async def test_run_worker_drains_at_the_first_signal_and_requeues_at_the_second():
    handlers, queue = signal_handlers(), FakeQueue([b"1", *[b"5"] * 20])
    async with FakeCluster(1) as cluster:
        cluster["n1"].fallback = queue
        running = asyncio.create_task(run_worker(cluster.addresses, "q", take_seconds))
        await asyncio.sleep(0.5)
        handlers[signal.SIGTERM]()
        await asyncio.sleep(1)
        handlers[signal.SIGINT]()
        await running
    assert (list(queue.done), queue.requeued, handlers) == ([b"1"], [b"5"] * 15, {})


def test_automatic_prefetch_grows_although_the_cluster_answers_slowly():
    async def body(now):
        async def slowly(received):
            await asyncio.sleep(0.3)
            reply = await now.queue(received)
            return Leased([structs.replace(each, must_begin=False) for each in reply.leases])

        now.cluster["n1"].fallback = lambda received: (
            slowly if isinstance(received.call, LeaseCall) else now.queue
        )(received)
        await asyncio.sleep(3)
        assert max(now.queue.counts_asked) >= 16

    scene(body, take_seconds, [b"0.%06d" % n for n in range(200)], concurrency=1, prefetch=None)
