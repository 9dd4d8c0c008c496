"""Scenarios that inject faults at random times. Other modules have the scripted scenarios."""

import asyncio
from typing import Final

from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.scenarios.cluster_faults import (
    attempts,
    break_some,
    bring_back,
    crash,
    disturb_network,
    fail_sync,
    fault_rounds,
    freeze,
    kept,
    lose_files,
    may_lose_node,
    partition,
    pause,
    separate,
    some_up,
    starve,
    vary_disks,
)

_STOP_SECONDS: Final = 3.0

_MIXED: Final = {
    **dict.fromkeys(("kill", "power", "cut", "break", "slow", "freeze", "disk", "client"), 2),
    **dict.fromkeys(("sync", "missing", "starve"), 1),
    "heal": 4,
}


async def calm(cluster: SimCluster) -> None:
    await asyncio.sleep(cluster.plan.seconds)


async def crashes(cluster: SimCluster) -> None:
    """Processes are killed, one after another and several at once, in the middle of writes."""
    async for in_background in fault_rounds(cluster, warm_up=pause(cluster, 1.0)):
        node = some_up(cluster)
        if node is not None:
            await crash(cluster, node, power=False)
            back = bring_back(cluster, node, cluster.random.choice((0.05, 0.3, 1.0)))
            in_background(back)
        if cluster.random.random() < 0.2:
            cluster.random.choice(cluster.clients).restart()
        await pause(cluster, 0.4)


async def power_loss(cluster: SimCluster) -> None:
    async for in_background in fault_rounds(cluster, warm_up=pause(cluster, 1.0)):
        vary_disks(cluster)
        node = some_up(cluster)
        if node is not None and may_lose_node(cluster):
            await crash(cluster, node, power=True)
            in_background(bring_back(cluster, node, 0.3))
        await pause(cluster, 0.3)


async def blackout(cluster: SimCluster) -> None:
    """The whole cluster loses power at once, and the nodes return at random times."""
    for _ in attempts(cluster, max(1, int(cluster.plan.seconds / 2.5))):
        vary_disks(cluster)
        await asyncio.sleep(cluster.random.uniform(0.8, 2.0))
        up = [node for node in cluster.nodes if node.is_up]
        if cluster.random.random() < 0.5:
            await crash(cluster, cluster.random.choice(up), power=True)
        for node in up:
            if node.is_up:
                node.lose_power(kept(cluster.random))
        await asyncio.gather(*(bring_back(cluster, node, 0.2) for node in cluster.nodes))


async def partitions(cluster: SimCluster) -> None:
    async for _ in fault_rounds(cluster, warm_up=pause(cluster, 0.8)):
        event = cluster.random.choice(("cut", "cut", "break", "break", "slow", "freeze"))
        if event == "freeze":
            await freeze(cluster, cluster.random.uniform(0.2, 1.0))
        else:
            await disturb_network(cluster, event)
        await pause(cluster, 0.3)


async def flapping(cluster: SimCluster) -> None:
    """Connections between nodes break constantly, so responses to executed calls are lost."""
    async for _ in fault_rounds(cluster, warm_up=pause(cluster, 0.5)):
        break_some(cluster)
        await pause(cluster, 0.06)


async def bad_disks(cluster: SimCluster) -> None:
    """Disks are slow, hung, full or failing, or lose files. Stopped nodes may also reboot."""
    async for _ in fault_rounds(cluster, warm_up=pause(cluster, 0.8)):
        node = cluster.random.choice(cluster.nodes)
        event = cluster.random.choice(
            ("slow", "hang", "error", "error", "reserve", "full", "starve", "missing", "power")
        )
        cluster.world.note(f"{node.name} disk: {event}")
        if event == "slow":
            node.disk.slowness = cluster.random.choice((20.0, 200.0))
        elif event == "hang":
            node.disk.hang(cluster.random.choice((0.5, 1.5, 4.0)))
        elif event == "error":
            node.disk.syncs_to_fail = 1
        elif event == "reserve":
            node.disk.is_full = True
        elif event == "starve":
            await starve(cluster, node)
        elif event == "missing":
            await lose_files(cluster, node)
        elif event == "power":
            node.lose_power(kept(cluster.random))
        else:
            node.disk.files.capacity_bytes = node.disk.files.used_bytes() + 500
        await pause(cluster, 0.6)
        node.disk.slowness, node.disk.syncs_to_fail, node.disk.is_full = 1.0, 0, False
        node.disk.files.capacity_bytes = None
        for each in cluster.nodes:
            if not each.is_up:
                if cluster.random.random() < 0.5:
                    each.lose_power(kept(cluster.random))
                each.start()
        await pause(cluster, 0.5)


async def lagging(cluster: SimCluster) -> None:
    """Followers are away until only a snapshot helps them; nodes die while it is on its way."""
    async for in_background in fault_rounds(cluster, warm_up=asyncio.sleep(0.8)):
        node = cluster.random.choice(cluster.nodes)
        if cluster.random.random() < 0.5:
            separate(cluster, [node], [other for other in cluster.nodes if other is not node])
            await asyncio.sleep(cluster.random.uniform(0.3, 1.2))
            cluster.network.heal()
        elif node.is_up:
            await crash(cluster, node, power=cluster.random.random() < 0.3)
            await asyncio.sleep(cluster.random.uniform(0.1, 1.0))
            node.start_if_down()
        await asyncio.sleep(cluster.random.uniform(0.0, 0.3))
        if cluster.random.random() < 0.5:
            break_some(cluster)
        second = some_up(cluster)
        if second is not None and cluster.random.random() < 0.5:
            await crash(cluster, second, power=False)
            in_background(bring_back(cluster, second, 0.3))
        await pause(cluster, 0.2)


async def rolling_restart(cluster: SimCluster) -> None:
    await asyncio.sleep(1.0)
    for node in list(cluster.nodes):
        if node.is_up:
            node.request_stop()
            started_at = cluster.world.now
            deadline = cluster.world.now + cluster.plan.settings.drain_seconds + 2.0
            while node.is_up and cluster.world.now < deadline:
                await asyncio.sleep(0.05)
            seconds = cluster.world.now - started_at
            text = f"{node.name} took {seconds:.1f} s to hand over and to stop"
            cluster.expect(seconds < _STOP_SECONDS, "slow-stop", text)
            node.kill()
            await bring_back(cluster, node, 0.1)
        await asyncio.sleep(cluster.random.uniform(0.6, 1.5))


async def freezes(cluster: SimCluster) -> None:
    """Nodes and clients freeze for longer than election timeouts and leases."""
    async for in_background in fault_rounds(cluster, warm_up=pause(cluster, 0.5)):
        seconds = cluster.random.choice((0.1, 0.5, 1.5, 4.0)) * cluster.random.uniform(0.5, 1.5)
        in_background(freeze(cluster, seconds))
        if cluster.random.random() < 0.5:
            cluster.random.choice(cluster.clients).restart()
        await pause(cluster, 0.8)


async def mixed(cluster: SimCluster) -> None:
    async for in_background in fault_rounds(cluster, warm_up=pause(cluster, 0.6)):
        (event,) = cluster.random.choices(list(_MIXED), list(_MIXED.values()))
        node = some_up(cluster)
        if event in ("kill", "power") and node is not None:
            await crash(cluster, node, power=event == "power")
            in_background(bring_back(cluster, node, 0.5))
        elif event == "cut":
            partition(cluster)
        elif event in ("break", "slow", "heal"):
            await disturb_network(cluster, event)
        elif event == "freeze":
            in_background(freeze(cluster, cluster.random.uniform(0.1, 2.0)))
        elif event == "disk" and node is not None:
            node.disk.slowness = cluster.random.choice((1.0, 1.0, 30.0))
            if cluster.random.random() < 0.2:
                node.disk.hang(cluster.random.choice((0.5, 2.0)))
        elif event == "sync" and node is not None:
            in_background(fail_sync(cluster, node))
        elif event == "missing" and node is not None:
            in_background(lose_files(cluster, node))
        elif event == "starve" and node is not None:
            in_background(starve(cluster, node))
        elif event == "client":
            cluster.random.choice(cluster.clients).restart()
        await pause(cluster, 0.25)
