"""What the divergence detector reports during a dispute, and after a new generation starts."""

import pytest
from tests.unit.consensus.log_events import log_events
from tests.unit.consensus.test_divergence import LONG, Group, disputed_group

from raftq.consensus.health.divergence import DivergenceDetector, dispute_advice
from raftq.consensus.peers.messages import PeerHello, StateHashes
from raftq.consensus.state_machine.hash_history import HashHistory
from raftq.protocol.versions import Since


def hello(generation):
    return PeerHello(
        1, "", "", "", "", {}, entry_version=Since.DIVERGENCE_REPORTS, generation=generation
    )


def test_new_generation_outvotes_the_peer_until_it_has_rebuilt(caplog):
    group = disputed_group()
    loser, winner = group.nodes["a"], group.nodes["b"]
    winner.history.generation = 1
    group.run(LONG)
    assert group.outcome() == ("", "a") and winner.detector.diverged_peers == ["a"]
    assert (loser.detector.newer_peer(), winner.detector.newer_peer()) == ("b", None)
    assert not winner.detector.has_spread("abc") and winner.detector.verified_index == 0
    loser.history.generation, loser.fault = 1, 0
    group.run(LONG)
    assert group.outcome() == ("", "") and not winner.detector.diverged_peers
    assert winner.detector.has_spread("abc") and not winner.detector.has_spread("abcd")
    assert loser.detector.newer_peer() is None
    events = ["state_hashes_differ", "state_disputed", "state_dispute_resolved"]
    assert sorted(log_events(caplog)) == sorted(2 * events)


@pytest.mark.parametrize("has_data", [False, True])
@pytest.mark.parametrize("by_hello", [False, True])
def test_node_with_data_is_suspended_as_soon_as_it_meets_a_newer_generation(has_data, by_hello):
    detector = DivergenceDetector(
        "a", HashHistory(), send=None, is_linked=bool, clock=lambda: 0.0, has_data=lambda: has_data
    )
    assert not (detector.is_suspended or detector.is_outdated or detector.verified_index)
    if by_hello:
        detector.on_link_up("b", hello(1))
    else:
        detector.on_report("b", StateHashes("cluster", 1, {}, 1))
    assert detector.is_suspended == has_data


def test_newest_index_counts_the_latest_reports_of_current_connections():
    group = Group("abc")
    detector = group.nodes["a"].detector
    for peer, index in (("b", 5), ("c", 7), ("b", 9)):
        detector.on_report(peer, StateHashes("cluster", index, {}))
    assert detector.newest_index == 9
    group.nodes["b"].is_up = False
    assert detector.newest_index == 7
    detector.on_link_up("c", hello(0))
    assert detector.newest_index == 0


def test_reconnected_peer_receives_the_unchanged_report_at_once():
    group = Group("ab")
    group.run(0.1)
    group.receivers.clear()
    group.nodes["a"].detector.on_link_up("b", hello(0))
    group.run(0.1)
    assert group.receivers == ["b"]


def test_marked_node_takes_no_part_in_the_comparison():
    group = Group("ab")
    group.nodes["a"].fault = 1
    group.nodes["a"].detector.set_marked(True)
    group.run(LONG, 1)
    assert group.outcome() == ("", "a")


def test_advice_names_only_an_extra_group():
    assert "resolve-dispute n1`" in dispute_advice("n1")
    assert "resolve-dispute n1 --group 2`" in dispute_advice("n1", 2)
