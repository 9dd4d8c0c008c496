"""Accepted work finishes on nodes whose memory stays full, while they die."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.protocol import limits
from raftq.protocol.commands import AckItem, EnqueuePart, SuspendItem
from raftq.protocol.errors import LeaseLost
from raftq.protocol.replies import LeasedTask
from raftq.protocol.versions import ENTRY_VERSION
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.scenarios.workloads import (
    looping,
    own_queue,
    run_with_restarts,
)
from raftq.selftest.workload import ClientContext

LIMITS: Final = {
    "WORKING_ROOM_BYTES": 32 * limits.KIB,
    "LEASE_WINDOW_TASKS": 4,
    "SPILLED_BYTES_MIN": 16 * limits.KIB,
}
"""The results, the values, the follow-ups and the join of the backlog each need several times this
room. Only the results for the join are spilled."""
_BACKLOG: Final = (
    b"fan out",
    b"result",
    b"chain",
    b"value",
    b"sleep",
    b"result",
    b"value",
    b"value",
) * 8
_FOLLOW_UPS: Final = {b"fan out": 8, b"chain": 1}
_RESULT: Final = bytes(2 * limits.KIB)
_VALUE: Final = bytes(12 * limits.KIB)
_JOINED_TASKS: Final = 20
_WORKERS: Final = 3
_SECONDS_MAX: Final = 40


async def full_memory(cluster: SimCluster) -> None:
    """Fill the nodes, inject faults, and then require that the backlog drains while still full."""
    queue, accepted = own_queue(cluster), list[bool]()
    enqueue = partial(_enqueue, queue, accepted)
    cluster.start_client("filler", looping(cluster, enqueue, since=ENTRY_VERSION, mean_pause=0.1))
    while not accepted:
        await asyncio.sleep(0.1)
    for node in cluster.nodes:
        node.memory_percent, node.is_memory_short = limits.MEMORY_FULL_PERCENT + 1, True
        node.may_fork = cluster.random.random() < 0.5
    await run_with_restarts(cluster, [partial(_work, cluster, queue)] * _WORKERS)
    ends_at = cluster.world.now + _SECONDS_MAX
    while (left := _unfinished(cluster, queue)) and cluster.world.now < ends_at:
        await asyncio.sleep(0.2)
    cluster.expect(not left, "stalled-when-full", f"{left} tasks are left on full nodes")
    for node in cluster.nodes:
        node.memory_percent, node.is_memory_short, node.may_fork = 0, False, True


def _unfinished(cluster: SimCluster, queue: str) -> int:
    statuses = [replica.machine.queue(queue) for replica in cluster.replicas]
    return max([status.enqueued - status.counts["done"] for status in statuses])


async def _enqueue(queue: str, accepted: list[bool], context: ClientContext) -> None:
    client = context.client
    if not accepted:
        await client.set_queue(queue, max_crashes=100, concurrency=2 * _WORKERS)
        members = [client.new_task(b"member") for _ in range(_JOINED_TASKS)]
        join = client.new_task(b"join", depends_on=[member.id for member in members])
        others = [client.new_task(payload, fair_key="k") for payload in _BACKLOG]
        await client.enqueue_many(queue, [*members, join, *others])
        accepted.append(True)


async def _work(cluster: SimCluster, queue: str, context: ClientContext) -> None:
    """Run a few tasks at once. After a lost response or a long rejection, their leases expire."""
    leases = await context.client.lease(
        queue, worker=context.name, count=2, lease=2, wait=0.5, takes_failures=True
    )
    runs = [_run(cluster, context, lease) for lease in leases]
    for outcome in await asyncio.gather(*runs, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome


async def _run(cluster: SimCluster, context: ClientContext, lease: LeasedTask) -> None:
    client = context.client
    with suppress(LeaseLost):
        if lease.payload == b"value":
            await _store_once(cluster, context, lease.task_id.hex())
        if lease.payload == b"join":
            await _read_parents(cluster, context, lease)
        if lease.payload == b"sleep":
            await client.checkpoint(lease.token, "after" if lease.has_steps else "before", _RESULT)
            if not lease.has_steps:
                await client.suspend_many([SuspendItem(lease.token, "sleep", 300)])
                return
        tasks = [
            client.new_task(b"leaf", fair_key="k") for _ in range(_FOLLOW_UPS.get(lease.payload, 0))
        ]
        follow_ups = [EnqueuePart(lease.queue, tasks)] if tasks else []
        result = {b"result": _RESULT, b"member": _member_result(lease.task_id)}.get(lease.payload)
        await client.ack_many([AckItem(lease.token, result, follow_ups)])


def _member_result(task_id: bytes) -> bytes:
    return task_id * limits.KIB


async def _read_parents(cluster: SimCluster, context: ClientContext, lease: LeasedTask) -> None:
    options = (await context.client.task(lease.task_id)).options
    assert options is not None
    for parent in options.depends_on:
        is_intact = (await context.client.task(parent)).result == _member_result(parent)
        cluster.expect(is_intact, "result-replaced", f"the result of {parent.hex()} has changed")


async def _store_once(cluster: SimCluster, context: ClientContext, key: str) -> None:
    """Store a result as Celery does, and check that it is seen while it leaves memory."""
    await context.client.set_result(key, _VALUE, ttl=600, if_absent=True)
    for _ in range(3):
        await context.pause(0.2)
        is_written = await context.client.set_result(key, b"", ttl=600, if_absent=True)
        cluster.expect(not is_written, "result-replaced", f"a conditional write replaced {key}")
