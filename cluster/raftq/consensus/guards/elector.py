"""Election timing, pre-vote, leader stickiness and linearizable reads.

PySyncObj's election timer is disabled, and this one replaces it. A follower that times out first
runs a pre-vote, and increments its term only if a quorum would vote for it. A node that has a live
leader ignores candidates (stickiness). Together these keep a node that rejoins after a partition
from deposing a healthy leader. A broken connection to the leader starts a pre-vote almost
immediately, and a deposed leader is sent the newer term.

Reads use the read index algorithm. The leader records its commit index, waits until a quorum has
answered a heartbeat round that started after the read, and responds once that index is applied.

Times are seconds of the injected clock. Source: Raft dissertation 4.2.3, 6.4 and 9.6.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.consensus.guards.probation import Probation
from raftq.consensus.health.node_health import NodeHealth
from raftq.consensus.peers.messages import (
    AppendEntries,
    AppendEntriesResponse,
    ElectorMessage,
    Heartbeat,
    HeartbeatResponse,
    PreVote,
    PreVoteResponse,
    RaftMessage,
    RequestVote,
    SnapshotPart,
    StaleTermResponse,
    TimeoutNow,
)
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.raft.quorum import Quorum, quorum_of_voters
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.syncobj.engine import Engine

ROUNDS_TIMED_MAX: Final = 1_000
"""How many heartbeat rounds keep their send time. A reply to an older round counts as slow."""
_NO_ROUND: Final = 0
"""The round of an unsolicited heartbeat response. Real rounds start at 1."""
_UNRESPONSIVE_TIMEOUTS: Final = 4.0
"""Election timeouts without a message after which a peer or a leader is unresponsive."""


@dataclass(frozen=True, slots=True)
class ElectionTimes:
    """Timing in seconds. A follower starts a pre-vote after one to two times `timeout`."""

    timeout: float
    heartbeat: float
    reelection: float = 0.05
    """The initial backoff between attempts while the leader is known to be gone."""


@dataclass(slots=True)
class _Read:
    """A read that waits for a heartbeat round that starts after it, and for an applied index."""

    round: int
    index: int
    done: Callable[[bool], None]


class Elector:
    """Runs the pre-votes, heartbeat rounds and read confirmations of one node."""

    def __init__(
        self,
        raft: Engine,
        log: RaftLog,
        times: ElectionTimes,
        clocks: LeaderClock,
        progress: ProgressTracker,
        probation: Probation,
        health: NodeHealth,
        *,
        clock: Callable[[], float],
        random: Callable[[], float],
        send: Callable[[str, ElectorMessage | TimeoutNow], object],
    ) -> None:
        self._raft = raft
        self._log = log
        self._times = times
        self._clock = clock
        self._random = random
        """Returns uniform numbers in [0, 1)."""
        self._send = send
        self._clocks = clocks
        """Receives the wall clocks that voters report in heartbeat replies."""
        self._progress = progress
        self._probation = probation
        """Whether this node is allowed to vote and campaign."""
        self._health = health
        """Whether this node is able to."""

        self._quorum = quorum_of_voters(())  # `Membership` sets the real one.
        now = clock()
        # After a restart, deny votes as if a leader had just been in contact, because this node
        # does not know what its previous process promised.
        self._leader_contact_at = now
        self._deadline = now + self._timeout()  # When the next pre-vote starts.
        self._responded_at = now
        self._leader_is_gone = False
        self.leader_is_silent = False
        """Whether this follower's leader hangs or has stepped down, although its link may be up."""
        self._attempts = 0
        """This node's pre-votes since it last had a leader."""
        self._round = 0  # Numbers the pre-votes, so that late responses are ignored.
        self._pre_vote_term = 0
        self._grants: set[str] = set()  # The peers that granted the current pre-vote.
        self._led_term: int | None = None  # The term in which this node is acting as leader.
        self.heartbeat_round = 0
        self._sent_at: dict[int, float] = {}  # By heartbeat round.
        self._next_heartbeat_at = 0.0
        self._reads: deque[_Read] = deque()
        self._transfer_term: int | None = None  # The election term of a leadership transfer.
        self.yields_to: str | None = None
        """The peer that an unhealthy leader asks to take over, instead of sending heartbeats."""
        self.has_waiters: Callable[[], bool] = lambda: False
        """Returns whether a client waits for this node to apply entries."""
        self._reader_seen_at = -inf

    @property
    def quorum(self) -> Quorum:
        return self._quorum

    @quorum.setter
    def quorum(self, quorum: Quorum) -> None:
        self._quorum = quorum
        self._clocks.keep(quorum.counted)

    @property
    def _may_campaign(self) -> bool:
        return self.quorum.is_voter and self._probation.may_campaign and self._health.may_lead

    @property
    def silence(self) -> float:
        """On a follower, the seconds since the last message from a leader."""
        return self._clock() - self._leader_contact_at

    # ------------------------------------------------------------ timer

    @property
    def due_at(self) -> float:
        """When `tick` next has work to do, unless an event comes first."""
        return self._next_heartbeat_at if self._raft.is_leader else self._deadline

    def is_responsive(self, peer: str) -> bool:
        """Return whether a peer has answered a recent heartbeat of this leader.

        An open connection proves less, because the kernel of a stalled process still answers.
        """
        asked_at = self._sent_at.get(self._progress[peer].answered_round, -inf)
        return self._clock() - asked_at < _UNRESPONSIVE_TIMEOUTS * self._times.timeout

    def was_active(self, peer: str, seconds_ago: float = 0.0) -> bool:
        """Return whether a peer has shown progress since shortly before `seconds_ago`.

        A peer on a slow link is active but not responsive, because heartbeats queue after the data.
        """
        idle_seconds = self._clock() - seconds_ago - self._progress[peer].active_at
        return idle_seconds < _UNRESPONSIVE_TIMEOUTS * self._times.timeout

    def tick(self) -> None:
        """Send heartbeats as a leader, or start a pre-vote as a follower, if that is due."""
        now = self._clock()
        if self._raft.is_leader:
            self._lead(now)
            return
        if self._led_term is not None:
            self._led_term = None
            self._fail_reads()
            self._deadline = now + self._timeout()
        if now - self._leader_contact_at > _UNRESPONSIVE_TIMEOUTS * self._times.timeout:
            self.leader_is_silent = True
        if now >= self._deadline and self._may_campaign:
            self._start_pre_vote(now)

    def _lead(self, now: float) -> None:
        if self._led_term != self._raft.term:
            self._led_term = self._raft.term
            self._attempts = 0
            for progress in self._progress.values():
                progress.answered_round = progress.confirmed_round = 0
            self._fail_reads()
            self._next_heartbeat_at = now
        if now >= self._next_heartbeat_at:
            self._send_heartbeats(now)
        self.finish_reads()

    def _send_heartbeats(self, now: float) -> None:
        self._next_heartbeat_at = now + self._times.heartbeat
        if self.yields_to is not None:
            self._send(self.yields_to, TimeoutNow(self._raft.term))
            return
        self.heartbeat_round += 1
        self._sent_at[self.heartbeat_round] = now
        self._sent_at.pop(self.heartbeat_round - ROUNDS_TIMED_MAX, None)
        heartbeat = Heartbeat(self._raft.term, self.heartbeat_round)
        for peer in self._quorum.others:
            progress = self._progress[peer]
            if progress.match_index > progress.sampled_match_index:
                progress.active_at = now
            progress.sampled_match_index = progress.match_index
            self._send(peer, heartbeat)

    def _start_pre_vote(self, now: float) -> None:
        self._deadline = now + self._pause()
        self._attempts += 1
        self._round += 1
        self._pre_vote_term = self._raft.term
        self._grants = set()
        request = PreVote(
            self._round, self._pre_vote_term, self._log.last_index, self._log.last_term
        )
        for peer in self.quorum.counted:
            self._send(peer, request)
        self._elect_if_granted()

    def _elect_if_granted(self) -> None:
        granted = self.quorum.decides(self._grants) and self._may_campaign
        if granted and self._raft.term == self._pre_vote_term and not self._raft.is_leader:
            self._pre_vote_term = -1
            self._leader_is_gone = True  # A quorum has lost contact with it too.
            self._deadline = self._clock() + self._pause()
            self._raft.campaign()

    def on_leader_connection_lost(self) -> None:
        """Expire the election timeout early: a broken connection is stronger evidence."""
        now = self._clock()
        self._leader_is_gone = True
        self._leader_contact_at = now - 2 * self._times.timeout
        self._deadline = now + self._pause()

    def _record_leader_contact(self) -> None:
        now = self._clock()
        self._leader_is_gone = self.leader_is_silent = False
        self._attempts = 0
        self._leader_contact_at = now
        self._deadline = now + self._timeout()

    def _timeout(self) -> float:
        return self._times.timeout * (1 + self._random())

    def _pause(self) -> float:
        """Return the time until the next attempt.

        It is short while the leader is known to be gone, and doubles with each attempt. Without
        that backoff, candidates with slow links or disks would interrupt each other forever.
        """
        if self._leader_is_gone:
            longer = 2.0 ** min(max(self._attempts - 1, 0), 16)
            base = min(self._times.reelection * longer, self._times.timeout)
            return base * (0.2 + 2 * self._random())
        return self._timeout()

    # ------------------------------------------------------------ messages

    def admits(self, peer: str, message: RaftMessage) -> bool:
        """Return whether a Raft message may proceed to the guard, and update the timers."""
        if type(message) is AppendEntriesResponse:
            return True
        raft = self._raft
        own_term = raft.term
        if _needs_disk_write(message, own_term) and not self._health.can_persist:
            return False
        match message:
            case AppendEntries() | SnapshotPart():
                if message.term < own_term:
                    self._send(peer, StaleTermResponse(own_term))
                    return False
                self._record_leader_contact()
            case RequestVote(term=term, is_transfer=is_transfer):
                if term < raft.term:
                    self._send(peer, StaleTermResponse(raft.term))
                    return False
                if term > raft.term and not is_transfer and self._follows_living_leader():
                    return False
                if not self._probation.may_vote(term):
                    return False
                # The delay is short if the leader is known to be gone, because the vote may be
                # split. The first candidate of a term gets the vote, and extra time to win.
                to_win = self._times.heartbeat if term > raft.term else 0.0
                self._deadline = max(self._deadline, self._clock() + to_win + self._pause())
            case TimeoutNow():
                if not self._may_campaign:
                    return False
                self._transfer_term = raft.term + 1
            case _:
                pass
        return True

    def tag(self, message: RaftMessage) -> RaftMessage:
        """Flag this node's RequestVote if the old leader asked for the election."""
        if isinstance(message, RequestVote) and message.term == self._transfer_term:
            return RequestVote(message.term, message.last_index, message.last_term, True)
        return message

    def on_message(self, peer: str, message: ElectorMessage) -> None:
        raft = self._raft
        match message:
            case PreVote():
                granted = self._grants_pre_vote(message)
                if granted:
                    # Give the candidate time to win before this node campaigns.
                    self._deadline = max(self._deadline, self._clock() + self._times.heartbeat)
                self._send(peer, PreVoteResponse(message.round, raft.term, granted))
            case PreVoteResponse(round=round_, term=term, granted=granted):
                if term > raft.term:
                    self._adopt_term(term)
                elif granted and round_ == self._round:
                    self._grants.add(peer)
                    self._elect_if_granted()
            case Heartbeat(term=term, round=round_):
                own_term = raft.term
                if term < own_term:
                    self._send(peer, StaleTermResponse(own_term))
                elif term == own_term and raft.leader == peer:
                    self._respond_to_leader(peer, round_)
            case HeartbeatResponse(term=term, round=round_, wall_at_ms=wall_at_ms):
                is_current = raft.is_leader and term == raft.term == self._led_term
                progress = self._progress[peer]
                if is_current:
                    progress.answered_round = max(round_, progress.answered_round)
                    progress.active_at = self._clock()
                if message.has_waiters:
                    self._reader_seen_at = self._clock()
                if is_current and peer in self._quorum.counted:
                    progress.confirmed_round = max(round_, progress.confirmed_round)
                    round_trip = progress.active_at - self._sent_at.get(round_, -inf)
                    self._clocks.record_clock(peer, wall_at_ms, round_trip * 1_000)
                    self._clocks.record_held_jump(peer, message.held_jump_ms)
                    raft.record_contact(peer)
                    self.finish_reads()
            case StaleTermResponse(term=term):
                if term > raft.term:
                    self._adopt_term(term)

    def on_frame_progress(self, peer: str) -> None:
        """Count a large frame as contact, because heartbeats and responses are queued after it.

        Otherwise an entry whose transfer outlasts the election timeout would depose every leader
        that sends it. A follower also responds, so that the leader keeps its quorum. This affects
        only timers: the response belongs to no round, and so confirms no read.
        """
        if self._raft.is_leader:
            if peer in self.quorum.counted:
                self._raft.record_contact(peer)
            return
        is_due = self._clock() - self._responded_at > self._times.heartbeat
        if is_due and peer == self._raft.leader and not self._leader_is_gone:
            self._respond_to_leader(peer, _NO_ROUND)

    def _respond_to_leader(self, leader: str, round_: int) -> None:
        self._record_leader_contact()
        self._responded_at = self._leader_contact_at
        clock = self._clocks.own_wall_ms(), self._clocks.own_held_jump_ms()
        self._send(leader, HeartbeatResponse(self._raft.term, round_, *clock, self.has_waiters()))

    def _adopt_term(self, term: int) -> None:
        if self._health.can_persist:
            self._raft.become_follower(term)

    def _follows_living_leader(self) -> bool:
        return self._raft.is_leader or self.silence < self._times.timeout

    def _grants_pre_vote(self, request: PreVote) -> bool:
        own_log = (self._log.last_term, self._log.last_index)
        log_is_as_new = (request.last_term, request.last_index) >= own_log
        return (
            request.term >= self._raft.term
            and log_is_as_new
            and not self._follows_living_leader()
            and self._probation.may_vote(request.term + 1)
            and self._health.can_persist
        )

    # ------------------------------------------------------------ reads

    @property
    def has_readers(self) -> bool:
        """On a leader, whether a client may be waiting for entries on any node.

        A wait on a follower starts with a read on the leader. That read counts until the follower
        has reported the wait in its response to a heartbeat.
        """
        is_recent = self._clock() - self._reader_seen_at < 2 * self._times.heartbeat
        return is_recent or self.has_waiters()

    def confirm_read(self, done: Callable[[bool], None]) -> None:
        """Call `done(True)` when a read is linearizable, or `done(False)` if leadership is lost.

        The next tick sends one heartbeat round for all reads of this event-loop iteration.
        """
        index = self._raft.read_index
        if not self._raft.is_leader or self._led_term != self._raft.term or index is None:
            done(False)
            return
        self._reader_seen_at = self._clock()
        self._reads.append(_Read(self.heartbeat_round + 1, index, done))
        self._next_heartbeat_at = 0.0

    def finish_reads(self) -> None:
        """Complete the reads whose heartbeat round a quorum has answered."""
        if not self._reads or self._led_term != self._raft.term or not self._raft.is_leader:
            return
        quorum = self.quorum
        rounds = sorted(
            (self._progress[peer].confirmed_round for peer in quorum.counted), reverse=True
        )
        needed = quorum.majority - quorum.is_voter
        if needed > len(rounds):
            return
        confirmed = rounds[needed - 1] if needed else self.heartbeat_round
        reads, applied_index = self._reads, self._raft.applied_index
        while reads and reads[0].round <= confirmed and reads[0].index <= applied_index:
            reads.popleft().done(True)

    def _fail_reads(self) -> None:
        while self._reads:
            self._reads.popleft().done(False)


def _needs_disk_write(message: RaftMessage, term: int) -> bool:
    """Return whether a message needs a disk write on the event loop: a vote, term or snapshot."""
    if type(message) is AppendEntries:
        return message.term > term
    return isinstance(message, RequestVote | SnapshotPart)
