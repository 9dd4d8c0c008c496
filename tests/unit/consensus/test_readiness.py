"""When a replica reports that it is ready to serve."""

from types import SimpleNamespace

import pytest

from raftq.consensus.replica.readiness import Readiness

TIMEOUT = 3.0


class Follower:
    def __init__(self):
        self.leadership = SimpleNamespace(node="n1", leader="n2", is_leader=False, now=lambda: 0.0)
        self.engine = SimpleNamespace(term=1, applied_index=0)
        self.guard = SimpleNamespace(leader_commit_index=0, commit_updates_received=0)
        self.elector = SimpleNamespace(silence=0.0, quorum=SimpleNamespace(is_voter=True))
        self.health = SimpleNamespace(problem="")
        self.readiness = Readiness(**vars(self), timeout=TIMEOUT)

    def reason(self, applied=1, committed=1):
        self.engine.applied_index, self.guard.leader_commit_index = applied, committed
        self.guard.commit_updates_received += 1
        self.readiness.tick()
        return self.readiness.reason()


@pytest.fixture
def node():
    return Follower()


def test_follower_must_catch_up_once_in_each_term(node):
    assert " 0 entries" in node.reason(applied=1, committed=0)
    assert node.reason(applied=1, committed=1) is None
    node.engine.term = 2
    assert " 2 entries" in node.reason(applied=1, committed=3)
    assert node.reason(applied=3, committed=3) is None


def test_follower_that_has_caught_up_may_lag_by_a_thousand_entries(node):
    node.reason()
    assert node.reason(committed=1_001) is None
    assert node.reason(committed=1_002)


def test_leader_may_be_silent_for_two_timeouts(node):
    node.elector.silence = 2 * TIMEOUT
    assert node.reason() is None
    node.elector.silence += 0.01
    assert "n2" in node.reason()


def test_elected_node_is_ready_and_has_no_lag_once_it_serves(node):
    node.leadership.leader = "n1"
    assert node.readiness.reason() and node.readiness.lag_ms is None
    node.leadership.is_leader = True
    assert (node.readiness.reason(), node.readiness.lag_ms) == (None, 0)


def test_node_without_a_leader_reports_the_most_specific_cause(node):
    node.leadership.leader = None
    assert "leader" in node.reason()
    node.elector.quorum.is_voter = False
    assert "member" in node.reason()
    node.health.problem = "disk full"
    assert node.reason() == "disk full"
