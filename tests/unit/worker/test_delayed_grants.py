"""A worker never starts a task whose lease may have expired before the grant arrived."""

import asyncio
from collections.abc import Awaitable

import pytest
from tests.support.asyncs import asynchronous
from tests.unit.worker.fake_queue import Action, FakeCluster, FakeQueue, Received, until

from raftq.client import AsyncClient
from raftq.protocol.calls import LeaseCall
from raftq.worker import Run, Worker


async def started_after_delay(delay_seconds: float, lost: set[bytes]) -> tuple[list[bytes], int]:
    """Return the started tasks and the number of extensions, when the first grant is delayed."""
    queue, now = FakeQueue([b"0", b"1"]), 0.0
    queue.taken_away = lost
    started: list[bytes] = []

    def respond(received: Received) -> Action | Awaitable[Action]:
        nonlocal now
        if isinstance(received.call, LeaseCall):
            now = delay_seconds
        return queue(received)

    async def handler(run: Run) -> None:
        started.append(run.payload)

    async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
        cluster["n1"].fallback = respond
        worker = Worker(client, "q", handler, lease=300, clock=lambda: now)
        running = asyncio.create_task(worker.run())
        await until(lambda: b"1" in queue.done)
        worker.stop()
        await running
    return started, len(queue.extended)


@pytest.mark.parametrize("delay_seconds", [200, 301, 10_000])
@asynchronous
async def test_a_delayed_grant_is_confirmed_before_its_task_starts(delay_seconds: float) -> None:
    started, _ = await started_after_delay(delay_seconds, lost={b"0"})
    assert started == [b"1"]


@asynchronous
async def test_a_prompt_grant_costs_no_extension() -> None:
    assert await started_after_delay(100, lost=set()) == ([b"0", b"1"], 0)
