"""The state of one node diverges; the cluster must notice it and stop that node only.

The fault changes only the state hash, so all replies stay correct and the usual checks still apply.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.consensus.health.divergence import DISPUTE_GRACE_SECONDS
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.core.state.effects import Applied
from raftq.protocol.errors import CommitTimeout
from raftq.selftest.patching import Inside
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    caught_up,
    others,
    require_leader,
    restart_empty,
    settled,
    wait_until,
)

_DETECTION_SECONDS: Final = 2.5
"""A node that disagrees with a running majority stops within this virtual time."""
_REBUILD_SECONDS: Final = 15.0
_FALL_BEHIND_SECONDS: Final = 10.0


async def diverged(cluster: SimCluster) -> None:
    """A diverged node stops, cannot restart on its data directory, and can be rebuilt."""
    leader = await _established_leader(cluster)
    victim = cluster.random.choice((leader, others(cluster, leader)[0]))
    await _diverge_and_expect_stop(cluster, victim)
    if not victim.is_up:
        victim.start()
        await wait_until(cluster, lambda: not victim.is_up, _DETECTION_SECONDS)
        text = f"{victim.name} runs again on a data directory that has diverged"
        cluster.expect(not victim.is_up, "diverged-restart", text)
    restart_empty(victim)
    await caught_up(cluster, victim)


async def disputed(cluster: SimCluster) -> None:
    """Without a majority for any hash, no node serves, stops, or spreads its state."""
    leader = await _established_leader(cluster)
    assert leader.replica is not None
    followers, log = others(cluster, leader), leader.replica.log
    absent = followers[: len(followers) // 2]
    present = [leader, *followers[len(absent) :]]
    for node in absent:
        node.kill()
    absent_index = log.last_index
    await wait_until(cluster, lambda: log.first_index > absent_index + 1, _FALL_BEHIND_SECONDS)
    victim = cluster.random.choice(present)
    _corrupt_hash(cluster, victim)
    await asyncio.sleep(_DETECTION_SECONDS + DISPUTE_GRACE_SECONDS)
    for node in present:
        cluster.expect(node.is_up, "wrongly-blamed", f"{node.name} stopped without a majority")
        is_serving = node.is_leader or node.is_ready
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
    restart_empty(victim)
    await caught_up(cluster, victim)


async def resolved(cluster: SimCluster) -> None:
    """An operator ends a dispute in which no two states agree, while nodes lose power."""
    await _established_leader(cluster)
    random = cluster.random
    winner = random.choice(cluster.nodes)
    losers = others(cluster, winner)
    if random.random() < 0.5:  # One node has diverged and stopped before the dispute.
        await _diverge_and_expect_stop(cluster, losers[0])
    for number, node in enumerate(losers):
        if node.is_up:
            _corrupt_hash(cluster, node, bits=2 << number)  # Each node gets a different hash.
    await asyncio.sleep(_DETECTION_SECONDS + DISPUTE_GRACE_SECONDS)
    replica, process = winner.replica, winner.process
    assert replica is not None and process is not None
    for node in cluster.nodes:
        _watch_rebuild(cluster, node)
    process.call_soon(lambda: process.create_task(_resolve_in_favour_of(replica)))
    await wait_until(cluster, lambda: _is_rebuilt(winner), _REBUILD_SECONDS)
    for node in random.sample(cluster.nodes, random.randint(0, 2)):
        await asyncio.sleep(random.choice((0.0, random.uniform(0.0, 0.3))))
        node.lose_power(random)
    cluster.start_nodes()
    await wait_until(cluster, lambda: all(map(_is_rebuilt, cluster.nodes)), _REBUILD_SECONDS)
    for node in cluster.nodes:
        cluster.expect(_is_rebuilt(node), "unresolved", f"{node.name} lacks the chosen state")


async def _resolve_in_favour_of(replica: RaftReplica) -> None:
    deadline = asyncio.get_running_loop().time() + _REBUILD_SECONDS
    with suppress(CommitTimeout):  # The scenario checks each node itself.
        await replica.resolve_dispute(replica.config.node, deadline)


class _RebuildWatch:
    """Checks that a node keeps its log, and hides its state until that is the chosen one."""

    def __init__(self, cluster: SimCluster, node: SimNode) -> None:
        self._cluster = cluster
        self._node = node
        self._watch = cluster.observer.watches[node.name]
        self._committed_index = 0

    def after_tick(self) -> None:
        engine = self._watch.replica.engine
        text = f"{self._node.name} dropped the committed entry {self._committed_index}"
        self._cluster.expect(engine.log.last_index >= self._committed_index, "dropped-log", text)
        self._committed_index = min(engine.commit_index, engine.log.last_index)
        if _is_rebuilt(self._node):
            self._watch.after_tick()

    def notice_snapshot(self) -> None:
        if _is_rebuilt(self._node):
            self._watch.notice_snapshot()

    def after_entry(self, index: int, entry: bytes, applied: Applied) -> None:
        if _is_rebuilt(self._node):
            self._watch.after_entry(index, entry, applied)


def _watch_rebuild(cluster: SimCluster, node: SimNode) -> None:
    """Attach a `_RebuildWatch` to the node's current process and to every later one."""
    observe = node.on_started

    def on_started(_: SimNode) -> None:
        observe(node)
        assert node.replica is not None
        node.replica.watcher = _RebuildWatch(cluster, node)

    node.on_started = on_started
    if node.replica is not None:
        node.replica.watcher = _RebuildWatch(cluster, node)


def _is_rebuilt(node: SimNode) -> bool:
    return node.replica is not None and node.replica.divergence.generation == 1


async def _established_leader(cluster: SimCluster) -> SimNode:
    await asyncio.sleep(cluster.random.uniform(1.0, 2.0))
    await settled(cluster)
    return await require_leader(cluster)


def _corrupt_hash(cluster: SimCluster, node: SimNode, bits: int = 1) -> None:
    assert node.replica is not None
    cluster.world.note(f"the state of {node.name} diverges")
    node.replica.watcher = None  # The observer would report the planted difference itself.
    machine: Inside = node.replica.machine
    machine._table.hash ^= bits
    cluster.world.reach(Goal.FAULT)


async def _diverge_and_expect_stop(cluster: SimCluster, victim: SimNode) -> None:
    _corrupt_hash(cluster, victim)
    await wait_until(cluster, lambda: not victim.is_up, _DETECTION_SECONDS)
    text = f"{victim.name} still runs {_DETECTION_SECONDS:g} s after its state diverged"
    cluster.expect(not victim.is_up, "diverged-service", text)
    for node in others(cluster, victim):
        cluster.expect(node.is_up, "wrongly-blamed", f"{node.name} stopped with the majority")
