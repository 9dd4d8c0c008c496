"""Which node is blamed for differing state hashes, and what the comparison costs."""

from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from raftq.consensus.health.divergence import (
    DISPUTE_GRACE_SECONDS,
    REPORT_SECONDS,
    Divergence,
    DivergenceDetector,
)
from raftq.consensus.peers.messages import (
    FRAME_HEADER,
    PeerHello,
    StateHashes,
    decode_message,
    encode_frame,
)
from raftq.consensus.raft.member_list import Member, MemberList
from raftq.consensus.state_machine.hash_history import ENTRIES_KEPT_MIN, HashHistory
from raftq.protocol.versions import ENTRY_VERSION

LONG = DISPUTE_GRACE_SECONDS + 4 * REPORT_SECONDS


@dataclass
class Node:
    """Also stands in for the node's state machine."""

    history: HashHistory
    detector: DivergenceDetector
    cluster_id: str = "cluster"
    index: int = 0
    fault: int = 0
    is_up: bool = True
    verdict: Divergence | None = None

    @property
    def state_hash(self) -> str:
        return f"{self.index + (self.fault << 32):016x}"

    def apply(self, entries: int) -> None:
        for _ in range(entries):
            self.index += 1
            self.history.record(self.index, self.state_hash)


class Group:
    """Nodes with one-letter names, all connected."""

    def __init__(self, voters: str, learners: str = "", old: str = "") -> None:
        self.now = 0.0
        self.receivers: list[str] = []
        self.members = MemberList({x: Member("", x in voters) for x in voters + learners})
        self.nodes: dict[str, Node] = {}
        for name in voters + learners:
            history = HashHistory()
            detector = DivergenceDetector(
                name,
                history,
                send=partial(self._send, name),
                is_linked=self._is_up,
                clock=lambda: self.now,
            )
            self.nodes[name] = Node(history, detector, is_up=name not in old)
            self.nodes[name].apply(1)
            for peer in (voters + learners).replace(name, ""):
                version = 5 if peer in old else ENTRY_VERSION
                detector.on_link_up(
                    peer, PeerHello(1, peer, name, "", "", {}, entry_version=version)
                )

    def _is_up(self, name: str) -> bool:
        return self.nodes[name].is_up

    def _send(self, sender: str, receiver: str, report: StateHashes) -> bool:
        self.receivers.append(receiver)
        decoded = decode_message(bytes(encode_frame(report)[FRAME_HEADER.size :]))
        assert isinstance(decoded, StateHashes)
        if self._is_up(receiver):
            self.nodes[receiver].detector.on_report(sender, decoded)
        return self._is_up(receiver)

    def run(self, seconds: float, entries_per_step: int = 0) -> None:
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            for node in self.nodes.values():
                if node.is_up:
                    node.apply(entries_per_step)
                    machine: Any = node
                    node.verdict = node.detector.check(machine, node.index, self.members)
                    node.is_up = node.verdict is None

    def outcome(self) -> tuple[str, str]:
        """Return the nodes that have stopped, and those that are suspended."""
        nodes = self.nodes.items()
        return (
            "".join(name for name, node in nodes if node.verdict),
            "".join(name for name, node in nodes if node.is_up and node.detector.is_suspended),
        )


@pytest.mark.parametrize("entries_per_step", [0, 97], ids=["idle", "busy"])
@pytest.mark.parametrize(
    ("voters", "learners", "faults", "down", "stopped", "suspended"),
    [
        ("abc", "", "000", "", "", ""),
        ("abc", "", "100", "", "a", ""),
        ("abc", "", "001", "", "c", ""),
        ("abc", "", "100", "c", "", "ab"),
        ("abc", "", "012", "", "", "abc"),
        ("ab", "", "01", "", "", "ab"),
        ("abcd", "", "0011", "", "", "abcd"),
        ("abcde", "", "11000", "", "ab", ""),
        ("abcde", "", "12000", "", "ab", ""),
        ("abcde", "", "10000", "e", "a", ""),
        ("abcde", "", "10000", "de", "", "abc"),
        ("a", "x", "01", "", "x", ""),
        ("abc", "xy", "10011", "", "axy", ""),
        ("abc", "xy", "01011", "c", "", "abxy"),
    ],
)
def test_only_a_majority_of_all_voters_stops_a_node(
    voters, learners, faults, down, stopped, suspended, entries_per_step
) -> None:
    group = Group(voters, learners)
    group.run(1.0, entries_per_step)
    for place, (name, node) in enumerate(group.nodes.items()):
        node.fault, node.is_up = int(faults[place]), name not in down
        node.apply(1 + 1_000 * place * bool(entries_per_step))  # Never at the same index.
    group.run(LONG + 4.0, entries_per_step)
    assert group.outcome() == (stopped, suspended)
    for node in group.nodes.values():
        if node.is_up:
            assert "".join(node.detector.diverged_peers) == stopped


def test_a_lagging_voter_decides_without_a_suspension() -> None:
    group = Group("abc")
    group.nodes["a"].fault = 1
    group.nodes["a"].apply(5)
    group.nodes["b"].apply(5)
    group.run(DISPUTE_GRACE_SECONDS / 2)
    assert group.nodes["b"].detector.disputing_peers == ["a"]
    assert group.outcome() == ("", "")
    group.nodes["c"].apply(5)
    group.run(LONG)
    assert group.outcome() == ("a", "")


def disputed_group() -> Group:
    group = Group("abc")
    group.run(1.0)
    group.nodes["c"].is_up, group.nodes["a"].fault = False, 1
    group.run(LONG, 1)
    assert group.outcome() == ("", "ab")
    return group


def test_stopping_the_other_party_releases_snapshots_but_does_not_end_the_suspension() -> None:
    group = disputed_group()
    detector = group.nodes["b"].detector
    assert not detector.may_send_snapshot()
    group.nodes["a"].is_up = False
    group.run(LONG)
    assert detector.may_send_snapshot()
    assert detector.is_suspended


def test_a_dispute_ends_when_the_peer_agrees_at_the_disputed_index() -> None:
    group = disputed_group()
    replaying, detector = group.nodes["a"], group.nodes["b"].detector
    last_index, replaying.index, replaying.fault = replaying.index, 1, 0
    replaying.history.restart(1, replaying.state_hash)
    detector.on_link_up("a", PeerHello(1, "a", "b", "", "", {}, entry_version=ENTRY_VERSION))
    group.run(LONG)
    assert detector.is_suspended
    replaying.apply(last_index - 1)
    group.run(LONG)
    assert group.outcome() == ("", "")


def test_a_removed_member_is_no_longer_reported() -> None:
    group = Group("abc")
    group.nodes["c"].fault = 1
    group.run(LONG, 1)
    group.members = MemberList({name: Member("", True) for name in "ab"})
    group.run(1.0)
    assert group.nodes["a"].detector.diverged_peers == []


def test_hashes_of_another_cluster_are_ignored() -> None:
    group = Group("abc")
    group.nodes["a"].fault, group.nodes["a"].cluster_id = 1, "other"
    group.run(LONG, 1)
    assert group.outcome() == ("", "")


def test_released_nodes_receive_no_reports() -> None:
    group = Group("abc", old="c")
    group.run(2.0, 1)
    assert set(group.receivers) == {"a", "b"}


def test_reports_are_rare_under_load_and_absent_when_idle() -> None:
    group = Group("abc")
    group.run(5.0, 500)
    assert len(group.receivers) <= 3 * 2 * (5.0 / REPORT_SECONDS)
    group.run(2.0)
    group.receivers.clear()
    group.run(60.0)
    assert group.receivers == []
    assert [x.detector.verified_index for x in group.nodes.values()] == [25_001] * 3


def test_history_is_bounded_and_does_not_answer_for_dropped_indexes() -> None:
    history, last = HashHistory(), 4 * ENTRIES_KEPT_MIN + 2
    for index in range(2, last + 1, 2):
        history.record(index, f"{index:x}")
    assert history.at(2 * ENTRIES_KEPT_MIN) is None
    assert history.at(last - 1) == last - 2
    history.restart(last + 10, "ff")
    assert (history.at(last), history.at(last + 10)) == (None, 255)
