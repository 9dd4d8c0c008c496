"""A real node executes the first attempt of each call, and its reply is lost.

The client retries on another connection, and must report what actually happened.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from typing import cast
from uuid import UUID, uuid4

import pytest
from tests.support.asyncs import until
from tests.support.faults.cut_line import CutLine
from tests.support.real_nodes.nodes import gauge

from raftq.client import AckItem, AsyncClient, TaskState
from raftq.local_cluster import LocalCluster
from raftq.protocol.replies import EnqueuedTask, SettledTask

Call = Callable[[AsyncClient], Awaitable[object]]
HOUR = "1h"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes")) as running:
        yield running


class Scenario:
    """A normal client, and one that loses the first reply to each call."""

    def __init__(self, cluster: LocalCluster, client: AsyncClient) -> None:
        self.cluster = cluster
        self.client = client
        self.queue = f"q-{uuid4().hex}"

    async def after_lost_reply(self, call: Call) -> object:
        """Return the result of a call whose first reply was lost."""
        async with CutLine(self.cluster.nodes[0].native) as line:
            async with AsyncClient(line.address) as lossy:
                reply = await call(lossy)
            assert line.cuts, "no answer was lost"
            return reply

    async def until_a_lease_call_waits(self) -> None:
        await until(lambda: gauge(self.cluster.wait_leader(), "raftq_waiters"))

    async def leased(self) -> int:
        await self.client.enqueue(self.queue, b"x")
        (lease,) = await self.client.lease(self.queue, worker="w")
        return lease.token


async def _tasks(scenario: Scenario) -> None:
    queue, client = scenario.queue, scenario.client
    new = await scenario.after_lost_reply(lambda each: each.enqueue(queue, b"new"))
    assert getattr(new, "created") is True  # noqa: B009
    known = client.new_task(b"known")
    for created in (True, False):
        (after_lost_reply,) = await _enqueued(
            scenario, lambda each: each.enqueue_many(queue, [known])
        )
        assert after_lost_reply is created
    parts = {queue: [b"a"], f"{queue}-2": [b"b"]}
    assert await _enqueued(scenario, lambda each: each.enqueue_parts(parts)) == [True, True]


async def _enqueued(scenario: Scenario, call: Call) -> list[bool]:
    reply = await scenario.after_lost_reply(call)
    return [each.created for each in cast("list[EnqueuedTask]", reply)]


async def _leases(scenario: Scenario) -> None:
    token = await scenario.leased()
    assert await scenario.after_lost_reply(lambda each: each.extend(token, 60)) is TaskState.LEASED
    assert (
        await scenario.after_lost_reply(lambda each: each.fail(token, "broken")) is TaskState.READY
    )
    (again,) = await scenario.client.lease(scenario.queue, worker="w")
    assert (
        await scenario.after_lost_reply(lambda each: each.requeue(again.token)) is TaskState.READY
    )
    (last,) = await scenario.client.lease(scenario.queue, worker="w")
    settled = await scenario.after_lost_reply(
        lambda each: each.ack_many([AckItem(last.token, b"r")])
    )
    assert cast("list[SettledTask]", settled)[0].state is TaskState.DONE


async def _a_report_and_the_next_worker(scenario: Scenario) -> None:
    """A retried requeue must not raise LeaseLost because another worker has since leased the
    task."""
    token = await scenario.leased()
    waiting = asyncio.create_task(scenario.client.lease(scenario.queue, worker="next", wait=20))
    await scenario.until_a_lease_call_waits()
    assert await scenario.after_lost_reply(lambda each: each.requeue(token)) is TaskState.READY
    (lease,) = await waiting
    assert lease.token > token


async def _control(scenario: Scenario) -> None:
    queue, client = scenario.queue, scenario.client
    for _ in range(4):
        await client.enqueue(queue, b"x", delay=HOUR)
    assert await scenario.after_lost_reply(lambda each: each.cancel_where(queue=queue)) == 4
    await client.enqueue(queue, b"x")
    assert await scenario.after_lost_reply(lambda each: each.purge(queue)) == 1
    later = UUID(bytes=(await client.enqueue(queue, b"later", delay=HOUR)).id)
    waiting = asyncio.create_task(client.lease(queue, worker="w", wait=20))
    await scenario.until_a_lease_call_waits()
    assert (
        await scenario.after_lost_reply(lambda each: each.edit(later, delay=0)) is TaskState.READY
    )
    (lease,) = await waiting
    assert lease.task_id == later.bytes
    prepared = UUID(bytes=(await client.prepare(queue, b"p", confirm_within=60)).id)
    assert await scenario.after_lost_reply(lambda each: each.confirm(prepared)) is TaskState.READY
    assert (
        await scenario.after_lost_reply(lambda each: each.cancel(prepared)) is TaskState.CANCELLED
    )


async def _settings(scenario: Scenario) -> None:
    queue, name = scenario.queue, scenario.queue
    calls: list[Call] = [
        lambda each: each.pause(queue),
        lambda each: each.resume(queue),
        lambda each: each.set_limit(name, concurrency=1),
        lambda each: each.set_override(queue, name, concurrency=1),
        lambda each: each.set_quota(tasks_max=1_000_000),
        lambda each: each.set_schedule(name, queue, b"", every=HOUR),
        lambda each: each.delete_schedule(name),
    ]
    for call in calls:
        assert await scenario.after_lost_reply(call) is True, "the change was not reported"


@pytest.mark.parametrize(
    "play",
    [_tasks, _leases, _a_report_and_the_next_worker, _control, _settings],
    ids=lambda each: each.__name__.strip("_"),
)
def test_retry_after_a_lost_reply_returns_the_original_result(
    cluster: LocalCluster, play: Callable[[Scenario], Awaitable[None]]
) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.addresses) as client:
            await play(Scenario(cluster, client))

    asyncio.run(main())
