"""Scenarios in which members join, leave, lose their disks or share an id."""

import asyncio
from typing import Any

from raftq.protocol.errors import RemovedFromCluster
from raftq.selftest.memory_files import Keep
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    bring_back,
    caught_up,
    crash,
    disturb_network,
    freeze,
    is_trusted_voter,
    leaders,
    may_lose_node,
    others,
    pause,
    require_leader,
    restart_empty,
    separate,
    some_up,
    start_twin,
    the_leader,
    wait_until,
)
from raftq.selftest.simulation.scenarios.operator import Operator


async def membership(cluster: SimCluster) -> None:
    """Nodes are added, removed, replaced and wiped during random faults."""
    await asyncio.sleep(0.8)
    operator = Operator(cluster)
    end = cluster.world.now + cluster.plan.seconds
    faults = asyncio.create_task(_inject_faults(cluster, end))
    while cluster.world.now < end:
        at_once = 2 if cluster.random.random() < 0.3 else 1
        await asyncio.gather(*(_change(cluster, operator) for _ in range(at_once)))
        await pause(cluster, 0.2)
    await faults
    await operator.settle()


async def _change(cluster: SimCluster, operator: Operator) -> None:
    changes = (
        operator.grow,
        operator.grow,
        operator.shrink,
        operator.shrink,
        operator.replace,
        operator.empty_disk,
        operator.supplant,
        operator.transfer,
    )
    await cluster.random.choice(changes)()


async def _inject_faults(cluster: SimCluster, end: float) -> None:
    """Inject random process and network faults until `end`."""
    random = cluster.random
    returning: list[asyncio.Task[None]] = []
    while cluster.world.now < end:
        event = random.choice(("kill", "power", "cut", "break", "slow", "freeze", "heal", "none"))
        node = some_up(cluster)
        if event in ("kill", "power") and node is not None and may_lose_node(cluster):
            await crash(cluster, node, power=event == "power")
            returning.append(asyncio.create_task(_bring_back(cluster, node)))
        elif event in ("cut", "break", "slow", "heal"):
            await disturb_network(cluster, event)
        elif event == "freeze":
            await freeze(cluster, random.uniform(0.1, 1.0))
        await pause(cluster, 0.4)
    cluster.network.heal()
    await asyncio.gather(*returning)


async def _bring_back(cluster: SimCluster, node: SimNode) -> None:
    if node in cluster.nodes:
        await bring_back(cluster, node, 0.4)


async def wiped_follower(cluster: SimCluster) -> None:
    """A follower restarts with an empty disk while the leader is down and the others lag.

    Some committed entries are then only on the leader's disk, so no other node may be elected.
    """
    async for leader in leaders(cluster, rounds=2, warm_up=1.0):
        wiped, *behind = others(cluster, leader)
        behind = behind[: len(cluster.nodes) // 2]
        kept = [node for node in cluster.nodes if node not in (leader, wiped, *behind)]
        separate(cluster, behind, [leader, wiped, *kept])
        await asyncio.sleep(cluster.random.uniform(0.3, 1.0))
        for node in (wiped, leader, *kept):
            node.lose_power(Keep.EVERYTHING)
        wiped.wipe()
        cluster.network.heal()
        wiped.start()
        await asyncio.sleep(cluster.random.uniform(1.5, 3.0))
        for node in (leader, *kept):
            node.start()
        await asyncio.sleep(cluster.random.uniform(1.0, 2.0))
        await caught_up(cluster, wiped)  # Losing a second disk before then would lose a majority.


async def new_disk(cluster: SimCluster) -> None:
    """A follower's disk is replaced under the conditions that the manual requires.

    All other nodes are up to date, and no other fault occurs until the node has caught up. A node
    that lost its vote and log must not be needed for a majority.
    """
    await asyncio.sleep(1.5)
    for _ in range(max(1, int(cluster.plan.seconds / 4))):
        followers = [n for n in cluster.nodes if n.replica is not None and not n.replica.is_leader]
        node = cluster.random.choice(followers)
        node.kill()
        await asyncio.sleep(1.0)
        restart_empty(node)
        await caught_up(cluster, node)
        await asyncio.sleep(0.5)
    for node in cluster.nodes:
        if node.is_leader:
            node.kill()
            await bring_back(cluster, node, 0.5)


async def concurrent_removals(cluster: SimCluster) -> None:
    """A leader that reaches only one follower tries to remove several nodes at once."""
    leader = await require_leader(cluster, warm_up=1.0)
    operator = Operator(cluster)
    reachable, *unreachable = others(cluster, leader)
    for node in unreachable:  # Their connections stay open.
        cluster.network.block(leader.name, node.name)
        cluster.network.block(reachable.name, node.name)
    asks = [asyncio.create_task(operator.remove(node)) for node in unreachable[:-1]]
    await asyncio.sleep(0.5)
    # The others may now elect a leader without these two.
    for node in (leader, reachable):
        node.kill()
    cluster.network.heal()
    await asyncio.sleep(3.0)
    for node in (leader, reachable):
        node.start()
    await asyncio.gather(*asks)
    await asyncio.sleep(0.5)
    newest = max(cluster.replicas, key=lambda replica: replica.view().commit_index)
    cluster.nodes[:] = [node for node in cluster.nodes if node.node_id in newest.members.members]


async def learners_in_quorum(cluster: SimCluster) -> None:
    """A leader is partitioned with two learners, which must not count for commits or reads."""
    await asyncio.sleep(0.8)
    operator = Operator(cluster)
    added = [node for node in (await operator.grow(), await operator.grow()) if node is not None]
    for _ in range(2):
        leader = await require_leader(cluster)
        if leader in added:
            break  # The learners have been promoted.
        if not all(map(is_trusted_voter, added)):
            cluster.world.reach(Goal.SCRIPTED_FAULT)
        separate(cluster, [leader, *added], [n for n in others(cluster, leader) if n not in added])
        await asyncio.sleep(2.0)
        cluster.network.heal()
        await asyncio.sleep(1.0)


async def twins(cluster: SimCluster) -> None:
    """A partitioned follower is replaced under its id, and returns to nodes that lag."""
    leader = await require_leader(cluster, warm_up=1.0)
    old, *rest = others(cluster, leader)
    late = rest[: len(cluster.nodes) // 2]
    separate(cluster, [old], [leader, *rest])
    for node in (leader, *rest):
        cluster.network.give_up(node.name, old.name)
    twin = start_twin(cluster, old)
    await wait_until(cluster, lambda: is_trusted_voter(twin), 12.0, poll=0.05)
    cluster.expect(is_trusted_voter(twin), "not-settled", f"{twin.name} did not become a voter")
    separate(cluster, late, [leader, twin])
    await asyncio.sleep(1.0)
    for node in (leader, twin):
        node.kill()
    cluster.network.heal()
    await asyncio.sleep(2.0)
    for node in (leader, twin):
        node.start()
    await asyncio.sleep(3.0)
    # The old node needs the leader's notice, and may dial the leader only every 5.5 seconds.
    await wait_until(cluster, lambda: not old.is_up, 12.0, poll=0.001)
    text = f"{old.name} still runs although it was replaced"
    cluster.expect(not old.is_up, "not-retired", text)


async def replaced_on_probation(cluster: SimCluster) -> None:
    leader = await require_leader(cluster, warm_up=1.0)
    old = others(cluster, leader)[0]
    restart_empty(old)
    waits_for_list = cluster.random.random() < 0.5

    def is_known() -> bool:
        if leader.replica is None or old.replica is None:
            return False
        if waits_for_list:
            return leader.replica.members.members[old.node_id].directory == old.replica.directory_id
        return leader.replica.membership.talks_to(old.node_id, old.replica.directory_id)

    await wait_until(cluster, is_known, 12.0, poll=0.001)
    suspended = old.process
    assert suspended is not None
    suspended.pause()
    cluster.network.hosts_up.discard(old.name)
    for node in others(cluster, old):
        cluster.network.give_up(node.name, old.name)
    twin = start_twin(cluster, old)
    await wait_until(cluster, lambda: is_trusted_voter(twin), 12.0, poll=0.001)
    twin.kill()
    cluster.network.hosts_up.add(old.name)
    suspended.resume()
    await wait_until(cluster, lambda: not old.is_up or is_trusted_voter(old), 12.0, poll=0.001)
    text = f"{old.name} was replaced on probation, and still runs"
    cluster.expect(isinstance(old.failure, RemovedFromCluster), "not-retired", text)
    old.kill()


async def stranger(cluster: SimCluster) -> None:
    """A node of another cluster uses a member's id while that member restarts."""
    leader = await require_leader(cluster, warm_up=1.0)
    member = others(cluster, leader)[0]
    wrong = cluster.twin_of(member)
    wrong.start()
    await asyncio.sleep(1.0)
    await member.crash_for(0.2)
    await asyncio.sleep(3.0)
    text = f"{member.name} lost its place to a node of another cluster"
    cluster.expect(member.is_up and member.is_ready, "displaced", text)
    wrong.kill()


async def readded(cluster: SimCluster) -> None:
    """A node is removed and added again, then meets a follower that knows only of the removal."""
    leader = await require_leader(cluster, warm_up=1.0)
    operator = Operator(cluster)
    node, lagging, *rest = others(cluster, leader)
    node.kill()
    await operator.remove(node)
    await asyncio.sleep(0.5)
    separate(cluster, [lagging], [leader, *rest])
    await operator.add(node)
    separate(cluster, [node], [leader, *rest])
    node.start()
    await asyncio.sleep(2.0)
    cluster.network.heal()
    await asyncio.sleep(2.0)
    text = f"{node.name}, which was added again, was sent away by {lagging.name}: {node.failure}"
    cluster.expect(node.is_up, "sent-away", text)


async def transfer(cluster: SimCluster) -> None:
    """A leadership transfer elects the target at once, although the leader is still alive."""
    leader = await require_leader(cluster, warm_up=1.0)
    node, operator, started_at = others(cluster, leader)[0], Operator(cluster), cluster.world.now
    await operator.transfer_to(node.node_id, seconds=1.0)
    cluster.world.reach(Goal.SCRIPTED_FAULT)
    seconds = cluster.world.now - started_at
    text = f"{leader.name} tried for {seconds:.2f} s to hand over to {node.name}"
    is_quick = seconds < cluster.plan.settings.election_timeout
    cluster.expect(node.is_elected and is_quick, "not-transferred", text)


async def unable(cluster: SimCluster) -> None:
    """A node wins an election but can never start leading."""
    leader = await require_leader(cluster, warm_up=1.0)
    node = others(cluster, leader)[0]
    replica: Any = node.replica  # The scenario replaces a private method.

    def may_start_serving() -> bool:
        if node.is_elected:
            cluster.world.reach(Goal.SCRIPTED_FAULT)
        return False

    replica.leadership._may_start_serving = may_start_serving
    operator = Operator(cluster)
    await operator.transfer_to(node.node_id, seconds=1.0)
    await asyncio.sleep(8 * cluster.plan.settings.election_timeout)
    successor = await the_leader(cluster)
    is_led = successor is not None and successor is not node
    cluster.expect(is_led, "stubborn", f"{node.name} cannot lead, and blocks the others")
    node.restart()
