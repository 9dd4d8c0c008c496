"""Pre-vote, leader stickiness, heartbeats and read confirmation."""

from collections.abc import Collection
from math import inf
from types import SimpleNamespace

import pytest

from raftq.consensus.guards.elector import ROUNDS_TIMED_MAX, ElectionTimes, Elector
from raftq.consensus.peers.messages import (
    AppendEntries,
    ElectorMessage,
    Heartbeat,
    HeartbeatResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
    StaleTermResponse,
    TimeoutNow,
)
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.raft.quorum import quorum_of_voters

TIMES = ElectionTimes(timeout=0.5, heartbeat=0.1)


class FakeRaft:
    """A fake engine with settable state that records its calls."""

    def __init__(self) -> None:
        self.term = 5
        self.is_leader = False
        self.leader: str | None = None
        self.read_index: int | None = 10
        self.applied_index = 10
        self.elections = 0
        self.adopted: list[int] = []
        self.touched: list[str] = []

    def campaign(self) -> None:
        self.elections += 1

    def become_follower(self, term: int) -> None:
        self.adopted.append(term)
        self.term = term

    def record_contact(self, peer: str) -> None:
        self.touched.append(peer)


WALL_MS = 1_700_000_000_000


class FakeLog:
    def __init__(self, last_index: int, last_term: int) -> None:
        self.last_index = last_index
        self.last_term = last_term


class FakeClocks:
    """Records the clocks that voters report."""

    def own_wall_ms(self) -> int:
        return WALL_MS

    def own_held_jump_ms(self) -> int:
        return 0

    def __init__(self) -> None:
        self.reported: dict[str, int] = {}
        self.round_trips_ms: list[float] = []

    def record_clock(self, voter: str, wall_at_ms: int, round_trip_ms: float) -> None:
        self.reported[voter] = wall_at_ms
        self.round_trips_ms.append(round_trip_ms)

    def record_held_jump(self, voter: str, held_jump_ms: int) -> None: ...

    def keep(self, voters: Collection[str]) -> None:
        self.reported = {
            voter: reported for voter, reported in self.reported.items() if voter in voters
        }


class FakeHealth:
    can_persist = may_lead = True


class Node:
    """An elector of n1 in a cluster of three, with a hand-driven clock."""

    def __init__(self) -> None:
        self.now = 100.0
        self.raft = FakeRaft()
        self.sent: list[tuple[str, ElectorMessage | TimeoutNow]] = []
        self.health = FakeHealth()
        self.clocks = FakeClocks()
        self.progress = ProgressTracker()
        self.elector = Elector(
            self.raft,
            FakeLog(10, 4),
            TIMES,
            self.clocks,
            self.progress,
            SimpleNamespace(may_campaign=True, may_vote=lambda _term: True),
            self.health,
            clock=lambda: self.now,
            random=lambda: 0.5,
            send=lambda peer, message: self.sent.append((peer, message)),
        )
        self.elector.quorum = quorum_of_voters(["n2", "n3"])

    def take(self) -> list[tuple[str, ElectorMessage | TimeoutNow]]:
        sent, self.sent = self.sent, []
        return sent

    def become_leader(self) -> None:
        self.raft.is_leader, self.raft.leader = True, "n1"
        self.elector.tick()
        self.take()


@pytest.fixture
def node() -> Node:
    return Node()


def append(term: int) -> AppendEntries:
    return AppendEntries(term, 0, 1, 1, [])


def test_tick_is_due_at_the_election_timeout_or_the_next_heartbeat(node: Node) -> None:
    assert node.elector.due_at == node.now + TIMES.timeout * 1.5
    node.elector.on_leader_connection_lost()
    assert node.now < node.elector.due_at < node.now + TIMES.heartbeat
    node.become_leader()
    assert node.elector.due_at == node.now + TIMES.heartbeat
    assert node.elector.heartbeat_round == 1
    node.elector.confirm_read(lambda _: None)
    assert node.elector.due_at <= node.now


def test_a_follower_is_active_only_while_it_acknowledges_new_entries(node: Node) -> None:
    node.become_leader()
    for match_index, is_active in [(0, False), (3, True), (3, False), (0, False), (2, True)]:
        node.progress["n2"].match_index = match_index
        node.now += 5 * TIMES.timeout
        node.elector.tick()
        assert node.elector.was_active("n2") is is_active
        assert not node.elector.is_responsive("n2")


def test_timeout_starts_a_pre_vote_and_no_election_before_a_majority_grants_it(node: Node) -> None:
    node.now += 2 * TIMES.timeout + 0.01
    node.elector.tick()
    assert [peer for peer, message in node.take() if isinstance(message, PreVote)] == ["n2", "n3"]
    assert node.raft.elections == 0
    node.elector.on_message("n2", PreVoteResponse(1, 5, granted=True))
    assert node.raft.elections == 1


@pytest.mark.parametrize("may_lead", [True, False])
def test_a_leader_is_silent_from_four_timeouts_until_its_next_message(node, may_lead) -> None:
    node.raft.leader, node.health.may_lead = "n2", may_lead
    node.now += 3 * TIMES.timeout
    node.elector.tick()
    assert not node.elector.leader_is_silent
    node.now += 2 * TIMES.timeout
    node.elector.tick()
    assert node.elector.leader_is_silent
    node.elector.on_message("n2", Heartbeat(5, 1))
    assert not node.elector.leader_is_silent


def test_stale_or_negative_responses_start_no_election(node: Node) -> None:
    node.now += 2
    node.elector.tick()
    node.elector.on_message("n2", PreVoteResponse(0, 5, granted=True))
    node.elector.on_message("n3", PreVoteResponse(1, 5, granted=False))
    assert node.raft.elections == 0


def test_a_newer_term_in_an_answer_is_adopted_without_an_election(node: Node) -> None:
    node.now += 2
    node.elector.tick()
    node.elector.on_message("n2", PreVoteResponse(1, 8, granted=True))
    assert node.raft.adopted == [8] and node.raft.elections == 0


@pytest.mark.parametrize(
    ("question", "granted"),
    [
        (PreVote(1, 5, 10, 4), True),
        (PreVote(1, 5, 9, 4), False),
        (PreVote(1, 5, 99, 3), False),
        (PreVote(1, 4, 10, 4), False),
    ],
)
def test_pre_votes_go_to_logs_that_are_as_new_as_ours(
    node: Node, question: PreVote, granted: bool
) -> None:
    node.now += TIMES.timeout + 0.01
    node.elector.on_message("n2", question)
    assert node.take() == [("n2", PreVoteResponse(1, 5, granted))]


def test_candidates_are_ignored_while_the_leader_is_alive(node: Node) -> None:
    assert node.elector.admits("n3", append(5))
    node.elector.on_message("n2", PreVote(1, 5, 10, 4))
    assert node.take() == [("n2", PreVoteResponse(1, 5, granted=False))]
    assert not node.elector.admits("n2", RequestVote(6, 10, 4, is_transfer=False))


def test_fresh_start_counts_as_contact_with_a_leader(node: Node) -> None:
    assert not node.elector.admits("n2", RequestVote(6, 10, 4, is_transfer=False))


def test_a_transfer_passes_where_a_candidate_would_not(node: Node) -> None:
    assert node.elector.admits("n3", append(5))
    assert node.elector.admits("n2", RequestVote(6, 10, 4, is_transfer=True))


def test_own_vote_requests_are_flagged_only_in_the_transfer_term(node: Node) -> None:
    assert node.elector.admits("n3", TimeoutNow(5))
    marked = node.elector.tag(RequestVote(6, 10, 4, is_transfer=False))
    later = node.elector.tag(RequestVote(7, 10, 4, is_transfer=False))
    assert marked == RequestVote(6, 10, 4, is_transfer=True)
    assert later == RequestVote(7, 10, 4, is_transfer=False)


def test_a_broken_connection_to_the_leader_starts_an_election_at_once(node: Node) -> None:
    node.elector.admits("n3", append(5))
    node.elector.on_leader_connection_lost()
    node.now += 0.12
    node.elector.tick()
    assert any(isinstance(message, PreVote) for _, message in node.take())
    node.elector.on_message("n2", PreVote(1, 5, 10, 4))
    assert node.take() == [("n2", PreVoteResponse(1, 5, granted=True))]


@pytest.mark.parametrize("is_silent", [True, False])
def test_split_vote_is_retried_soon(node: Node, is_silent: bool) -> None:
    if is_silent:
        node.now += 2 * TIMES.timeout + 0.01
    else:
        node.elector.on_leader_connection_lost()
        node.now += 0.12
    node.elector.tick()
    node.elector.on_message("n2", PreVoteResponse(1, 5, granted=True))
    node.raft.term = 6
    assert node.elector.admits("n2", RequestVote(6, 10, 4, is_transfer=False))
    node.take()
    node.now += 0.12
    node.elector.tick()
    assert any(isinstance(message, PreVote) for _, message in node.take())


def test_failed_attempts_back_off(node: Node) -> None:
    """Otherwise candidates with slow links or disks would interrupt each other forever."""
    for _ in range(2):
        node.elector.on_leader_connection_lost()
        pauses: list[float] = []
        for _ in range(8):
            node.now = node.elector.due_at
            node.elector.tick()
            pauses.append(node.elector.due_at - node.now)
        assert pauses == sorted(pauses)
        assert pauses[0] < TIMES.heartbeat < TIMES.timeout < pauses[-1] < 3 * TIMES.timeout
        assert node.elector.admits("n2", append(5))  # This resets the backoff.


def test_voter_gives_the_candidate_time_to_win(node: Node) -> None:
    node.elector.on_leader_connection_lost()
    assert node.elector.admits("n2", RequestVote(6, 10, 4, is_transfer=False))
    assert node.elector.due_at > node.now + TIMES.heartbeat


def test_leader_of_an_old_term_gets_a_stale_term_response(node: Node) -> None:
    assert not node.elector.admits("n2", append(4))
    node.elector.on_message("n2", Heartbeat(4, 1))
    assert node.take() == [("n2", StaleTermResponse(5)), ("n2", StaleTermResponse(5))]


def test_heartbeats_are_answered_only_for_the_leader_that_is_followed(node: Node) -> None:
    node.elector.on_message("n2", Heartbeat(5, 7))
    assert node.take() == []
    node.raft.leader = "n2"
    node.elector.on_message("n2", Heartbeat(5, 7))
    assert node.take() == [("n2", HeartbeatResponse(5, 7, WALL_MS))]


def test_read_waits_for_a_round_that_started_after_it(node: Node) -> None:
    node.become_leader()
    answers: list[bool] = []
    node.elector.confirm_read(answers.append)
    node.elector.on_message("n2", HeartbeatResponse(5, 1, WALL_MS))
    assert answers == []
    node.elector.tick()
    assert (("n2", Heartbeat(5, 2))) in node.take()
    node.elector.on_message("n3", HeartbeatResponse(5, 2, WALL_MS))
    assert answers == [True]
    assert node.raft.touched == ["n2", "n3"]
    assert node.clocks.reported == {"n2": WALL_MS, "n3": WALL_MS}


def test_a_read_waits_until_everything_committed_before_is_applied(node: Node) -> None:
    node.become_leader()
    answers: list[bool] = []
    node.raft.applied_index = 9
    node.elector.confirm_read(answers.append)
    node.elector.tick()
    node.elector.on_message("n2", HeartbeatResponse(5, 2, WALL_MS))
    assert answers == []
    node.raft.applied_index = 10
    node.elector.tick()
    assert answers == [True]


def test_reads_fail_without_an_entry_of_this_term_and_when_leadership_is_lost(node: Node) -> None:
    node.become_leader()
    answers: list[bool] = []
    node.raft.read_index = None
    node.elector.confirm_read(answers.append)
    assert answers == [False]
    node.raft.read_index = 10
    node.elector.confirm_read(answers.append)
    node.raft.is_leader = False
    node.elector.tick()
    assert answers == [False, False]


def test_answers_of_another_term_confirm_nothing(node: Node) -> None:
    node.become_leader()
    answers: list[bool] = []
    node.elector.confirm_read(answers.append)
    node.elector.tick()
    node.elector.on_message("n2", HeartbeatResponse(4, 2, WALL_MS))
    assert answers == []


def test_voter_clock_is_recorded_with_its_round_trip(node: Node) -> None:
    node.become_leader()
    node.now += 0.25
    node.elector.on_message("n2", HeartbeatResponse(5, 1, WALL_MS))
    assert node.clocks.round_trips_ms == [pytest.approx(250)]


def test_response_to_a_very_old_round_has_an_infinite_round_trip(node: Node) -> None:
    node.become_leader()
    for _ in range(ROUNDS_TIMED_MAX):
        node.elector.confirm_read(lambda _done: None)
        node.elector.tick()
    node.elector.on_message("n2", HeartbeatResponse(5, 1, WALL_MS))
    node.elector.on_message("n2", HeartbeatResponse(5, 2, WALL_MS))
    assert node.clocks.round_trips_ms == [inf, 0]


def test_clock_of_a_removed_voter_is_dropped(node: Node) -> None:
    node.raft.is_leader = True
    node.elector.tick()
    for peer in ("n2", "n3"):
        node.elector.on_message(peer, HeartbeatResponse(5, 1, WALL_MS))
    assert sorted(node.clocks.reported) == ["n2", "n3"]
    node.elector.quorum = quorum_of_voters(["n3", "n4"])
    assert sorted(node.clocks.reported) == ["n3"]


def test_node_with_a_stalled_disk_neither_votes_nor_adopts_a_term(node: Node) -> None:
    node.health.can_persist = node.health.may_lead = False
    node.now += 10.0
    node.elector.tick()
    assert node.take() == []  # It does not campaign.
    assert not node.elector.admits("n2", RequestVote(6, 10, 4, True))
    assert not node.elector.admits("n2", AppendEntries(6, 10, 10, 4, []))
    assert node.elector.admits("n2", AppendEntries(5, 10, 10, 4, []))
    node.elector.on_message("n2", StaleTermResponse(6))
    node.elector.on_message("n2", PreVoteResponse(0, 6, False))
    assert node.raft.adopted == []
    node.elector.on_message("n2", PreVote(1, 5, 10, 4))
    assert node.take() == [("n2", PreVoteResponse(1, 5, False))]


def test_unhealthy_leader_sends_timeout_now_instead_of_heartbeats(node: Node) -> None:
    node.become_leader()
    node.elector.yields_to = "n3"
    node.now += 1.0
    node.elector.tick()
    assert node.take() == [("n3", TimeoutNow(5))]


def test_a_leader_knows_that_a_peer_answers_even_if_its_answers_do_not_count(node: Node) -> None:
    node.become_leader()
    node.elector.on_message("learner", HeartbeatResponse(5, 1, WALL_MS))
    assert node.elector.is_responsive("learner") and not node.elector.is_responsive("n2")
    assert node.clocks.reported == {}


def test_a_large_frame_from_the_leader_replaces_its_heartbeats(node):
    node.raft.leader = "n2"
    for _ in range(10):
        node.now += TIMES.timeout / 2
        node.elector.on_frame_progress("n2")
        node.elector.on_frame_progress("n2")
        node.elector.tick()
    assert node.take() == [("n2", HeartbeatResponse(5, 0, WALL_MS))] * 10


@pytest.mark.parametrize("sender", ["a follower", "a leader whose connection broke"])
def test_a_large_frame_from_another_node_does_not_delay_an_election(node, sender):
    node.raft.leader = "n2"
    if sender != "a follower":
        node.elector.on_leader_connection_lost()
    node.now += 2 * TIMES.timeout
    node.elector.on_frame_progress("n3" if sender == "a follower" else "n2")
    node.elector.tick()
    assert [type(message) for _, message in node.take()] == [PreVote, PreVote]


def test_a_large_frame_counts_as_contact_with_a_voter_but_confirms_no_read(node):
    node.become_leader()
    reads = []
    node.elector.confirm_read(reads.append)
    node.elector.tick()
    node.elector.on_frame_progress("learner")
    node.elector.on_frame_progress("n2")
    node.elector.on_message("n3", HeartbeatResponse(5, 0, WALL_MS))
    node.elector.tick()
    assert (node.raft.touched, reads) == (["n2", "n3"], [])
