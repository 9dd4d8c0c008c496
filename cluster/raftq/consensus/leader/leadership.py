"""Tracks who the leader is, decides whether this node should lead, and transfers leadership."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from math import inf
from random import Random
from typing import Final

from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.consensus.guards.elector import Elector
from raftq.consensus.guards.message_guard import Guard
from raftq.consensus.health.divergence import DivergenceDetector
from raftq.consensus.health.node_health import NodeHealth
from raftq.consensus.leader.forwarding import Forwarder
from raftq.consensus.leader.proposer import Proposer
from raftq.consensus.members.membership import Membership
from raftq.consensus.peers.tcp_links import TcpLinks
from raftq.consensus.raft.member_list import MemberList
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.consensus.syncobj.engine import Engine
from raftq.protocol import limits
from raftq.protocol.commands import FoundCluster
from raftq.protocol.errors import Conflict, NotLeader

_log: Final = logging.getLogger(__name__)
_NEW_SECONDS: Final = 3_600.0
_SUCCESSOR_SECONDS: Final = 0.5
"""How long a successor has to become ready. Requests are served meanwhile."""
_POLL_SECONDS: Final = 0.01
_TRANSFER_POLL_SECONDS: Final = 0.005
_ASK_AGAIN_SECONDS: Final = 0.25
_ALONE_SECONDS: Final = 1.0
"""How long a quorum may be unreachable before a transfer is abandoned."""
_ENTRIES_BEHIND_MAX: Final = 64


class Leadership:
    """One replica's view of leadership.

    An elected node does not serve immediately. It first applies everything that is committed,
    including an entry of its own term, and learns the clocks of a quorum.
    """

    def __init__(
        self,
        node: str,
        random: Random,
        *,
        now: Callable[[], float],
        wake: Callable[[], None],
        engine: Engine,
        elector: Elector,
        guard: Guard,
        progress: ProgressTracker,
        membership: Membership,
        links: TcpLinks,
        state: ReplicatedState,
        proposer: Proposer,
        forwarder: Forwarder,
        leader_clock: LeaderClock,
        health: NodeHealth,
        divergence: DivergenceDetector,
    ) -> None:
        self.node = node
        self.now = now
        self._random = random
        self.wake = wake
        self.engine = engine
        self.elector = elector
        self.guard = guard
        self.progress = progress
        self.membership = membership
        self.links = links
        self.state = state
        self.proposer = proposer
        self.forwarder = forwarder
        self.leader_clock = leader_clock
        self.health = health
        self.divergence = divergence

        self._founded_at = -inf  # When this node founded a new, empty cluster.
        self.is_leader = False
        """Whether this node is the leader, has caught up, and may propose."""
        self.leads_since = -inf
        """When this node last started to serve as the leader."""
        self.has_stopped = False
        """Whether the replica has stopped, after which the engine's state is not reliable."""
        self.is_transferring = False
        """Whether a leadership transfer is in progress, during which nothing is proposed."""
        self.waits_for_disk = False
        """Whether the journal must drain, because this node is becoming the only voter."""
        self._known: tuple[str | None, int, bool] = (None, 0, False)
        """The leader, the term and `is_leader` as of the last change."""

    # ------------------------------------------------------------ the current leader

    @property
    def leader(self) -> str | None:
        """The leader, if it is this node or is in contact with this node.

        The engine keeps a follower's leader until a new term begins, which needs a majority.
        """
        leader = None if self.has_stopped else self.engine.leader
        if leader == self.node:
            return leader if self.engine.is_leader else None
        if leader is None or self.elector.leader_is_silent or not self.links.is_linked(leader):
            return None
        return leader

    @property
    def leads_current_term(self) -> bool:
        """Like `is_leader`, which lags behind the engine until the next `follow`."""
        return self.is_leader and self.engine.is_leader and self._known[1] == self.engine.term

    def stop(self) -> None:
        self.is_leader, self.has_stopped = False, True

    def not_leader(self) -> NotLeader:
        return NotLeader(f"{self.node} is not the leader", leader=self.leader)

    @property
    def is_undecided(self) -> bool:
        """Whether an election is in progress, or the leader is unreachable or not yet serving."""
        return self._known[0] is None or self.engine.is_leader != self.is_leader

    def follow(self) -> bool:
        """Process the engine's last tick, and return whether leadership changed."""
        engine = self.engine
        led_this_term = self.is_leader and self._known[1] == engine.term
        is_useful = engine.is_leader and self.elector.yields_to is None
        may_serve = is_useful and not self.divergence.is_suspended and not self.has_stopped
        leads = may_serve and (led_this_term or self._may_start_serving())
        known = (self.leader, engine.term, leads)
        if known == self._known:
            return False
        self._known, self.is_leader = known, leads
        if known[0] is not None:
            self.forwarder.on_leader(known[0])
        if leads and not led_this_term:
            self.leads_since = self.now()
            self.leader_clock.start()
            self._found_cluster()
        elif not leads:
            self.waits_for_disk = False
            self.leader_clock.stop()
            self.proposer.lose_leadership()
        return True

    def _may_start_serving(self) -> bool:
        """Return whether an elected leader may start serving. It may lag briefly after that."""
        index = self.engine.read_index
        has_applied = index is not None and self.engine.applied_index >= index
        return has_applied and self.leader_clock.is_known and self._raise_entry_version()

    def _raise_entry_version(self) -> bool:
        """Return whether the state machine is at the version that this leader writes, and propose
        an entry if it is not. Until then, admission would reject commands of that version."""
        if self.state.machine.entry_version >= self.membership.entry_version:
            return True
        if self.proposer.is_idle:
            self.proposer.send_time()
            self.wake()
        return False

    def _found_cluster(self) -> None:
        if self.state.machine.cluster_id is None:
            cluster_id = f"{self._random.getrandbits(128):032x}"
            self._founded_at = self.now()
            advice = "all data directories were empty; if that is unexpected, check the volumes"
            _log.warning("founding_new_cluster", extra={"cluster": cluster_id, "advice": advice})
            deadline = self.now() + limits.TIMEOUT_MS_DEFAULT / 1_000
            founded = self.proposer.submit(FoundCluster(cluster_id), deadline)
            founded.add_done_callback(lambda done: done.cancelled() or done.exception())

    @property
    def has_founded_lately(self) -> bool:
        """Whether this node founded an empty cluster within the last hour."""
        return self.now() - self._founded_at < _NEW_SECONDS

    def silent(self) -> list[str]:
        """On a leader, return the voters that have not answered a recent heartbeat."""
        counted = self.membership.quorum.counted if self.is_leader else ()
        return [peer for peer in counted if not self.elector.is_responsive(peer)]

    def successor_if_unhealthy(self) -> str | None:
        """Return the peer that should take over, if this node is a leader that cannot serve.

        A leader with a stalled or full disk yields only if a quorum is ahead of it. Otherwise no
        other node could win, or all disks are slow.
        """
        if self.engine.is_leader and self.divergence.is_outdated:
            rebuilt = self.divergence.newer_peer()
            last_index = self.engine.log.last_index
            if rebuilt is not None and self.followers_matched().get(rebuilt) == last_index:
                return rebuilt
        # During a dispute no other node could serve either, and this one replicates the log.
        has_started = self.is_leader or self.divergence.is_suspended
        if not self.engine.is_leader or (has_started and self.health.can_append):
            self.health.end_takeover()
            return None
        if self.health.can_append:
            should_yield = not self.health.is_making_progress(self.engine.applied_index)
            able = self.followers_matched()
        else:
            quorum, ahead = self.membership.quorum, self.guard.ahead_of_disk
            able = {peer: ahead[peer] for peer in quorum.counted if peer in ahead}
            should_yield = len(able) >= quorum.majority
        return max(able, key=lambda peer: able[peer]) if should_yield and able else None

    # ------------------------------------------------------------ for MemberChanges

    def may_change_members(self) -> bool:
        has_own_entry = self.engine.read_index is not None
        may = self.is_leader and has_own_entry and self.membership.is_settled
        return may and not self.is_transferring

    def reachable(self) -> Mapping[str, bool]:
        """Return for each peer whether it is connected and responsive."""
        return {**self.links.reachable(), **dict.fromkeys(self.silent(), False)}

    def lag(self, peer: str) -> int:
        return self.engine.commit_index - self.progress[peer].match_index

    def propose_members(self, members: MemberList, done: Callable[[bool], None]) -> bool:
        """Append a member list, or return False if the journal must drain first.

        A node that becomes the only voter commits its entries immediately, so none of its earlier
        entries may still be waiting for an fsync.
        """
        becomes_alone = len(members.voters) == 1 and not self.membership.quorum.is_alone
        self.waits_for_disk = becomes_alone and not self.engine.log.journal.is_idle
        if not self.waits_for_disk:
            self.engine.propose_members(members, done)
        self.wake()
        return not self.waits_for_disk

    async def transfer(self, deadline: float, to: str | None = None) -> bool:
        """Transfer leadership. See `Replica.transfer_leadership`."""
        voters = self.membership.current.voters
        if to is not None and to not in voters:
            raise Conflict(f"{to} is not a voter; the voters are {', '.join(voters)}")
        if to == self.node:
            return self.is_leader
        if to is not None:
            await self._wait_until_ready(to)
        if self.engine.is_leader and self.membership.quorum.counted:
            self.is_transferring = True
            try:
                await self._hand_over(deadline, to)
            finally:
                self.is_transferring = False
        return self.follows_another() if to is None else self.leader == to

    async def _wait_until_ready(self, successor: str) -> None:
        """Wait briefly for a successor to be ready, so that requests are not paused in vain."""
        ends_at = self.now() + _SUCCESSOR_SECONDS
        while self.is_leader and (obstacle := self._obstacle(successor)):
            if self.now() >= ends_at:
                raise Conflict(f"{successor} {obstacle}; {self.node} still leads")
            await asyncio.sleep(_POLL_SECONDS)

    def _obstacle(self, successor: str) -> str:
        if not self.reachable().get(successor):
            return "cannot be reached"
        if problem := self.membership.problems.get(successor):
            return f"cannot lead ({problem})"
        return "is still catching up" if self.lag(successor) > _ENTRIES_BEHIND_MAX else ""

    # ------------------------------------------------------------ followers and successors

    def follows_another(self) -> bool:
        return self.leader not in (None, self.node)

    async def _hand_over(self, deadline: float, to: str | None = None) -> None:
        """Transfer leadership to `to`, or to the most up-to-date follower.

        This returns when another node leads, at the deadline, or when a quorum stays unreachable.
        The caller must check who the leader is. Proposals are rejected meanwhile, so nothing is in
        flight when the follower's election starts. Source: Raft dissertation 3.10.
        """
        ask_again_at = 0.0
        quorum_seen_at = self.now()
        while not self.follows_another() and self.now() < deadline:
            if self.has_quorum():
                quorum_seen_at = self.now()
            elif self.now() - quorum_seen_at > _ALONE_SECONDS:
                return
            matched = self.followers_matched()
            if to is not None:
                matched = {peer: index for peer, index in matched.items() if peer == to}
            best = max(matched, key=lambda peer: matched[peer], default=None)
            is_caught_up = best is not None and matched[best] == self.engine.log.last_index
            is_ready = is_caught_up and self.proposer.is_idle and self.now() >= ask_again_at
            if best is not None and is_ready:
                self.engine.transfer_to(best)
                self.wake()
                ask_again_at = self.now() + _ASK_AGAIN_SECONDS
            await asyncio.sleep(_TRANSFER_POLL_SECONDS)

    def followers_matched(self) -> Mapping[str, int]:
        """Return the match index of each reachable follower that is eligible to lead.

        A follower that reports a problem, such as a full disk, would not campaign, so it is
        included only if there is no other.
        """
        reachable = self.reachable()
        counted = self.membership.quorum.counted
        peers = [peer for peer in counted if reachable.get(peer)]
        healthy = [peer for peer in peers if not self.membership.problems.get(peer)]
        return {peer: self.progress[peer].match_index for peer in healthy or peers}

    def followers_passed(self, index: int) -> bool:
        """Return whether the log can be compacted up to an index without stranding a follower.

        A follower that is behind the whole log is ignored. It needs a snapshot anyway and gets none
        while one is being written, so it and the compaction would wait for each other forever.
        """
        if not self.engine.is_leader:
            return True
        reachable = self.links.reachable()
        followers = filter(reachable.get, self.membership.quorum.others)
        compacted = range(self.engine.log.first_index, index)
        return not any(self.progress[peer].match_index in compacted for peer in followers)

    def has_quorum(self) -> bool:
        membership = self.membership
        return membership.has_majority(membership.current, self.links.reachable())
