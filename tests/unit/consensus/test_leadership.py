"""When an elected node serves, to whom it yields, and what it requires of a successor."""

import asyncio
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.support.asyncs import in_virtual_time, now, turns
from tests.support.fakes.raft_pieces import voter_list
from tests.unit.consensus.log_events import log_events

from raftq.consensus.leader.leadership import Leadership
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.raft.quorum import quorum_of_voters
from raftq.protocol import limits
from raftq.protocol.errors import Conflict

THREE = voter_list({"n1": "a:1", "n2": "b:1", "n3": "c:1"})


class Elected:
    """n1 has won term 5, and all three nodes have the log up to index 100."""

    def __init__(self):
        log = SimpleNamespace(first_index=10, last_index=100, journal=SimpleNamespace(is_idle=True))
        self.engine = Mock(leader="n1", is_leader=True, term=5, log=log)
        self.engine.read_index = self.engine.commit_index = self.engine.applied_index = 100
        self.elector = SimpleNamespace(
            yields_to=None, leader_is_silent=False, is_responsive=lambda peer: peer != self.silent
        )
        self.guard = SimpleNamespace(ahead_of_disk={})
        self.progress = ProgressTracker()
        self.progress["n2"].match_index = self.progress["n3"].match_index = 100
        self.membership = SimpleNamespace(
            current=THREE,
            quorum=quorum_of_voters(["n2", "n3"]),
            entry_version=7,
            problems={},
            is_settled=True,
        )
        self.membership.has_majority = lambda *_: True
        linked = {"n2": True, "n3": True}
        self.links = SimpleNamespace(reachable=linked.copy, is_linked=linked.get)
        self.state = SimpleNamespace(machine=SimpleNamespace(entry_version=7, cluster_id="c1"))
        self.proposer, self.forwarder, self.wake = Mock(is_idle=True), Mock(), Mock()
        self.leader_clock, self.health = Mock(is_known=True), Mock(can_append=True)
        self.divergence = SimpleNamespace(is_suspended=False, is_outdated=False)
        self.leadership = Leadership("n1", Random(1), now=lambda: self.now, **vars(self))
        self.linked, self.silent, self.now = linked, None, 50.0

    def serves(self):
        self.leadership.follow()
        return self.leadership.is_leader

    def follow(self, leader):
        self.engine.leader, self.engine.is_leader = leader, False
        return self.leadership.follow()


@pytest.fixture
def elected():
    return Elected()


@pytest.fixture
def leader(elected):
    assert elected.serves()
    return elected


@pytest.mark.parametrize(
    ("part", "attribute", "value", "deposes"),
    [
        ("engine", "read_index", None, False),
        ("engine", "applied_index", 99, False),
        ("leader_clock", "is_known", False, False),
        ("elector", "yields_to", "n2", True),
        ("divergence", "is_suspended", True, True),
    ],
)
def test_conditions_for_serving_are_checked_again_in_a_new_term(
    leader, part, attribute, value, deposes
):
    setattr(getattr(leader, part), attribute, value)
    assert leader.serves() != deposes
    leader.engine.term += 1
    assert not leader.leadership.leads_current_term
    assert not leader.serves() and leader.leadership.is_undecided


def test_entry_version_is_raised_by_one_entry_before_serving(elected):
    elected.membership.entry_version = 8
    assert not elected.serves() and elected.proposer.send_time.called and elected.wake.called
    elected.proposer.is_idle = False
    assert not elected.serves() and elected.proposer.send_time.call_count == 1
    elected.state.machine.entry_version = 8
    assert elected.serves()


def test_deposed_leader_stops_its_clock_and_fails_its_proposals(leader):
    assert not leader.leadership.follow() and not leader.leadership.is_undecided
    leader.leadership.waits_for_disk = True
    assert leader.follow("n2") and not leader.leadership.waits_for_disk
    assert [call[0] for call in leader.leader_clock.method_calls] == ["start", "stop"]
    leader.proposer.lose_leadership.assert_called_once()
    leader.forwarder.on_leader.assert_called_with("n2")


def test_stopped_node_never_serves_again(leader):
    leader.leadership.stop()
    assert not leader.leadership.is_leader and leader.leadership.leader is None
    assert not leader.serves()


def test_follower_names_only_a_leader_that_is_in_contact(elected):
    elected.follow("n2")
    assert elected.leadership.leader == "n2"
    for is_linked, is_silent in ((False, False), (True, True)):
        elected.linked["n2"], elected.elector.leader_is_silent = is_linked, is_silent
        assert elected.leadership.leader is None


def test_founding_is_reported_for_an_hour(elected, caplog):
    elected.state.machine.cluster_id = None
    assert not elected.leadership.has_founded_lately and elected.serves()
    command, deadline = elected.proposer.submit.call_args.args
    assert (len(command.cluster_id), deadline) == (32, 50 + limits.TIMEOUT_MS_DEFAULT / 1_000)
    assert log_events(caplog) == ["founding_new_cluster"]
    elected.now += 3_599
    assert elected.leadership.has_founded_lately
    elected.now += 1
    assert not elected.leadership.has_founded_lately


def test_leader_with_a_failing_disk_yields_only_if_a_quorum_is_ahead(leader):
    leader.guard.ahead_of_disk = {"n2": 98, "n3": 99, "learner": 100}
    assert leader.leadership.successor_if_unhealthy() is None
    leader.health.end_takeover.assert_called_once()
    leader.health.can_append = False
    assert leader.leadership.successor_if_unhealthy() == "n3"
    del leader.guard.ahead_of_disk["n2"]
    assert leader.leadership.successor_if_unhealthy() is None


def test_stalled_takeover_yields_except_during_a_dispute(elected):
    elected.progress["n2"].match_index = 99
    assert elected.leadership.successor_if_unhealthy() is None
    elected.health.is_making_progress.return_value = False
    assert elected.leadership.successor_if_unhealthy() == "n3"
    elected.divergence.is_suspended = True
    assert elected.leadership.successor_if_unhealthy() is None


def test_outdated_leader_yields_to_a_rebuilt_peer_that_has_the_whole_log(leader):
    leader.divergence.newer_peer = lambda: "n3"
    assert leader.leadership.successor_if_unhealthy() is None
    leader.divergence.is_outdated = True
    assert leader.leadership.successor_if_unhealthy() == "n3"
    leader.progress["n3"].match_index = 99
    assert leader.leadership.successor_if_unhealthy() is None


def test_follower_with_a_problem_is_the_last_choice(leader):
    leader.membership.problems["n2"] = "disk full"
    assert leader.leadership.followers_matched() == {"n3": 100}
    leader.silent = "n3"
    assert leader.leadership.followers_matched() == {"n2": 100}


def test_compaction_waits_only_for_followers_that_can_catch_up_from_the_log(leader):
    for matched, may_compact in ((9, True), (50, True), (10, False), (49, False)):
        leader.progress["n2"].match_index = matched
        assert leader.leadership.followers_passed(50) == may_compact
    leader.linked["n2"] = False
    assert leader.leadership.followers_passed(50)


def test_journal_drains_before_the_leader_becomes_the_only_voter(leader):
    propose, alone, done = leader.leadership.propose_members, voter_list({"n1": "a:1"}), Mock()
    leader.engine.log.journal.is_idle = False
    assert not propose(alone, done) and leader.leadership.waits_for_disk and leader.wake.called
    leader.engine.propose_members.assert_not_called()
    assert propose(THREE.without("n3"), done)
    leader.engine.log.journal.is_idle = True
    assert propose(alone, done)
    leader.engine.propose_members.assert_called_with(alone, done)


@pytest.mark.parametrize("obstacle", ["reached", "disk full", "catching up"])
@in_virtual_time
async def test_unfit_successor_is_rejected_without_pausing_proposals(leader, obstacle):
    leader.linked["n2"] = obstacle != "reached"
    leader.membership.problems["n2"] = obstacle if obstacle == "disk full" else ""
    leader.progress["n2"].match_index = 35
    transfer = asyncio.create_task(leader.leadership.transfer(now() + 60, "n2"))
    await turns()
    assert not transfer.done() and not leader.leadership.is_transferring
    leader.now += 0.5
    with pytest.raises(Conflict, match=obstacle):
        await transfer


@pytest.mark.parametrize(("to", "succeeds"), [(None, True), ("n2", True), ("n3", False)])
@in_virtual_time
async def test_transfer_blocks_member_changes_and_reports_its_outcome(leader, to, succeeds):
    leader.progress["n2"].match_index = 36
    transfer = asyncio.create_task(leader.leadership.transfer(leader.now + 60, to))
    await turns()
    assert not leader.leadership.may_change_members()
    leader.follow("n2")
    assert await transfer == succeeds and not leader.leadership.is_transferring


@in_virtual_time
async def test_transfer_to_itself_or_to_a_stranger_starts_no_election(leader):
    assert await leader.leadership.transfer(60, "n1")
    with pytest.raises(Conflict, match="n9"):
        await leader.leadership.transfer(60, "n9")
    leader.engine.transfer_to.assert_not_called()
