"""Which peers a node accepts, counts and disconnects."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from tests.unit.consensus.log_events import log_events
from tests.unit.consensus.test_membership_messages import THREE, Disk, entry, ignore

from raftq.consensus.guards.probation import Probation
from raftq.consensus.members.data_directories import DataDirectories
from raftq.consensus.members.membership import Introduction, Membership
from raftq.consensus.peers.messages import (
    Memory,
    NotMember,
    PeerHello,
    ProbationEnded,
    ProbationProven,
    ProblemReport,
)
from raftq.consensus.raft.member_list import MemberHistory
from raftq.consensus.raft.progress import ProgressTracker
from raftq.protocol import limits
from raftq.protocol.errors import RemovedFromCluster
from raftq.protocol.versions import ENTRY_VERSION, Since

LISTED = THREE.with_directory("n1", "d1").with_directory("n2", "d2")


def hello(**changes):
    usual = PeerHello(1, "n2", "n1", "c1", "boot", {}, 4, Memory.KEPT, ENTRY_VERSION, "d2")
    return replace(usual, **changes)


class Node:
    """The leader n1, whose member list is at index 4. It also stands in for its links."""

    def __init__(self):
        self.sent, self.errors, self.linked, self.peers, self.now = [], [], set(), {}, 100.0
        self.disk, self.progress, self.history = Disk(), ProgressTracker(), MemberHistory(THREE)
        self.disk.is_on_probation = False
        self.history.added(4, entry(LISTED))
        self.engine = SimpleNamespace(log=SimpleNamespace(last_index=9), set_quorum=ignore, term=5)
        vars(self.engine).update(commit_index=9, read_index=9, leader="n1", is_leader=True)
        self.elector = SimpleNamespace(is_responsive=lambda _: True)
        self.membership = Membership(
            Introduction("n1", "d1", "boot", {}, {"n2": "moved:2"}),
            self.history,
            self.disk,
            Probation(self.disk, term=lambda: 5),
            self.engine,
            self.elector,
            SimpleNamespace(),
            self,
            self.progress,
            DataDirectories(lambda: self.now),
            send=lambda _, message: self.sent.append(message),
            stop_with=self.errors.append,
            applied_version=lambda: ENTRY_VERSION,
        )
        assert self.membership.follow()

    def is_linked(self, peer):
        return peer in self.linked

    def reachable(self):
        return dict.fromkeys(self.linked, True)

    def end(self, peer):
        self.linked.remove(peer)

    def set_peers(self, peers):
        self.peers = peers

    def check(self, **changes):
        return self.membership.check_hello(hello(**changes))

    def meet(self, **changes):
        self.linked.add("n2")
        self.membership.meet("n2", hello(**changes))


@pytest.fixture
def node():
    return Node()


def test_member_of_another_cluster_is_rejected_with_a_hello(node):
    assert node.check() is None and node.check(cluster_id=None) is None
    assert node.check(cluster_id="c2").farewell == node.membership.introduce("n2")


def test_stranger_is_notified_unless_it_is_new_or_has_a_newer_list(node):
    assert node.check(sender="n9").farewell == NotMember("c1", 4, 5)
    assert node.check(sender="n9", cluster_id=None, members_index=5).farewell is None
    assert node.check(sender="n9", members_index=5) is None
    node.engine.read_index = None
    assert node.check(sender="n9").farewell == NotMember("c1", 4, 0)


def test_unlisted_directory_with_data_is_rejected_unless_it_has_a_newer_list(node):
    assert node.check(directory="old").farewell == NotMember("c1", 4, 5, is_replaced=True)
    assert node.check(directory="old", members_index=5) is None


def test_empty_directory_is_accepted_only_while_the_listed_one_is_absent(node):
    empty = {"directory": "new", "memory": Memory.FRESH}
    node.meet()
    assert node.check(**empty).farewell is None
    node.elector.is_responsive = lambda _: False
    assert node.check(**empty) is None
    node.engine.is_leader = False
    assert node.check(**empty) is not None
    node.end("n2")
    assert node.check(**empty) is None


@pytest.mark.parametrize("memory", [Memory.KEPT, Memory.LOST])
def test_replaced_directory_is_notified_only_after_the_commit(node, memory):
    node.meet(memory=memory)
    node.history.added(10, entry(LISTED.with_directory("n2", "new")))
    assert not node.membership.follow() and node.membership.quorum.absent == ("n2",)
    assert node.check(memory=memory).farewell is None and node.linked
    node.engine.commit_index = 10
    node.membership.follow()
    notice = NotMember("c1", 10, 5, is_replaced=True)
    assert node.sent == [notice] and not node.linked
    assert node.check(memory=memory).farewell == notice


def test_node_whose_own_directory_is_replaced_does_not_vote(node):
    node.history.added(10, entry(LISTED.with_directory("n1", "new")))
    assert not node.elector.quorum.is_voter


def test_removed_member_stays_linked_until_the_commit(node, caplog):
    caplog.set_level("INFO", "raftq")
    node.history.added(10, entry(LISTED.without("n3")))
    assert not node.membership.follow() and not node.membership.is_settled
    assert node.check(sender="n3") is None
    node.engine.commit_index = 10
    assert node.membership.follow() and not node.membership.follow()
    assert node.peers == {"n2": [("b", 1), ("moved", 2)]}
    assert node.sent == [NotMember("c1", 10, 5)] and log_events(caplog) == ["members_changed"]


def test_directory_that_no_leader_lists_is_eventually_disconnected(node):
    node.meet(directory="new", memory=Memory.FRESH)
    node.now += 1.5 * limits.DIRECTORY_REPLACED_AFTER_MS / 1_000
    node.membership.disconnect_unknown_replicas()
    assert node.linked
    node.now += 0.001
    node.membership.disconnect_unknown_replicas()
    assert not node.linked


def test_problem_is_sent_once_per_connection_to_peers_that_can_read_it(node):
    node.meet(entry_version=Since.DIRECTORY_IDS - 1)
    node.membership.report_problem("disk full")
    assert not node.sent
    node.meet(entry_version=Since.DIRECTORY_IDS)
    for problem in ("disk full", "", ""):
        node.membership.report_problem(problem)
    assert node.sent == [ProblemReport("disk full"), ProblemReport("")]


def test_problem_of_a_peer_is_dropped_when_it_reconnects(node):
    node.membership.on_message("n2", ProblemReport("disk full"))
    assert node.membership.problems == {"n2": "disk full"}
    node.meet()
    assert node.membership.problems == {}


def test_peer_on_probation_counts_after_it_has_stored_a_new_entry(node, caplog):
    membership = node.membership
    node.meet(memory=Memory.LOST)
    assert membership.quorum.absent == ("n2",) and log_events(caplog) == ["peer_on_probation"]
    node.engine.log.last_index = 10
    assert not membership.needs_entry()
    membership.on_leadership()
    assert membership.needs_entry()
    for index in (10, 11):
        node.engine.read_index = node.progress["n2"].match_index = index
        membership.end_probations()
    assert node.sent == [ProbationProven(5)]
    membership.on_message("n2", ProbationEnded())
    assert membership.quorum.absent == ()


def test_only_the_current_leader_ends_a_probation(node):
    node.disk.is_on_probation, node.engine.leader = True, "n2"
    for peer, term in (("n3", 5), ("n2", 4), ("n2", 5)):
        assert list(node.membership.problems) == ["n1"]
        node.membership.on_message(peer, ProbationProven(term))
    assert not node.membership.problems


@pytest.mark.parametrize(
    ("cluster_id", "is_on_probation", "is_replaced", "stops"),
    [
        ("c1", False, False, True),
        ("c2", True, True, False),
        (None, True, True, True),
        (None, True, False, False),
        (None, False, True, False),
    ],
)
def test_only_a_notice_of_its_own_cluster_stops_a_node(
    node, cluster_id, is_on_probation, is_replaced, stops
):
    node.disk.cluster_id, node.disk.is_on_probation = cluster_id, is_on_probation
    node.membership.on_message("n2", NotMember("c1", 10, 5, is_replaced))
    assert [type(error) for error in node.errors] == [RemovedFromCluster] * stops
    assert all(("directory" in error.message) == is_replaced for error in node.errors)


def test_peer_that_accepts_a_link_withdraws_its_notice(node):
    node.membership.on_message("n2", NotMember("c1", 10))
    node.meet()
    node.membership.on_message("n3", NotMember("c1", 10))
    assert not node.errors


def test_rejection_keeps_only_a_fresh_node_from_voting_and_ends_with_a_link(node):
    probation = node.membership.probation
    node.membership.on_rejected("n2")
    assert probation.may_vote(6) and node.membership.join_advice is None
    node.meet()
    assert not probation.rejected_by
