"""Scenarios with dead connections, which must be replaced, and slow ones, which must be kept."""

import asyncio
from collections.abc import Generator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import combinations
from typing import Final

from raftq.consensus.background.pausable import pause
from raftq.protocol.errors import RaftqError
from raftq.selftest.history import Outcome
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.environment.network import ConnectionEnd
from raftq.selftest.simulation.harness.cluster import ScenarioAbandoned, SimCluster
from raftq.selftest.simulation.harness.installation import SimInstallation
from raftq.selftest.simulation.harness.node import PEER_PORT, SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    others,
    require_leader,
    the_leader,
    wait_until,
)
from raftq.selftest.workload import QUEUES, ClientContext

WALL_ERROR_MS: Final = 400.0
"""A leader carries wall time through an outage on its monotonic clock, which may run 2% fast."""

_REPLACE_SECONDS: Final = 10.0
"""The nodes must replace a dead link within this time."""
_SERVICE_SECONDS: Final = 6.0
"""Once the nodes are connected, every client must be served within this time."""
_FAILOVER_SECONDS: Final = 3.0
_IDLE_SECONDS: Final = 3.0
"""A client must close a connection within this time after a request that got no response."""
_LONG_SECONDS: Final = 12.0
"""The duration of a slow transfer or install, which no silent connection would survive."""
_BYTES_PER_SECOND: Final = 10_000
_LARGE_QUEUE: Final = "large"


# ---------------------------------------------------------------- dead connections


async def dead_links(cluster: SimCluster) -> None:
    """All connections die, or those of one node. The same may happen to their replacements."""
    for is_total in cluster.random.sample((True, True, False), 3):
        await _require_links(cluster)
        victim = cluster.random.choice(cluster.nodes).name
        _silence(cluster, [end for end in cluster.network.ends if is_total or end.host == victim])
        await _expect_new_links(cluster)
        await _expect_service(cluster)


async def dead_follower_links(cluster: SimCluster) -> None:
    """The links between followers die unnoticed, and the next election needs them."""
    leader = await _require_links(cluster)
    _silence(cluster, _peer_ends(cluster, others(cluster, leader)))
    delay_seconds = cluster.random.choice((0.0, cluster.random.uniform(0, 5), _REPLACE_SECONDS))
    await asyncio.sleep(delay_seconds)
    leader.kill()
    seconds = _REPLACE_SECONDS - delay_seconds + _FAILOVER_SECONDS
    text = f"the followers elected no leader within {seconds:.1f} s"
    cluster.expect(await the_leader(cluster, seconds) is not None, "dead-link-kept", text)


async def dead_clients(cluster: SimCluster) -> None:
    """A firewall drops the connections of clients more often than there are nodes to try."""

    async def produce(context: ClientContext) -> None:
        for _ in range(len(cluster.nodes) + 2):
            await _expect_enqueue(cluster, context, QUEUES[0], b"", _SERVICE_SECONDS)
            await asyncio.sleep(_IDLE_SECONDS)
            hosts = {client.name for client in cluster.clients}
            ends = [end for end in cluster.network.ends if end.host in hosts]
            kept = [end.peer.host for end in ends if end.host == "idle" and end.swallowed_bytes]
            text = f"an idle client keeps its unanswered connections to {kept}"
            cluster.expect(not kept, "dead-connection-kept", text)
            _silence(cluster, ends)

    await _require_links(cluster)
    cluster.start_client("idle", produce, is_recorded=True)
    idle = cluster.clients[-1]
    await wait_until(cluster, lambda: idle.is_finished, 80.0)
    await _expect_service(cluster)


async def dead_in_groups(installation: SimInstallation) -> None:
    """The connections of clients to all groups die repeatedly, and finally those of nodes too."""
    home, network = installation.groups[0], installation.network
    for _ in home.nodes:
        _silence(home, [end for end in network.ends if end.port != PEER_PORT])
        await asyncio.sleep(_IDLE_SECONDS)
    _silence(home, network.ends)
    await asyncio.gather(*map(_expect_new_links, installation.groups))
    acknowledged = installation.programs.acknowledged
    known = len(acknowledged)
    is_served = await wait_until(home, lambda: len(acknowledged) > known, _SERVICE_SECONDS)
    home.expect(is_served, "client-stalled", f"no enqueue succeeded for {_SERVICE_SECONDS:g} s")


def _silence(cluster: SimCluster, ends: Sequence[ConnectionEnd]) -> None:
    cluster.world.note(f"connections of {sorted({end.host for end in ends})} die silently")
    for end in ends:
        cluster.network.silence(end)


async def _expect_new_links(cluster: SimCluster) -> None:
    is_linked = await wait_until(cluster, lambda: _is_linked(cluster), _REPLACE_SECONDS)
    text = f"the nodes did not replace their dead links within {_REPLACE_SECONDS:g} s"
    cluster.expect(is_linked, "dead-link-kept", text)


async def _expect_service(cluster: SimCluster) -> None:
    known = len(cluster.history)

    def stalled() -> list[str]:
        calls = cluster.history.operations[known:]
        served = {call.client.partition(".")[0] for call in calls if call.outcome is Outcome.OK}
        return sorted(
            {client.name for client in cluster.clients if not client.is_finished} - served
        )

    await wait_until(cluster, lambda: not stalled(), _SERVICE_SECONDS, 0.1)
    text = f"no call of {stalled()} succeeded for {_SERVICE_SECONDS:g} s"
    cluster.expect(not stalled(), "client-stalled", text)


async def _expect_enqueue(
    cluster: SimCluster, context: ClientContext, queue: str, payload: bytes, seconds: float
) -> None:
    try:
        await context.client.enqueue(queue, payload, attempts_max=1, timeout=seconds)
    except RaftqError as error:
        cluster.expect(False, "client-stalled", f"a healthy cluster failed an enqueue: {error!r}")


# ---------------------------------------------------------------- connections that are alive


async def low_bandwidth(cluster: SimCluster) -> None:
    """A large task crosses slow links as a request, as a log entry, and in a snapshot."""
    leader = await _require_links(cluster)
    follower = others(cluster, leader)[0]
    for node in cluster.nodes:
        cluster.network.throttle(node.name, follower.name, _BYTES_PER_SECOND)
        cluster.network.throttle(node.name, "uploader", _BYTES_PER_SECOND)

    async def upload(context: ClientContext) -> None:
        payload = context.random.randbytes(int(_LONG_SECONDS * _BYTES_PER_SECOND))
        # Find the leader first, so that the slow follower does not forward the large task.
        await _expect_enqueue(cluster, context, _LARGE_QUEUE, b"", _SERVICE_SECONDS)
        # The timeout leaves no time for a second copy.
        await _expect_enqueue(cluster, context, _LARGE_QUEUE, payload, 1.5 * _LONG_SECONDS)

    cluster.other_queues.add(_LARGE_QUEUE)
    with _keeping_links(cluster):
        cluster.start_client("uploader", upload)
        uploader = cluster.clients[-1]
        await wait_until(cluster, lambda: uploader.is_finished, 2 * _LONG_SECONDS)
        await _expect_catch_up(cluster, follower)
    await _restart_behind_log(cluster, follower)
    await _require_links(cluster)
    with _keeping_links(cluster):
        await _expect_catch_up(cluster, follower)


async def brief_pauses(cluster: SimCluster) -> None:
    """Each node is paused for two seconds, at any point between two pings."""
    await _require_links(cluster)
    with _keeping_links(cluster):
        for node in cluster.random.sample(cluster.nodes, len(cluster.nodes)):
            await asyncio.sleep(cluster.random.uniform(0.5, 4.0))
            assert node.process is not None
            await node.process.pause_for(2.0)
        await asyncio.sleep(_REPLACE_SECONDS)


async def long_install(cluster: SimCluster, *, is_blocking: bool = False) -> None:
    """A follower ignores Raft messages for a long time, because it installs a snapshot.

    If the install blocks its event loop, it may lose its links, but needs no second snapshot.
    """
    follower = others(cluster, await _require_links(cluster))[0]
    await _restart_behind_log(cluster, follower)
    await wait_until(cluster, lambda: follower.replica is not None, 1.0, 0.0001)
    replica, process = follower.replica, follower.process
    assert replica is not None and process is not None
    on_load = replica.snapshotter.on_load
    step_seconds = _LONG_SECONDS if is_blocking else cluster.random.choice((0.01, 0.1, 0.3))

    def load_slowly() -> None:
        on_load()
        if replica.router.is_installing:  # Otherwise it loads its own snapshot at startup.
            cluster.world.reach(Goal.SCRIPTED_FAULT)
            for _ in range(round(_LONG_SECONDS / step_seconds)):
                process.spent += step_seconds
                pause()

    replica.snapshotter.on_load = load_slowly
    await wait_until(cluster, lambda: replica.router.is_installing, _REPLACE_SECONDS)
    before = cluster.observer.transfers[follower.node_id]
    with nullcontext() if is_blocking else _keeping_links(cluster):
        await _expect_catch_up(cluster, follower)
    repeats = cluster.observer.transfers[follower.node_id] - before
    cluster.expect(not repeats, "one-transfer", f"{follower.name} got {repeats} more snapshots")


async def _restart_behind_log(cluster: SimCluster, node: SimNode) -> None:
    """Keep a node down until it needs a snapshot."""
    last_index = max(replica.log.last_index for replica in cluster.replicas)
    node.kill()

    def is_compacted() -> bool:
        return all(replica.log.first_index > last_index + 1 for replica in cluster.replicas)

    if not await wait_until(cluster, is_compacted, 60.0):
        raise ScenarioAbandoned("the log was not compacted")
    node.start()


async def _expect_catch_up(cluster: SimCluster, node: SimNode) -> None:
    index = max(replica.engine.applied_index for replica in cluster.replicas)

    def has_caught_up() -> bool:
        return node.replica is not None and node.replica.engine.applied_index >= index

    seconds = 4 * _LONG_SECONDS
    text = f"{node.name} did not reach index {index} within {seconds:g} s"
    cluster.expect(await wait_until(cluster, has_caught_up, seconds), "not-caught-up", text)


@contextmanager
def _keeping_links(cluster: SimCluster) -> Generator[None]:
    ends = _peer_ends(cluster, cluster.nodes)
    yield
    closed = [f"{end.host}>{end.peer.host}" for end in ends if end.is_closed]
    cluster.expect(not closed, "live-link-closed", f"links that worked were closed: {closed}")


# ---------------------------------------------------------------- peer links


async def _require_links(cluster: SimCluster) -> SimNode:
    """Return the leader once all nodes are connected, or abandon the scenario."""
    await asyncio.sleep(1.0 + cluster.random.random())
    if not await wait_until(cluster, lambda: _is_linked(cluster), _REPLACE_SECONDS):
        raise ScenarioAbandoned("the nodes are not all connected")
    return await require_leader(cluster)


def _is_linked(cluster: SimCluster) -> bool:
    """Return whether each pair of nodes has one working connection, and no other."""
    return all(
        [end.is_silenced for end in _peer_ends(cluster, pair)] == [False, False]
        for pair in combinations(cluster.nodes, 2)
    )


def _peer_ends(cluster: SimCluster, nodes: Sequence[SimNode]) -> list[ConnectionEnd]:
    hosts = {node.name for node in nodes}
    ends = cluster.network.ends
    return [end for end in ends if end.port == PEER_PORT and {end.host, end.peer.host} <= hosts]
