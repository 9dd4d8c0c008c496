"""Which messages reach the engine, and when replication to a peer is suspended."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftq.consensus.background.pausable import pause
from raftq.consensus.peers.messages import (
    AppendEntries,
    AppendEntriesResponse,
    ForwardedCancel,
    Heartbeat,
    HeartbeatResponse,
    PeerHello,
    ProbationEnded,
    SnapshotPart,
    StateHashes,
    StatePart,
    StateRequest,
    TimeoutNow,
)
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.replica.message_router import MessageRouter
from raftq.protocol import limits

HELLO = PeerHello(1, "n2", "n1", "c1", "boot", {"native": "b:1"})
APPEND = AppendEntries(5, 0, 1, 1, [])
PART = SnapshotPart(5, ("boot", 1), 0, b"data", True, 40, 4)
REJECTION = AppendEntriesResponse(5, 41, success=False, reset=False)


def ack(next_index, term=5):
    return AppendEntriesResponse(term, next_index, success=True, reset=False)


class Node:
    """The router of n1, which has a snapshot at index 40 and one peer."""

    def __init__(self):
        self.now, self.snapshot, self.is_linked, self.is_sendable = 10.0, (40, 4), True, True
        self.sent, self.delivered, self.errors = [], [], []
        self.progress, self.wake = ProgressTracker(), Mock()
        self.engine = Mock(
            is_leader=True, is_replacing_state=False, log=SimpleNamespace(last_index=50)
        )
        self.engine.set_sendable = lambda _, value: setattr(self, "is_sendable", value)
        self.guard = Mock(incoming=lambda _, message: self.delivered.append(message))
        self.elector, self.forwarder, self.membership = Mock(heartbeat_round=7), Mock(), Mock()
        self.divergence = Mock(is_outdated=False, is_marked=False, may_send_snapshot=lambda: True)
        self.resolution = Mock(ignores_raft=False)
        links = SimpleNamespace(
            send=lambda _, message: self.sent.append(message),
            is_linked=lambda _: self.is_linked,
            set_may_block=lambda _: None,
        )
        self.router = MessageRouter(
            links,
            self.progress,
            "boot",
            clock=lambda: self.now,
            on_messages=lambda: None,
            wake=self.wake,
            stop_with=self.errors.append,
        )
        self.router.join(
            self.engine,
            self.guard,
            self.elector,
            self.forwarder,
            self.membership,
            self.divergence,
            self.resolution,
            lambda: self.snapshot,
        )

    def receive(self, *messages):
        for message in messages:
            self.router.on_message("n2", message)

    def send_chunk(self, data=b"data", *, is_first=True, is_last=True):
        self.router.snapshot_chunk("n2", 5, (data, is_first, is_last))


@pytest.fixture
def node():
    return Node()


def test_routine_traffic_schedules_no_coordination(node):
    node.receive(
        APPEND,
        ack(3),
        Heartbeat(5, 1),
        ForwardedCancel(1),
        StateHashes("c1", 1, {}),
        StatePart(1, 5, b""),
    )
    assert not node.wake.called and node.resolution.transfer.on_part.called
    node.receive(REJECTION, TimeoutNow(5), ProbationEnded())
    assert node.wake.call_count == 3 and not node.errors


def test_stopped_node_neither_sends_nor_receives(node):
    node.router.is_silent = True
    node.receive(APPEND)
    assert not node.router.send("n2", APPEND) and node.sent == node.delivered == []


def test_error_in_any_link_event_stops_the_node(node):
    error = OSError("disk")
    node.guard.incoming = node.membership.meet = node.engine.set_sendable = Mock(side_effect=error)
    node.receive(APPEND)
    node.router.on_link_up("n2", HELLO)
    node.router.on_congestion("n2", True)
    node.elector.on_frame_progress = Mock(side_effect=error)
    node.router.on_frame_progress("n2")
    assert node.errors == [error] * 4


@pytest.mark.parametrize("reason", ["is_silent", "is_installing", "ignores_raft"])
def test_node_that_ignores_heartbeats_also_ignores_the_progress_of_a_frame(node, reason):
    node.elector.on_frame_progress = Mock()
    setattr(node.resolution if reason == "ignores_raft" else node.router, reason, True)
    node.router.on_frame_progress("n2")
    assert not node.elector.on_frame_progress.called


def test_congestion_outlasts_a_pause(node):
    node.router.on_congestion("n2", True)
    assert not node.is_sendable
    node.router.pause("n2")
    node.router.resume(node.now + 1)
    assert not node.is_sendable and not node.router.has_paused
    node.router.on_congestion("n2", False)
    assert node.is_sendable and node.wake.called


def test_new_connection_inherits_no_transfer_pause_or_congestion(node):
    node.send_chunk()
    node.router.on_congestion("n2", True)
    node.router.on_link_up("n2", HELLO)
    assert node.is_sendable and not node.router.is_sending_snapshot
    assert node.router.metadata == {"n2": HELLO.metadata}
    node.guard.on_connection_changed.assert_called_once_with("n2")
    node.resolution.transfer.on_connection_changed.assert_called_once_with("n2")
    node.engine.reset_transfer.assert_called_once_with("n2")


@pytest.mark.parametrize("leader", ["n2", "n3"])
def test_lost_link_ends_replication_and_only_that_to_the_leader_starts_an_election(node, leader):
    node.send_chunk(is_last=False)
    node.engine.leader, node.engine.is_leader, node.is_linked = leader, False, False
    node.router.on_link_down("n2")
    assert node.wake.called and node.forwarder.on_link_down.called
    node.router.on_congestion("n2", False)
    assert not node.is_sendable and not node.router.is_sending_snapshot
    assert node.elector.on_leader_connection_lost.called == (leader == "n2")


@pytest.mark.parametrize("response", [ack(41), HeartbeatResponse(5, 8, 0)])
def test_peer_receives_no_entries_until_it_has_installed_the_snapshot(node, response):
    node.send_chunk()
    node.receive(REJECTION, ack(40), ack(41, term=4), HeartbeatResponse(5, 7, 0))
    assert not node.is_sendable and not node.delivered and not node.wake.called
    node.receive(response)
    assert node.is_sendable and len(node.delivered) + node.elector.on_message.call_count == 2
    assert [call.args for call in node.engine.end_transfer.mock_calls] == [("n2", 41)] * 2
    for matched in (49, 50):
        node.progress["n2"].match_index = matched
        assert node.router.is_sending_snapshot == (matched < 50)


def test_leader_waits_a_minute_for_an_installation(node):
    node.send_chunk()
    node.router.resume(node.now + 59)
    assert not node.is_sendable and node.router.is_sending_snapshot
    node.router.resume(node.now + 60)
    assert node.is_sendable and not node.router.is_sending_snapshot


def test_change_of_role_ends_the_wait_for_an_installation(node):
    node.send_chunk()
    node.router.on_role_changed()
    assert not node.router.is_sending_snapshot
    node.router.resume(node.now)
    assert node.is_sendable


def test_transfer_yields_to_the_event_loop_after_each_burst(node):
    for is_first in (True, False):
        node.wake.reset_mock()
        node.send_chunk(bytes(limits.SNAPSHOT_BYTES_PER_TURN - 1), is_first=is_first, is_last=False)
        assert node.is_sendable
        node.send_chunk(b"x", is_first=False, is_last=False)
        assert not node.is_sendable and node.wake.called
        node.router.resume(node.now)
        assert node.router.is_sending_snapshot


def test_newer_snapshot_aborts_the_transfer(node):
    node.send_chunk(is_last=False)
    node.snapshot = (45, 5)
    node.send_chunk(is_first=False)
    assert len(node.sent) == 1 and not node.is_sendable and not node.router.is_sending_snapshot


@pytest.mark.parametrize(
    ("is_replacing", "divergence", "may_send"),
    [
        (True, {}, False),
        (True, {"is_outdated": True}, True),
        (False, {"is_marked": True}, False),
        (False, {"may_send_snapshot": lambda: False}, False),
    ],
)
def test_doubtful_state_is_not_copied_to_peers(node, is_replacing, divergence, may_send):
    node.engine.is_replacing_state = is_replacing
    node.divergence.configure_mock(**divergence)
    node.send_chunk()
    node.receive(StateRequest(1, 0, 0))
    assert bool(node.sent) == may_send
    assert node.resolution.transfer.on_request.call_args.kwargs == {"may_send": may_send}


def test_engine_receives_nothing_while_it_installs_a_snapshot(node):
    node.guard.incoming = Mock(side_effect=lambda *_: pause())
    node.receive(PART, APPEND, TimeoutNow(5))
    assert node.router.is_installing and node.guard.incoming.call_count == 1
    node.router.resume_install()
    assert not node.router.is_installing


def test_only_membership_messages_pass_until_the_files_are_preserved(node):
    node.resolution.ignores_raft = True
    node.receive(APPEND, PART, TimeoutNow(5), Heartbeat(5, 1))
    assert not (node.delivered or node.elector.on_message.called or node.wake.called)
    node.receive(ProbationEnded())
    node.membership.on_message.assert_called_once()


def test_ignored_snapshot_identifies_the_leader_once_and_only_on_its_connection(node):
    node.divergence.is_outdated = True
    node.receive(PART)
    node.router.on_link_up("n2", HELLO)
    node.receive(Heartbeat(5, 1), PART)
    assert not node.delivered
    node.receive(Heartbeat(5, 2), Heartbeat(5, 3))
    (part,) = node.delivered
    assert part.offset and not part.data and not node.errors
