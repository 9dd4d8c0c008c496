"""The faults and waiting helpers from which scenarios are built."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from itertools import count, takewhile
from pathlib import Path
from random import Random
from typing import Final

from raftq.consensus.peers.messages import Memory
from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord, StorageError
from raftq.selftest.memory_files import Keep, Kept
from raftq.selftest.simulation.harness.cluster import ScenarioAbandoned, SimCluster
from raftq.selftest.simulation.harness.node import SimNode

_ELECTION_SECONDS: Final = 30.0
"""How long a scenario waits for a leader that it needs."""

_RETRY_UNTIL_SECONDS: Final = 60.0
"""Until this virtual time, a scenario that has not reached its goals starts further rounds."""


async def pause(cluster: SimCluster, mean: float) -> None:
    await asyncio.sleep(cluster.random.expovariate(1 / mean))


async def wait_until(
    cluster: SimCluster, holds: Callable[[], bool], seconds: float, poll: float = 0.02
) -> bool:
    """Wait up to `seconds` for a condition, and return whether it holds."""
    deadline = cluster.world.now + seconds
    while not holds() and cluster.world.now < deadline:
        await asyncio.sleep(poll)
    return holds()


def _needs_another_round(cluster: SimCluster) -> bool:
    return bool(cluster.missing_goals) and cluster.world.now < _RETRY_UNTIL_SECONDS


def attempts(cluster: SimCluster, rounds: int) -> Iterator[int]:
    """Iterate `rounds` times, and then until the plan's goals are reached."""
    return takewhile(lambda number: number < rounds or _needs_another_round(cluster), count())


async def fault_rounds(
    cluster: SimCluster, *, warm_up: Awaitable[None] | None = None
) -> AsyncIterator[Callable[[Awaitable[None]], None]]:
    """Iterate for the plan's duration, including the warm-up, and until its goals are reached.

    Each round gets a function that starts a background task. The loop waits for those at its end.
    """
    end = cluster.world.now + cluster.plan.seconds
    if warm_up is not None:
        await warm_up
    tasks: list[asyncio.Future[None]] = []
    while cluster.world.now < end or _needs_another_round(cluster):
        yield lambda step: tasks.append(asyncio.ensure_future(step))
    await asyncio.gather(*tasks)


def some_up(cluster: SimCluster) -> SimNode | None:
    """Return a random running node, with a bias towards the leader."""
    up = [node for node in cluster.nodes if node.is_up]
    leading = [node for node in up if node.is_leader]
    if leading and cluster.random.random() < 0.5:
        return leading[0]
    return cluster.random.choice(up) if up else None


def kept(random: Random) -> Kept:
    """Choose randomly what survives a power loss."""
    return random.choice((Keep.NOTHING, Keep.EVERYTHING, random, random))


def may_lose_node(cluster: SimCluster) -> bool:
    """Return whether a majority would still run if one more node stopped."""
    return sum(node.is_up for node in cluster.nodes) - 1 > len(cluster.nodes) // 2


async def crash(cluster: SimCluster, node: SimNode, *, power: bool) -> None:
    """Kill a node or cut its power, either now or in the middle of its next writes."""
    random = cluster.random
    keep = kept(random) if power else None
    if random.random() < 0.5:
        node.disk.on_power_cut = lambda: node.crash(keep)
        node.disk.cut_in(random.choice((random.randint(0, 40), random.randint(0, 3_000))))
        await asyncio.sleep(0.2)
    if node.is_up:
        node.disk.uncut()
        node.crash(keep)


async def bring_back(cluster: SimCluster, node: SimNode, mean: float) -> None:
    """Start a node after a random delay, unless it is already running."""
    await pause(cluster, mean)
    node.start_if_down()


def is_trusted_voter(node: SimNode) -> bool:
    """Return whether a node is a voter that is not on probation."""
    if node.replica is None:
        return False
    membership = node.replica.membership
    return membership.quorum.is_voter and membership.probation.memory is Memory.KEPT


def restart_empty(node: SimNode) -> None:
    """Kill a node if it is running, and start it with an empty disk."""
    node.kill()
    node.wipe()
    node.start()


def start_twin(cluster: SimCluster, old: SimNode) -> SimNode:
    """Start a host with the id of `old` and an empty disk, which takes its place as a member."""
    twin = cluster.twin_of(old)
    cluster.nodes[cluster.nodes.index(old)] = twin
    twin.start()
    return twin


def may_lose_disk(cluster: SimCluster, node: SimNode) -> bool:
    """Return whether a majority would keep its data if this node lost its disk now."""
    return all(is_trusted_voter(each) for each in cluster.nodes if each is not node)


async def fail_next_sync(cluster: SimCluster, node: SimNode, seconds: float) -> None:
    """Make the next sync fail if it occurs within `seconds`, and wait for that long."""
    cluster.world.note(f"{node.name} a sync fails")
    node.disk.syncs_to_fail = 1
    await asyncio.sleep(seconds)
    node.disk.syncs_to_fail = 0


async def fail_sync(cluster: SimCluster, node: SimNode) -> None:
    """Make a sync fail, and restart the node without clearing its page cache."""
    await fail_next_sync(cluster, node, cluster.random.uniform(0.05, 0.4))
    await bring_back(cluster, node, 0.1)


async def lose_files(cluster: SimCluster, node: SimNode) -> None:
    """Remove some of a node's files, if that is safe, and restart it."""
    if may_lose_disk(cluster, node):
        node.kill()
        remove_some(cluster, node)
        await start_or_rebuild(cluster, node)


def remove_some(cluster: SimCluster, node: SimNode) -> None:
    files, path = node.disk.files, node.path
    segments = node.files_in("journal", ".segment")
    kinds: dict[str, list[Path]] = {
        "identity": [path / "identity"],
        "vote": [path / "vote"],
        "extent": [path / "journal" / "extent"],
        "snapshot": node.files_in("snapshots"),
        "newest segments": segments[-cluster.random.randint(1, 2) :],
        "oldest segment": segments[:1],
        "segment in the middle": segments[1:-1][:1],
        "all segments": segments,
        "journal": node.files_in("journal"),
    }
    kind = cluster.random.choice(list(kinds))
    gone = [each for each in kinds[kind] if each.name in files.names(each.parent)]
    cluster.world.note(f"{node.name} loses its {kind}: {[each.name for each in gone]}")
    node.disk.lose(gone)


async def start_or_rebuild(cluster: SimCluster, node: SimNode) -> None:
    """Start a node. If it rejects its data directory, wipe it as the manual instructs."""
    node.start()
    for _ in range(10):
        await asyncio.sleep(0.1)
        if lacks_entries(node):
            cluster.expect(False, "hole", f"{node.name} lacks entries before its log, and runs")
            node.kill()
            node.failure = CorruptRecord("which the node should have noticed")
        if not node.is_up and isinstance(node.failure, StorageError):
            restart_empty(node)
            return


def lacks_entries(node: SimNode) -> bool:
    """Return whether a running node has a gap between its state machine and its log."""
    if node.replica is None:
        return False
    engine = node.replica.engine
    return engine.applied_index + 1 < engine.log.first_index


async def starve(cluster: SimCluster, node: SimNode) -> None:
    """Start a node that needs a snapshot on a disk with barely enough space for one."""
    node.kill()
    await asyncio.sleep(cluster.random.uniform(0.5, 1.5))
    files = node.disk.files
    free_bytes = limits.JOURNAL_RESERVE_BYTES + cluster.random.randint(0, 20_000)
    cluster.world.note(f"{node.name} has {free_bytes} bytes free")
    files.capacity_bytes = files.used_bytes() + free_bytes
    node.start_if_down()
    await pause(cluster, 0.8)
    node.disk.files.capacity_bytes = None
    await bring_back(cluster, node, 0.1)


def partition(cluster: SimCluster) -> None:
    """Partition the network in one direction, around one node, or into two groups."""
    random, network = cluster.random, cluster.network
    names = [node.name for node in cluster.nodes]
    random.shuffle(names)
    kind = random.choice(("one way", "one way", "around", "halves", "inbound"))
    size = 1 if kind != "halves" else random.randint(1, len(names) - 1)
    inside, outside = names[:size], names[size:]
    if kind == "one way":
        outside = outside[:1]
    cluster.world.note(f"partition {kind}: {inside} | {outside}")
    for first in inside:
        for second in outside:
            network.block(second, first)
            if kind in ("around", "halves"):
                network.block(first, second)


def break_some(cluster: SimCluster) -> None:
    """Break the connections between two nodes, for both at once or for one side first."""
    random = cluster.random
    first, second = random.sample([node.name for node in cluster.nodes], 2)
    if random.random() < 0.5:
        cluster.world.note(f"connections between {first} and {second} break")
        cluster.network.break_connections(first, second)
    else:
        lag = random.uniform(0.05, 1.5)
        cluster.world.note(
            f"{first} loses its connections, {second} still receives for {lag:.2f} s"
        )
        cluster.network.break_one_side(first, second, lag)


async def disturb_network(cluster: SimCluster, event: str) -> None:
    """Cut the network for a while, break connections, slow a link down, or heal the network."""
    random, network = cluster.random, cluster.network
    if event == "cut":
        partition(cluster)
        await pause(cluster, random.choice((0.3, 1.0)))
        network.heal()
    elif event == "break":
        break_some(cluster)
    elif event == "slow":
        first, second = random.sample([node.name for node in cluster.nodes], 2)
        network.slow[first, second] = random.choice((0.02, 0.1, 0.3))
    elif event == "heal":
        network.heal()


async def freeze(cluster: SimCluster, seconds: float) -> None:
    random = cluster.random
    victims = [node.process for node in cluster.nodes if node.is_up]
    victims += [c.process for c in cluster.clients if c.process and c.process.is_alive]
    victim = random.choice(victims)
    if random.random() < 0.6:
        node = some_up(cluster)
        victim = node.process if node is not None else victim
    if victim is not None:
        cluster.world.note(f"{victim.name} is frozen for {seconds:.2f} s")
        if random.random() < 0.5:  # Stall in the middle of an event-loop iteration.
            victim.stall_in(random.randint(1, 40), seconds)
            await asyncio.sleep(seconds)
        else:
            await victim.pause_for(seconds)


def vary_disks(cluster: SimCluster) -> None:
    """Slow some disks down, so that a power loss finds much unsynced data."""
    for node in cluster.nodes:
        node.disk.slowness = cluster.random.choice((1.0, 1.0, 30.0, 100.0))


async def the_leader(cluster: SimCluster, seconds: float = 5.0) -> SimNode | None:
    """Wait for a leader, and return the one with the highest term."""
    await wait_until(cluster, lambda: any(node.is_leader for node in cluster.nodes), seconds, 0.01)
    return max((node for node in cluster.nodes if node.is_leader), key=term_of, default=None)


async def require_leader(cluster: SimCluster, *, warm_up: float = 0.0) -> SimNode:
    """Return the leader after a warm-up, or abandon the scenario if none is elected."""
    if warm_up:
        await asyncio.sleep(warm_up)
    leader = await the_leader(cluster, _ELECTION_SECONDS)
    if leader is None:
        raise ScenarioAbandoned(f"no leader was elected within {_ELECTION_SECONDS:g} s")
    return leader


async def leaders(cluster: SimCluster, *, rounds: int, warm_up: float) -> AsyncIterator[SimNode]:
    """After a warm-up, yield the leader of each round. Abandon the scenario if there is none."""
    await asyncio.sleep(warm_up)
    for _ in attempts(cluster, rounds):
        yield await require_leader(cluster)


def term_of(node: SimNode) -> int:
    return node.replica.engine.term if node.replica is not None else 0


def separate(cluster: SimCluster, ours: list[SimNode], theirs: list[SimNode]) -> None:
    for first in ours:
        for second in theirs:
            cluster.network.block(first.name, second.name)
            cluster.network.block(second.name, first.name)


def others(cluster: SimCluster, node: SimNode) -> list[SimNode]:
    """Return all nodes but one, in random order."""
    rest = [each for each in cluster.nodes if each is not node]
    cluster.random.shuffle(rest)
    return rest


async def settled(cluster: SimCluster) -> None:
    """Wait until all nodes have applied nearly the same entries."""
    for _ in range(50):
        indexes = [replica.engine.applied_index for replica in cluster.replicas]
        if len(indexes) == len(cluster.nodes) and max(indexes) - min(indexes) < 10:
            return
        await asyncio.sleep(0.05)


async def require_spare_disk(cluster: SimCluster, node: SimNode) -> None:
    """Wait until a node may lose its disk, or abandon the scenario."""
    if not await wait_until(cluster, lambda: may_lose_disk(cluster, node), 20.0):
        raise ScenarioAbandoned("another node is still on probation")


async def caught_up(cluster: SimCluster, node: SimNode) -> None:
    """Wait until a node is ready and off probation, so that another may lose its disk."""
    deadline = cluster.world.now + 20.0
    while cluster.world.now < deadline:
        await asyncio.sleep(0.1)
        if node.is_ready and is_trusted_voter(node):
            return
