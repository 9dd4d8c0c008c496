"""Started tasks finish although an urgent backlog is held back, while nodes die."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.consensus.contract import Replica
from raftq.protocol import limits
from raftq.protocol.commands import EvictOutcomes, SuspendItem
from raftq.protocol.errors import RaftqError
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.scenarios.cluster_faults import require_leader
from raftq.selftest.simulation.scenarios.workloads import lease_one, own_queue, run_with_restarts
from raftq.selftest.workload import ClientContext

LIMITS: Final = {"LEASE_WINDOW_TASKS": 1, "RETRY_MEMORY_MS": 100}
_POLLS: Final = 8
"""Each new leader may start a task of the backlog before it has found the woken one."""


async def held_backlog(cluster: SimCluster) -> None:
    """Feign so much memory use that the leader holds back tasks that have not started."""
    for node in cluster.nodes:
        node.memory_percent = limits.MEMORY_WINDOW_PERCENT + 1
    await run_with_restarts(cluster, [partial(_wake_a_task, cluster)] * 3)
    for node in cluster.nodes:
        node.memory_percent = 0
    leader = await require_leader(cluster, warm_up=1.0)
    process, replica = leader.process, leader.replica
    assert process is not None and replica is not None
    process.call_soon(lambda: process.create_task(_evict_as_during_an_upgrade(replica)))


async def _evict_as_during_an_upgrade(replica: Replica) -> None:
    """Propose the older command, which a leader uses only while some members lack the newer one."""
    with suppress(RaftqError):
        await replica.propose(EvictOutcomes(), asyncio.get_running_loop().time() + 1.0)


async def _wake_a_task(cluster: SimCluster, context: ClientContext) -> None:
    """Check that a woken task is leased soon, although more urgent new tasks are ahead of it.

    Each pass suspends the task that was leased last until it has the signal "go". Only `task` has
    it, so it wakes at once and queues behind the backlog. A backlog task stays suspended.
    """
    client, queue = context.client, own_queue(cluster)
    task = await client.enqueue(queue, b"")
    leases = [await lease_one(context, queue)]
    backlog = [client.new_task(b"", priority=0, fair_key=str(n)) for n in range(_POLLS)]
    await client.enqueue_many(queue, backlog)
    await client.signal(task.id, "go")
    for _ in range(_POLLS):
        for lease in leases:
            await client.suspend_many([SuspendItem(lease.token, "wait", signals=["go"])])
        leases = await client.lease(queue, worker=queue, lease=600, wait=0.4, takes_failures=True)
        if leases and leases[0].task_id == task.id:
            await client.ack(leases[0].token, b"result")
            await context.pause(0.3)  # Let the leader evict it, which must not lose its result.
            status = await client.task(task.id)
            cluster.expect(status.result == b"result", "result-lost", f"{status} lacks its result")
            return
    has_scenario_ended = not cluster.nodes[0].memory_percent  # `held_backlog` resets it to 0.
    cluster.expect(has_scenario_ended, "held-back", f"{task} has woken up, but is not leased")
