"""Schedules fire while leaders die, freeze or are partitioned at the time of a tick."""

import asyncio
from contextlib import suppress
from itertools import permutations
from typing import Final

from raftq.protocol.errors import OutcomeUnknown, UnavailableError
from raftq.selftest.memory_files import Keep
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    bring_back,
    may_lose_node,
    others,
    pause,
    require_leader,
    separate,
    vary_disks,
)
from raftq.selftest.workload import ClientContext

_EVERY_SECONDS: Final = {"ticks-steady": 1.0, "ticks-odd": 1.7}
"""The interval of each schedule, whose queue has the same name."""

_SET_AGAIN_SECONDS: Final = 1.2


async def schedules(cluster: SimCluster) -> None:
    """Each tick fires exactly once, although the leader suffers a fault at most ticks."""
    cluster.start_client("owner", _update_schedules, is_recorded=True)
    end = cluster.world.now + cluster.plan.seconds
    returning: list[asyncio.Task[None]] = []
    await asyncio.sleep(1.5)
    while cluster.world.now < end:
        leader = await require_leader(cluster)
        await _until_about_a_tick(cluster, leader)
        if leader.is_up and may_lose_node(cluster):
            returning += await _inject_fault(cluster, leader)
        await pause(cluster, 0.3)
        vary_disks(cluster)
    await asyncio.gather(*returning)


async def _update_schedules(context: ClientContext) -> None:
    """Keep updating the schedules' payloads, which must not affect ticks."""
    number = 0
    while not context.is_stopping():
        number += 1
        payload = b"%d" % number
        for name, seconds in _EVERY_SECONDS.items():
            with suppress(UnavailableError, OutcomeUnknown):
                await context.client.set_schedule(name, name, payload, every=seconds, missed="all")
        await context.pause(_SET_AGAIN_SECONDS)


async def _until_about_a_tick(cluster: SimCluster, leader: SimNode) -> None:
    """Sleep until about the next tick, when it is being proposed or written."""
    replica = leader.replica
    next_at_ms = None if replica is None else replica.machine.schedules.next_at_ms()
    if replica is None or next_at_ms is None:
        await asyncio.sleep(0.2)
        return
    seconds = (next_at_ms - replica.wall_ms) / 1_000 + cluster.random.uniform(-0.02, 0.06)
    await asyncio.sleep(max(seconds, 0.0))


async def _inject_fault(cluster: SimCluster, leader: SimNode) -> list[asyncio.Task[None]]:
    """Inject a fault into the leader, and return any tasks that will restart it."""
    event = cluster.random.choice(("kill", "power", "cut", "freeze", "stop", "split"))
    cluster.world.note(f"{leader.name} at a tick: {event}")
    if event == "cut":
        separate(cluster, [leader], others(cluster, leader))
        await pause(cluster, 0.8)
        cluster.network.heal()
    elif event == "freeze" and leader.process is not None:
        # Stay below a second: a new leader without clock readings for that long may fall behind.
        await leader.process.pause_for(cluster.random.uniform(0.1, 0.9))
    elif event == "split":
        for first, second in permutations(cluster.nodes, 2):
            cluster.network.block(first.name, second.name)
        await asyncio.sleep(cluster.random.uniform(1.5, 3.0))
        cluster.network.heal()
    elif event == "stop":
        leader.request_stop()
        return [asyncio.create_task(_restart(cluster, leader))]
    else:
        keep = cluster.random.choice((Keep.NOTHING, Keep.EVERYTHING)) if event == "power" else None
        leader.crash(keep)
        return [asyncio.create_task(bring_back(cluster, leader, 0.4))]
    return []


async def _restart(cluster: SimCluster, node: SimNode) -> None:
    """Restart a node once it has stopped, unless another fault has already restarted it."""
    starts = node.starts
    while node.is_up and node.starts == starts:
        await asyncio.sleep(0.05)
    await bring_back(cluster, node, 0.2)
