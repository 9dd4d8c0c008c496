"""Membership changes, which the leader makes one at a time.

A change is proposed only after the previous one and an entry of the leader's own term are
committed, so that every quorum of one list overlaps every quorum of the next. Source: Raft
dissertation 4.1, and its 2015 correction (raft-dev, "bug in single-server membership changes").

A node joins as a learner and is promoted to a voter once it has caught up. A leader never removes
itself. It transfers leadership, and its successor removes it.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec import structs

from raftq.consensus.leader.leadership import Leadership
from raftq.consensus.members.membership import Membership
from raftq.consensus.raft.member_list import Member, MemberList
from raftq.protocol import limits
from raftq.protocol.errors import CommitTimeout, Conflict, LeadershipLost, NoLeader

_POLL_SECONDS: Final = 0.005
_ENTRIES_BEHIND_MAX: Final = 64
"""A learner that lacks fewer committed entries than this is made a voter."""
_FIRST_RESPONSE_SECONDS: Final = 2.0
"""How long a voter has to connect and respond to a new leader before it counts as down."""


class MemberChanges:
    """Adds, promotes and removes members."""

    def __init__(self, node: str, leader: Leadership, membership: Membership) -> None:
        self._node = node
        self._leader = leader
        self._membership = membership
        self.is_busy = False
        """Whether a requested change is being proposed."""

    async def add(self, node: str, address: str, deadline: float) -> None:
        """Add a learner or change a member's address. See `Replica.add_member`."""

        def added(members: MemberList) -> MemberList | None:
            known = members.members.get(node)
            if known is not None and known.address == address:
                return None
            self._check_can_add(members, node, address)
            if known is not None:
                return members.with_member(node, structs.replace(known, address=address))
            return members.with_member(node, Member(address, is_voter=False))

        await self._change(added, deadline)

    async def remove(self, node: str, deadline: float) -> None:
        """Remove a member. See `Replica.remove_member`."""

        def removed(members: MemberList) -> MemberList | None:
            if node not in members.members:
                return None
            fewer = members.without(node)
            if node != self._node:
                self._check_majority(node, fewer)
            elif not fewer.voters:
                raise Conflict(f"{node} is the only voter; a cluster needs one")
            return fewer

        if node == self._node and removed(self._membership.current) is not None:
            await self._leader.transfer(deadline)
            raise self._leader.not_leader()
        await self._wait_for_first_responses(self._membership.current.without(node), deadline)
        await self._change(removed, deadline)

    def tick(self) -> None:
        """Record the members' data directories and promote learners. A timer calls this."""
        if self.is_busy or not self._leader.may_change_members():
            return
        members = self._membership.current
        named = self._membership.with_directories()
        if named != members:
            self._leader.propose_members(named, lambda _: None)
            return
        for learner in members.learners:
            is_up = self._leader.reachable().get(learner)
            is_trusted = learner not in self._membership.trust.untrusted
            if is_up and is_trusted and self._leader.lag(learner) < _ENTRIES_BEHIND_MAX:
                known = members.members[learner]
                promoted = members.with_member(learner, structs.replace(known, is_voter=True))
                if self._membership.has_majority(promoted, self._leader.reachable()):
                    self._leader.propose_members(promoted, lambda _: None)
                    return

    # ------------------------------------------------------------ steps

    async def _change(
        self, change: Callable[[MemberList], MemberList | None], deadline: float
    ) -> None:
        """Wait for the previous change to commit, then propose this one and wait for it."""
        outcomes: list[bool] = []
        await self._wait_for_previous_change(deadline)
        self.is_busy = True
        try:
            while True:
                members = change(self._membership.current)
                if members is None or self._leader.propose_members(members, outcomes.append):
                    break
                await asyncio.sleep(_POLL_SECONDS)
                await self._wait_for_previous_change(deadline)
        finally:
            self.is_busy = False
        if members is not None:
            await self._wait_for_commit(outcomes, deadline)

    async def _wait_for_first_responses(self, members: MemberList, deadline: float) -> None:
        """On a new leader, wait briefly until a majority of these members has responded.

        A leader starts to serve once any majority has responded, and that one may include the node
        to be removed. Half of the caller's time is left for the change or its rejection.
        """
        leader = self._leader
        ends_at = min(leader.leads_since + _FIRST_RESPONSE_SECONDS, (leader.now() + deadline) / 2)
        while leader.is_leader and leader.now() < ends_at:
            if self._membership.has_majority(members, leader.reachable()):
                return
            await asyncio.sleep(_POLL_SECONDS)

    async def _wait_for_previous_change(self, deadline: float) -> None:
        while True:
            if not self._leader.is_leader:
                raise self._leader.not_leader()
            if asyncio.get_running_loop().time() >= deadline:
                raise NoLeader("another change of the members is not committed yet; try again")
            if self._leader.may_change_members():
                return
            await asyncio.sleep(_POLL_SECONDS)

    async def _wait_for_commit(self, outcomes: list[bool], deadline: float) -> None:
        """Wait until the proposal's callback appends to `outcomes` whether it was committed."""
        while not outcomes:
            if not self._leader.is_leader:
                raise LeadershipLost("leadership was lost while the change was in flight")
            if asyncio.get_running_loop().time() >= deadline:
                raise CommitTimeout("the change was not committed before the deadline")
            await asyncio.sleep(_POLL_SECONDS)
        if not outcomes[0]:
            raise self._leader.not_leader()

    def _check_can_add(self, members: MemberList, node: str, address: str) -> None:
        if node not in members.members and len(members.members) >= limits.MEMBERS_MAX:
            raise Conflict(
                f"the cluster has {len(members.members)} members, the limit is "
                f"{limits.MEMBERS_MAX}: remove one first",
                members_max=limits.MEMBERS_MAX,
            )
        for other, member in members.members.items():
            if other != node and member.address == address:
                raise Conflict(f"{address} is the address of {other}")

    def _check_majority(self, node: str, fewer: MemberList) -> None:
        if not self._membership.has_majority(fewer, self._leader.reachable()):
            raise Conflict(
                f"without {node}, the leader would reach no majority of the voters "
                f"{', '.join(fewer.voters)}: bring them back, or remove one that is down"
            )
