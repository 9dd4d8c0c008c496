"""The state of one node diverges; the cluster must notice it and stop that node only.

The fault changes only the state hash, so all replies stay correct and the usual checks still apply.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq.consensus.health.divergence import DISPUTE_GRACE_SECONDS
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.harness.observer import Inside
from raftq.selftest.simulation.scenarios.cluster_faults import (
    caught_up,
    others,
    settled,
    the_leader,
)

_DETECTION_SECONDS: Final = 2.5
"""A node that disagrees with a running majority stops within this virtual time."""
_FALL_BEHIND_SECONDS: Final = 10.0


async def diverged(cluster: SimCluster) -> None:
    """A diverged node stops, cannot restart on its data directory, and can be rebuilt."""
    leader = await _established_leader(cluster)
    if leader is None:
        return
    victim = cluster.random.choice((leader, others(cluster, leader)[0]))
    _plant(cluster, victim)
    await _expect_stop(cluster, victim)
    if not victim.is_up:
        victim.start()
        await asyncio.sleep(0.2)
        text = f"{victim.name} runs again on a data directory that has diverged"
        cluster.expect(not victim.is_up, "diverged-restart", text)
    await _rebuild(cluster, victim)


async def disputed(cluster: SimCluster) -> None:
    """Without a majority for any hash, no node serves, stops, or spreads its state."""
    leader = await _established_leader(cluster)
    if leader is None or leader.replica is None:
        return
    followers, log = others(cluster, leader), leader.replica.log
    absent = followers[: len(followers) // 2]
    present = [leader, *followers[len(absent) :]]
    for node in absent:
        node.kill()
    absent_index = log.last_index
    await _until(lambda: log.first_index > absent_index + 1, _FALL_BEHIND_SECONDS)
    victim = cluster.random.choice(present)
    _plant(cluster, victim)
    await asyncio.sleep(_DETECTION_SECONDS + DISPUTE_GRACE_SECONDS)
    for node in present:
        cluster.expect(node.is_up, "wrongly-blamed", f"{node.name} stopped without a majority")
        is_serving = node.replica is not None and _is_serving(node.replica)
        cluster.expect(not is_serving, "disputed-service", f"{node.name} serves a disputed state")
    for node in absent:
        node.start()
    await asyncio.sleep(1.0)
    for node in absent:
        has_copy = node.replica is not None and node.replica.base_index > absent_index
        text = f"{node.name} received a snapshot of a disputed state"
        cluster.expect(not has_copy, "disputed-snapshot", text)
    # The operator stops the node that is wrong, which releases the snapshots.
    victim.kill()
    for node in absent:
        await caught_up(cluster, node)
    await _rebuild(cluster, victim)


async def _established_leader(cluster: SimCluster) -> SimNode | None:
    await asyncio.sleep(cluster.random.uniform(1.0, 2.0))
    await settled(cluster)
    return await the_leader(cluster)


def _plant(cluster: SimCluster, node: SimNode) -> None:
    assert node.replica is not None
    cluster.world.note(f"the state of {node.name} diverges")
    node.replica.watcher = None  # The observer would report the planted difference itself.
    machine: Inside = node.replica.machine
    machine._table.hash ^= 1


def _is_serving(replica: RaftReplica) -> bool:
    return replica.is_leader or replica.view().not_ready_reason is None


async def _expect_stop(cluster: SimCluster, victim: SimNode) -> None:
    await _until(lambda: not victim.is_up, _DETECTION_SECONDS)
    text = f"{victim.name} still runs {_DETECTION_SECONDS:g} s after its state diverged"
    cluster.expect(not victim.is_up, "diverged-service", text)
    for node in others(cluster, victim):
        cluster.expect(node.is_up, "wrongly-blamed", f"{node.name} stopped with the majority")


async def _rebuild(cluster: SimCluster, node: SimNode) -> None:
    node.kill()
    node.wipe()
    node.start()
    await caught_up(cluster, node)


async def _until(holds: Callable[[], bool], seconds: float) -> None:
    deadline = asyncio.get_running_loop().time() + seconds
    while not holds() and asyncio.get_running_loop().time() < deadline:
        await asyncio.sleep(0.02)
