"""When a node yields leadership, and how it measures its lag."""

import pytest
from tests.unit.consensus.log_events import log_events

from raftq.consensus.health.node_health import NodeHealth

TIMEOUT = 0.5


class Node:
    """A node with a manual clock and disk."""

    def __init__(self) -> None:
        self.now = 1_000.0
        self.waited = 0.0
        self.health = NodeHealth(TIMEOUT, sync_waited=lambda: self.waited, clock=lambda: self.now)


@pytest.fixture
def node() -> Node:
    return Node()


def test_slow_disk_is_healthy_and_a_stalled_one_is_not(node: Node) -> None:
    node.waited = TIMEOUT
    assert node.health.can_persist and node.health.may_lead and not node.health.problem
    node.waited = 2 * TIMEOUT
    assert not node.health.can_persist and not node.health.may_lead
    assert "its disk does not answer" in node.health.problem


def test_disk_stall_and_recovery_are_each_logged_once(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    for waited in (0.0, 2.0, 3.0, 0.0, 0.0):
        node.waited = waited
        node.health.tick()
    assert [record.message for record in caplog.records] == ["disk_hangs", "disk_answers_again"]


def test_elected_node_without_progress_yields_leadership(
    node: Node,
) -> None:
    for applied in range(10, 20):  # It is far behind, but making progress.
        assert node.health.is_making_progress(applied)
        node.now += 5 * TIMEOUT
    node.now += 5 * TIMEOUT
    assert not node.health.is_making_progress(19)
    assert node.health.can_persist and not node.health.may_lead
    node.now += 100 * TIMEOUT
    assert node.health.may_lead


@pytest.mark.parametrize("file", ["journal", "vote"])
def test_full_disk_is_logged_once_and_only_a_vote_without_space_prevents_voting(file, caplog):
    full = {file}
    health = NodeHealth(
        TIMEOUT,
        sync_waited=float,
        clock=float,
        journal_lacks_space=lambda: "journal" in full,
        vote_lacks_space=lambda: "vote" in full,
    )
    assert health.can_persist == (file == "journal")
    assert not health.may_lead and "full" in health.problem
    for _ in range(2):
        health.tick()
        health.tick()
        full.clear()
    assert health.may_lead and log_events(caplog) == ["disk_has_no_space", "disk_has_space_again"]


def test_failed_takeover_costs_sixty_timeouts_and_the_next_one_is_timed_anew(node, caplog):
    assert node.health.is_making_progress(1)
    for timeouts in (6, 59):
        node.now += timeouts * TIMEOUT
        assert not node.health.is_making_progress(1) and not node.health.may_lead
    node.now += TIMEOUT
    node.health.end_takeover()
    assert node.health.may_lead and node.health.is_making_progress(1)
    assert log_events(caplog) == ["cannot_begin_to_lead"]
