"""A scripted five-node scenario in which an ack from an earlier term arrives late.

Random faults do not reach this state. A follower acknowledges entries from a leader that is
partitioned from the rest, and the next leader overwrites those entries on both. The first leader is
then elected again, with a shorter log, and receives the old ack. If it counted that ack, it would
commit an entry with two of five copies, and the other three could elect a leader without it.
"""

import asyncio
from functools import partial

from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    leaders,
    others,
    separate,
    term_of,
    wait_until,
)


async def stale_acks(cluster: SimCluster, *, breaks: bool = False) -> None:
    """The old ack is delayed on a connection, which its sender replaces if `breaks` is set."""
    async for leader in leaders(cluster, rounds=3, warm_up=0.6):
        last_step = await _try(cluster, leader, breaks=breaks)
        cluster.world.note(f"the scenario got to: {last_step}")
        cluster.start_nodes()
        for client in cluster.clients:
            client.resume()
        cluster.network.heal()
        await asyncio.sleep(1.5)


async def _try(cluster: SimCluster, leader: SimNode, *, breaks: bool) -> str:
    """Run the steps, and return the one that was not reached, or "the end"."""
    network = cluster.network
    until = partial(wait_until, cluster, poll=0.001)
    follower, middle, near, far = others(cluster, leader)
    # The node with the greater name dials, and the follower must be the one to reconnect.
    if breaks:
        middle, near, far, follower = sorted(others(cluster, leader), key=lambda node: node.name)
        if follower.name < leader.name:
            leader.kill()
            return "a follower that dials"
    rest = [middle, near, far]
    first_term = term_of(leader)
    base = _last(leader)
    # The leader reaches only one follower, whose responses are blocked.
    network.block(follower.name, leader.name)
    separate(cluster, [leader, follower], rest)
    if not await until(lambda: _last(follower) >= base + 6, 0.7):
        return "entries on two nodes"
    acked = _last(follower)
    for client in cluster.clients:
        client.pause()  # The logs must barely grow until the old ack arrives.
    network.block(leader.name, follower.name)
    # The others elect a leader, which overwrites those entries on both nodes.
    if not await until(lambda: any(node.is_elected for node in rest), 3.0):
        return "another leader"
    middle = next(node for node in rest if node.is_elected)
    near, far = (node for node in rest if node is not middle)
    for node in (leader, follower):
        for other in rest:
            network.unblock(node.name, other.name)
            network.unblock(other.name, node.name)
    second_term = term_of(middle)
    replaced = lambda: all(_last_term(node) == second_term for node in cluster.nodes)  # noqa: E731
    if not await until(replaced, 1.5) or _last(leader) >= acked:
        return "a shorter log"
    if breaks:
        network.give_up(follower.name, leader.name)
        network.unblock(follower.name, leader.name)
        network.unblock(leader.name, follower.name)
        if not await until(lambda: _is_linked(follower, leader), 0.6):
            return "a new connection"
        if _last(leader) >= acked:
            return "a shorter log"
    # Only the first leader can win now.
    middle.kill()
    separate(cluster, [follower], [node for node in cluster.nodes if node is not follower])
    if breaks:
        network.unblock(follower.name, leader.name)  # Only old messages are waiting on this link.
    separate(cluster, [near], [far])
    if not await until(lambda: leader.is_elected, 3.0) or term_of(leader) <= first_term:
        return "the first leader again"
    if _last(leader) > acked:
        return "an index that was acknowledged"
    for client in cluster.clients:
        client.resume()
    # The leader has one real follower, and receives the old ack.
    separate(cluster, [leader, near], [far])
    if breaks:
        network.release()
    else:
        network.unblock(follower.name, leader.name)
    cluster.world.reach(Goal.SCRIPTED_FAULT)
    await asyncio.sleep(0.3)
    separate(cluster, [leader, near], [follower, far, middle])
    for first, second in ((follower, far), (follower, middle), (far, middle)):
        network.unblock(first.name, second.name)
        network.unblock(second.name, first.name)
    middle.start()
    await until(lambda: any(node.is_elected for node in (follower, far, middle)), 4.0)
    return "the end"


def _last(node: SimNode) -> int:
    return 0 if node.replica is None else node.replica.log.last_index


def _last_term(node: SimNode) -> int:
    return 0 if node.replica is None else node.replica.log.last_term


def _is_linked(node: SimNode, other: SimNode) -> bool:
    return node.replica is not None and node.replica.links.is_linked(other.name)
