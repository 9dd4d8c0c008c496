"""Scenarios in which leaders are partitioned, replaced, frozen or elected by a bare majority."""

import asyncio
from typing import Final

from raftq.selftest.memory_files import Keep
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    leaders,
    others,
    require_leader,
    separate,
    term_of,
)

_LOYAL: Final = ("reader1", "reader2", "reader3", "worker1", "worker2")
"""The clients that stay connected to a partitioned leader."""


async def rejoin(cluster: SimCluster) -> None:
    """A follower rejoins after a full or one-way partition, and must not depose the leader."""
    async for leader in leaders(cluster, rounds=3, warm_up=1.0):
        term, follower = term_of(leader), others(cluster, leader)[0]
        way = cluster.random.choice(("out of reach", "deaf", "deaf to the leader"))
        cluster.world.note(f"{follower.name} is {way}")
        for other in others(cluster, follower):
            if way != "deaf to the leader" or other is leader:
                cluster.network.block(other.name, follower.name)
            if way == "out of reach":
                cluster.network.block(follower.name, other.name)
        await asyncio.sleep(cluster.random.uniform(1.0, 2.5))
        cluster.network.heal()
        await asyncio.sleep(1.0)
        stays = leader.is_leader and term_of(leader) == term
        cluster.expect(stays, "disturbed", f"{leader.name} lost term {term} to {follower.name}")


async def deposed(cluster: SimCluster) -> None:
    """A leader is partitioned from its peers but not from its clients.

    It must step down, and must not serve stale reads before that.
    """
    async for leader in leaders(cluster, rounds=3, warm_up=1.0):
        term = term_of(leader)
        cluster.world.note(f"{leader.name} is cut off")
        separate(cluster, [leader], others(cluster, leader))
        if cluster.random.random() < 0.7:
            # The followers notice at once, but the leader does not.
            for other in others(cluster, leader):
                cluster.network.give_up(other.name, leader.name)
        for client in cluster.clients:
            if client.name not in _LOYAL:
                cluster.network.break_connections(client.name, leader.name)
                cluster.network.block(client.name, leader.name)
        await asyncio.sleep(1.6)
        text = f"{leader.name} still leads term {term} 1.6 s after it lost its majority"
        cluster.expect(not leader.is_leader or term_of(leader) != term, "stubborn", text)
        cluster.network.heal()
        await asyncio.sleep(1.0)


async def steady(cluster: SimCluster) -> None:
    """Workers that extend in time keep their leases while leaders are killed or frozen."""
    await asyncio.sleep(1.5)
    end = cluster.world.now + cluster.plan.seconds
    while cluster.world.now < end:
        leader = await require_leader(cluster)
        assert leader.process is not None
        if cluster.random.random() < 0.5:
            await leader.crash_for(0.5)
        else:
            cluster.world.note(f"{leader.name} is frozen")
            await leader.process.pause_for(1.2)
        await asyncio.sleep(3.0)


async def short_freezes(cluster: SimCluster) -> None:
    """The leader freezes too briefly for an election. Leases with pending extensions survive."""
    async for leader in leaders(cluster, rounds=5, warm_up=3.2):
        assert leader.process is not None
        await leader.process.pause_for(cluster.random.uniform(0.36, 0.4))
        await asyncio.sleep(0.7)


async def takeovers(cluster: SimCluster) -> None:
    """Leaders die while disks are slow. A new leader must not serve reads before it commits."""
    await asyncio.sleep(0.8)
    for _ in range(4):
        for node in cluster.nodes:
            node.disk.slowness = 100.0
        await asyncio.sleep(cluster.random.uniform(0.3, 0.8))
        leader = await require_leader(cluster)
        for client in cluster.random.sample(cluster.clients, 4):
            client.restart()  # Its pending responses will have no recipient.
            await asyncio.sleep(0.06)
        await leader.crash_for(0.6)
        await asyncio.sleep(0.5)


async def no_majority(cluster: SimCluster) -> None:
    """All nodes are partitioned for longer than a call's timeout, so outcomes are unknown."""
    async for leader in leaders(cluster, rounds=3, warm_up=0.8):
        for client in cluster.clients[::2]:  # These reach the leader only through another node.
            cluster.network.block(client.name, leader.name)
            cluster.network.break_connections(client.name, leader.name)
        for node in cluster.nodes:
            node.disk.slowness = cluster.random.choice((1.0, 60.0))
        await asyncio.sleep(1.5)
        current = await require_leader(cluster)
        for other in others(cluster, current):  # Entries reach them, but their acks are lost.
            cluster.network.block(other.name, current.name)
        await asyncio.sleep(cluster.random.uniform(0.02, 0.1))
        breaks = cluster.random.random() < 0.6
        for node in cluster.nodes:
            for other in others(cluster, node):
                if breaks:
                    cluster.network.break_connections(node.name, other.name)
            separate(cluster, [node], others(cluster, node))
        await asyncio.sleep(cluster.random.uniform(2.2, 2.8))
        for node in cluster.nodes:
            node.disk.slowness = 1.0
        cluster.network.heal()
        await asyncio.sleep(cluster.random.uniform(1.0, 1.5))


async def left_behind(cluster: SimCluster) -> None:
    """A candidate increments its term and is partitioned before it gets any vote.

    The leader continues in the older term, and must adopt the newer one when the candidate returns.
    """
    async for leader in leaders(cluster, rounds=3, warm_up=1.0):
        term, rest = term_of(leader), others(cluster, leader)
        separate(cluster, [leader], rest)
        deadline = cluster.world.now + 0.8
        ahead: list[SimNode] = []
        while not ahead and cluster.world.now < deadline:
            await asyncio.sleep(0.0002)
            ahead = [node for node in rest if term_of(node) > term]
        cluster.network.heal()
        for node in ahead[:1]:
            cluster.world.reach(Goal.SCRIPTED_FAULT)
            cluster.world.note(f"{node.name} is left alone in term {term_of(node)}")
            separate(cluster, [node], others(cluster, node))
        await asyncio.sleep(1.0)
        cluster.network.heal()
        await asyncio.sleep(1.0)


async def usurpers(cluster: SimCluster) -> None:
    """A voter loses power right after voting, and then meets another candidate of that term."""
    async for leader in leaders(cluster, rounds=3, warm_up=1.0):
        rival, *rest = others(cluster, leader)
        # The rival is isolated while the others elect a leader in the next term.
        separate(cluster, [rival], [leader, *rest])
        leader.restart()
        voters = {node.name: term_of(node) for node in (leader, *rest)}
        deadline = cluster.world.now + 4.0
        winner: SimNode | None = None
        while winner is None and cluster.world.now < deadline:
            await asyncio.sleep(0.001)
            for node in (leader, *rest):
                if node.is_elected and term_of(node) > voters[node.name]:
                    winner = node
        if winner is not None:
            cluster.world.reach(Goal.SCRIPTED_FAULT)
            cluster.world.note(f"{winner.name} has won; its voters lose power")
            for node in (leader, *rest):
                if node is not winner:
                    node.lose_power(Keep.NOTHING)
                    node.start()
            cluster.network.heal()
            separate(cluster, [winner], others(cluster, winner))
            await asyncio.sleep(2.0)
        cluster.network.heal()
        await asyncio.sleep(1.0)


async def single_gateway(cluster: SimCluster) -> None:
    """All clients go through one follower, which loses the leader's responses.

    The follower is then partitioned until the clients' deadlines have passed. The forwarded calls
    were committed, so their outcome must be reported as unknown.
    """
    async for leader in leaders(cluster, rounds=3, warm_up=0.8):
        gateway = others(cluster, leader)[0]
        cluster.world.note(f"{gateway.name} is the only node that clients reach")
        for client in cluster.clients:
            for node in others(cluster, gateway):
                cluster.network.block(client.name, node.name)
                cluster.network.break_connections(client.name, node.name)
        await asyncio.sleep(1.5)
        cluster.network.block(leader.name, gateway.name)
        await asyncio.sleep(cluster.random.uniform(0.05, 0.2))
        for node in others(cluster, gateway):
            cluster.network.give_up(gateway.name, node.name)
        separate(cluster, [gateway], others(cluster, gateway))
        await asyncio.sleep(2.0)
        cluster.network.heal()
        await asyncio.sleep(1.0)
