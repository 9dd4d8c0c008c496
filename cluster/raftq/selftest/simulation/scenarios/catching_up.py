"""Scenarios in which followers catch up from a snapshot or from a divergent log."""

import asyncio

from raftq.selftest.memory_files import Keep
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    caught_up,
    fault_rounds,
    leaders,
    others,
    require_leader,
    restart_empty,
    separate,
    the_leader,
)


async def lagging_power(cluster: SimCluster) -> None:
    """A follower, or the whole cluster, loses power during a snapshot transfer."""
    await asyncio.sleep(0.8)
    async for _ in fault_rounds(cluster):
        leader = await require_leader(cluster)
        node = others(cluster, leader)[0]
        await node.crash_for(cluster.random.uniform(0.5, 1.2))
        await asyncio.sleep(cluster.random.uniform(0.0, 0.4))
        victims = [node] if cluster.random.random() < 0.6 else list(cluster.nodes)
        for victim in victims:
            victim.lose_power(cluster.random.choice((Keep.NOTHING, cluster.random)))
        await asyncio.sleep(cluster.random.uniform(0.05, 0.3))
        for victim in victims:
            victim.start()
        await asyncio.sleep(cluster.random.uniform(0.2, 0.8))


async def rebuild(cluster: SimCluster) -> None:
    """A follower is rebuilt from an empty disk, which takes one transfer if nothing fails."""
    leader = await require_leader(cluster, warm_up=1.5)
    node = others(cluster, leader)[0]
    before = cluster.observer.transfers[node.node_id]
    restart_empty(node)
    await caught_up(cluster, node)
    transfers = cluster.observer.transfers[node.node_id] - before
    text = f"rebuilding {node.name} took {transfers} snapshot transfers instead of one"
    cluster.expect(transfers == 1, "one-transfer", text)


async def divergence(cluster: SimCluster) -> None:
    """A partitioned leader builds a long divergent log, which another leader must overwrite."""
    async for leader in leaders(cluster, rounds=3, warm_up=0.8):
        cluster.world.note(f"{leader.name} is partitioned")
        rest = others(cluster, leader)
        separate(cluster, [leader], rest)
        await asyncio.sleep(cluster.random.uniform(0.2, 0.7))
        leader.kill()
        if cluster.random.random() < 0.5:
            await asyncio.sleep(cluster.random.uniform(0.2, 1.5))
        leader.start()
        second = await the_leader(cluster)
        if second is not None and second is not leader and cluster.random.random() < 0.7:
            # The next leader starts probing from its own last index, far past the divergence.
            await asyncio.sleep(cluster.random.uniform(0.2, 0.6))
            second.restart()
        await asyncio.sleep(cluster.random.uniform(0.7, 1.2))
        cluster.network.heal()
        await asyncio.sleep(cluster.random.uniform(0.3, 0.8))


async def received_power(cluster: SimCluster) -> None:
    """A follower loses power right after it installs a snapshot, which must be durable."""
    async for leader in leaders(cluster, rounds=3, warm_up=0.8):
        node = others(cluster, leader)[0]
        await node.crash_for(cluster.random.uniform(0.8, 1.4))
        if await _loads_a_snapshot(cluster, node):
            cluster.world.reach(Goal.SCRIPTED_FAULT)
            await node.crash_for(0.1, Keep.NOTHING)
        await asyncio.sleep(cluster.random.uniform(0.5, 1.0))


async def _loads_a_snapshot(cluster: SimCluster, node: SimNode) -> bool:
    """Wait until a snapshot replaces the node's state machine."""
    deadline = cluster.world.now + 2.0
    first = None
    while cluster.world.now < deadline:
        await asyncio.sleep(0.0005)
        replica = node.replica
        if replica is not None and replica.machine is not first:
            if first is not None:
                return True
            first = replica.machine
    return False
