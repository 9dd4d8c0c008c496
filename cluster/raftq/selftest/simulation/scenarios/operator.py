"""A simulated operator who adds, removes, replaces and wipes nodes.

The operator is as careless as the guarantees allow. It retries after lost responses, starts two
changes at once, leaves removed nodes running, and changes membership during other faults. But it
finishes one repair before it starts the next, so a majority always keeps its data.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftq.consensus.peers.messages import Memory
from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.protocol.errors import Conflict, RaftqError, RemovedFromCluster
from raftq.selftest.simulation.environment.event_loop import SimProcess
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    is_trusted_voter,
    may_lose_disk,
    restart_empty,
    start_twin,
    wait_until,
)

LeaderRequest = Callable[[RaftReplica, float], Awaitable[object]]

MEMBERS_MIN: Final = 3

MEMBERS_MAX: Final = 6

_TRY_SECONDS: Final = 1.5

SETTLE_SECONDS: Final = 20.0
"""After the last fault, the membership must be as requested within this virtual time."""


class Operator:
    """Changes the membership of a cluster, and keeps `cluster.nodes` up to date."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._number = len(cluster.nodes)
        self._repairs = asyncio.Lock()
        self.retired: list[SimNode] = []
        """Removed nodes, which may still be running."""

    async def grow(self) -> SimNode | None:
        cluster = self._cluster
        if len(cluster.nodes) >= MEMBERS_MAX:
            return None
        self._number += 1
        node = cluster.new_node(f"n{self._number}")
        cluster.nodes.append(node)
        node.start()
        await self.add(node)
        return node

    async def add(self, node: SimNode) -> bool | None:
        return await self.ask(
            f"add {node.name}",
            lambda replica, until: replica.add_member(node.node_id, node.peer_address, until),
        )

    async def shrink(self) -> None:
        """Remove a random node, possibly the leader, and leave it running."""
        cluster = self._cluster
        if len(cluster.nodes) > MEMBERS_MIN:
            await self.retire(cluster.random.choice(cluster.nodes))

    async def retire(self, node: SimNode) -> None:
        """Remove a node, and restore it to `cluster.nodes` if the cluster rejects that."""
        if node not in self._cluster.nodes:
            return  # A concurrent change has already removed it.
        self._cluster.nodes.remove(node)
        self.retired.append(node)
        if await self.remove(node) is False and node in self.retired:
            self.retired.remove(node)
            self._cluster.nodes.append(node)

    async def remove(self, node: SimNode) -> bool | None:
        return await self.ask(
            f"remove {node.name}",
            lambda replica, until: replica.remove_member(node.node_id, until),
        )

    async def transfer(self) -> None:
        ids = [node.node_id for node in self._cluster.nodes]
        await self.transfer_to(self._cluster.random.choice([None, *ids]))

    async def transfer_to(self, node_id: str | None, seconds: float = 10.0) -> None:
        await self.ask(
            f"transfer to {node_id}",
            lambda replica, until: replica.transfer_leadership(until, node_id),
            seconds,
        )

    async def empty_disk(self) -> None:
        cluster = self._cluster
        async with self._repairs:
            node = cluster.random.choice(cluster.nodes)
            if not self._can_spare(node):
                return
            node.is_joining = False
            restart_empty(node)
            await wait_until(
                cluster, lambda: is_trusted_voter(node) or node not in cluster.nodes, 8.0
            )

    async def supplant(self) -> None:
        """Suspend a node, start another with its id and an empty disk, then resume the old one."""
        cluster = self._cluster
        async with self._repairs:
            old = cluster.random.choice(cluster.nodes)
            # A node that is not listed is not a member yet.
            if not self._can_spare(old) or old.process is None or not self._is_listed(old):
                return
            cluster.world.note(f"{old.name} is suspended, and replaced under its id")
            suspended = old.process
            suspended.pause()
            cluster.network.hosts_up.discard(old.name)
            for other in [each for each in cluster.nodes if each is not old]:
                cluster.network.give_up(other.name, old.name)
            twin = start_twin(cluster, old)
            self.retired.append(old)
            await wait_until(
                cluster, lambda: is_trusted_voter(twin) or twin not in cluster.nodes, 12.0
            )
            if twin in cluster.nodes and not self._is_listed(twin):
                cluster.world.note(f"{twin.name} did not become a voter")
                twin.kill()
                cluster.nodes[cluster.nodes.index(twin)] = old
                self.retired.remove(old)
            cluster.network.hosts_up.add(old.name)
            suspended.resume()

    def _can_spare(self, node: SimNode) -> bool:
        return len(self._cluster.nodes) >= MEMBERS_MIN and may_lose_disk(self._cluster, node)

    def _is_listed(self, node: SimNode) -> bool:
        """Return whether any member list contains this node's data directory."""
        listed = [replica.members.members.get(node.node_id) for replica in self._cluster.replicas]
        directory = None if node.replica is None else node.replica.directory_id
        return any(member is not None and member.directory == directory for member in listed)

    async def replace(self) -> None:
        """Kill a node, add a new one, and remove the dead one."""
        cluster = self._cluster
        async with self._repairs:
            dead = cluster.random.choice(cluster.nodes)
            if not self._can_spare(dead):
                return
            dead.kill()
            await self.grow()
            await self.retire(dead)
            if dead in self.retired and cluster.random.random() < 0.5 and not dead.is_up:
                dead.start()  # It must discover that it was removed.

    async def settle(self) -> None:
        """Require that the membership becomes as requested, and that removed nodes stop."""
        cluster = self._cluster
        cluster.heal()
        for node in list(self.retired):
            if any(node.node_id == each.node_id for each in cluster.nodes):
                continue  # Another node has taken over its id.
            if await self.remove(node) is False:
                cluster.expect(False, "not-settled", f"{node.name} cannot be removed")
        for node in cluster.nodes:
            if await self.add(node) is not True:
                cluster.expect(False, "not-settled", f"{node.name} cannot be added")
        wanted = {node.node_id for node in cluster.nodes}

        def is_settled() -> bool:
            lists = [each.replica.membership for each in cluster.nodes if each.replica]
            return len(lists) == len(wanted) and all(
                set(each.current.voters) == wanted
                and each.is_settled
                and each.probation.memory is Memory.KEPT
                for each in lists
            )

        await wait_until(cluster, is_settled, SETTLE_SECONDS)
        cluster.expect(is_settled(), "not-settled", f"the voters are not {sorted(wanted)}")
        await wait_until(
            cluster, lambda: not any(map(self._is_connected, self.retired)), SETTLE_SECONDS
        )
        for node in self.retired:
            text = f"members still talk to {node.name}, which was removed"
            cluster.expect(not self._is_connected(node), "not-retired", text)
            node.kill()

    def _is_connected(self, node: SimNode) -> bool:
        """Return whether a removed node still runs although it is connected to a member.

        A node that never learned that it was added keeps waiting. The members' view is used,
        because TCP keepalive is not simulated and the node may keep a half-open connection forever.
        """
        if node.replica is None or isinstance(node.failure, RemovedFromCluster):
            return False
        directory = node.replica.directory_id
        memberships = [each.membership for each in self._cluster.replicas]
        is_linked = any(each.talks_to(node.node_id, directory) for each in memberships)
        return is_linked or node.replica.engine.is_leader

    async def ask(self, what: str, request: LeaderRequest, seconds: float = 10.0) -> bool | None:
        """Send a request to the leader with retries.

        Returns True on success, False if it was rejected, and None if the outcome is unknown.
        """
        cluster = self._cluster
        deadline = cluster.world.now + seconds
        while cluster.world.now < deadline:
            leader = self._leader()
            if leader is None or leader.process is None or leader.replica is None:
                await asyncio.sleep(0.02)
                continue
            outcome = await self._ask_once(leader.process, leader.replica, request)
            if outcome is True:
                cluster.world.note(f"operator: {what}: done")
                return True
            if isinstance(outcome, Conflict):
                cluster.world.note(f"operator: {what}: {outcome.message}")
                return False
            await asyncio.sleep(0.05)
        cluster.world.note(f"operator: {what}: outcome unknown")
        return None

    def _leader(self) -> SimNode | None:
        """Return the leader with the highest term, which may be a node that is being removed."""
        nodes = [*self._cluster.nodes, *self.retired]
        replicas = {node: node.replica for node in nodes if node.replica and node.is_leader}
        return max(replicas, key=lambda node: (replicas[node].view().term, node.name), default=None)

    async def _ask_once(
        self, process: SimProcess, replica: RaftReplica, request: LeaderRequest
    ) -> bool | RaftqError:
        outcome: list[bool | RaftqError] = []

        async def ask() -> None:
            try:
                await request(replica, process.time() + _TRY_SECONDS)
            except RaftqError as error:
                outcome.append(error)
            else:
                outcome.append(True)

        process.call_soon(lambda: process.create_task(ask(), name="operator"))
        await wait_until(
            self._cluster, lambda: bool(outcome) or not process.is_alive, 2 * _TRY_SECONDS
        )
        return outcome[0] if outcome else False
