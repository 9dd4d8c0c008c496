"""Routes messages between this node's components and its peers.

Incoming Raft messages pass link → elector → guard → engine, and outgoing ones engine → elector →
guard → link. The router also does flow control. Replication to a peer is suspended while there is
no link, while the link is congested, while the snapshot that the peer needs is being written, and
while the peer installs it.
"""

from collections.abc import Callable, Mapping
from typing import Final

from msgspec import structs

from raftq.consensus.background.pausable import PausableJob
from raftq.consensus.guards.elector import Elector
from raftq.consensus.guards.message_guard import Guard
from raftq.consensus.health.divergence import DivergenceDetector
from raftq.consensus.health.resolution import Resolution
from raftq.consensus.leader.forwarding import Forwarder
from raftq.consensus.members.membership import Membership
from raftq.consensus.peers.messages import (
    AppendEntries,
    AppendEntriesResponse,
    ForwardMessage,
    Heartbeat,
    HeartbeatResponse,
    MembershipMessage,
    PeerHello,
    PeerMessage,
    RaftMessage,
    SnapshotPart,
    StateHashes,
    StateMessage,
    StatePart,
)
from raftq.consensus.peers.tcp_links import Rejection, TcpLinks
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.raft.snapshot_stream import SnapshotSender, Transfer
from raftq.consensus.syncobj.engine import Engine
from raftq.protocol import limits

_PAUSE_SECONDS: Final = 0.1
_INSTALL_SECONDS_MAX: Final = 60.0
"""After this long, entries are sent to a peer that has been silent since its snapshot."""
_REPLICATION_MESSAGES: Final = (AppendEntries, AppendEntriesResponse)
_HEARTBEAT_MESSAGES: Final = (Heartbeat, HeartbeatResponse)


class MessageRouter:
    """Implements `LinkReceiver` for the links, `Wire` for the guard and `Outbox` for the engine.

    The components that send through the router are constructed after it, and passed to `join`.
    """

    def __init__(
        self,
        links: TcpLinks,
        progress: ProgressTracker,
        boot_id: str,
        *,
        clock: Callable[[], float],
        on_messages: Callable[[], None],
        wake: Callable[[], None],
        stop_with: Callable[[BaseException], None],
    ) -> None:
        self._links = links
        self._progress = progress
        self._clock = clock
        self._boot_id = boot_id
        self.on_messages = on_messages
        self._wake = wake
        self._stop_with = stop_with

        self._snapshot_sender = SnapshotSender(boot_id)
        self._transfers: dict[str, Transfer] = {}
        self._paused: dict[str, float] = {}
        """When replication to each paused peer resumes, in the order in which the pauses began."""
        self._ignored_parts: dict[str, SnapshotPart] = {}
        """By peer, an emptied part of a snapshot that was ignored during an install or a dispute.
        It is replayed before the peer's next heartbeat, only to identify the peer as the leader.
        Otherwise this node would not send the heartbeat response that ends the peer's transfer."""
        self._installing: PausableJob[None] = PausableJob()
        """Installs a snapshot. The engine is in the middle of a message meanwhile and cannot take
        another, so this node appears stalled to its peers."""
        self.is_installing = False
        """Whether a snapshot is being installed. Call `resume_install` while it is."""
        self.metadata: dict[str, Mapping[str, str]] = {}
        """The metadata from each peer's latest hello."""
        self.is_silent = False
        """Set when this node has stopped. No message is sent or handled after that."""

    def join(
        self,
        engine: Engine,
        guard: Guard,
        elector: Elector,
        forwarder: Forwarder,
        membership: Membership,
        divergence: DivergenceDetector,
        resolution: Resolution,
        snapshot_identity: Callable[[], tuple[int, int]],
    ) -> None:
        self._engine = engine
        self._guard = guard
        self._elector = elector
        self._forwarder = forwarder
        self._membership = membership
        self._divergence = divergence
        self._resolution = resolution
        self._snapshot_identity = snapshot_identity

    # ------------------------------------------------------------ from the links

    def hello_for(self, peer: str) -> PeerHello:
        hello = self._membership.introduce(peer)
        return structs.replace(hello, generation=self._divergence.generation)

    def check_hello(self, hello: PeerHello) -> Rejection | None:
        return self._membership.check_hello(hello)

    def on_rejected(self, peer: str) -> None:
        self._membership.on_rejected(peer)

    def on_link_up(self, peer: str, hello: PeerHello) -> None:
        self.metadata[peer] = hello.metadata
        self._reset_connection(peer)
        self._paused.pop(peer, None)
        self._progress[peer].is_congested = False
        self._divergence.on_link_up(peer, hello)
        try:
            self._membership.meet(peer, hello)
        except Exception as error:
            self._stop_with(error)
            return
        self._resume_replication(peer)

    def on_link_down(self, peer: str) -> None:
        self._reset_connection(peer)
        self._engine.set_sendable(peer, False)
        self._forwarder.on_link_down(peer)
        if self._engine.leader == peer and not self._engine.is_leader:
            self._elector.on_leader_connection_lost()
        self._wake()

    def _reset_connection(self, peer: str) -> None:
        self._guard.on_connection_changed(peer)
        self._ignored_parts.pop(peer, None)
        self._resolution.transfer.on_connection_changed(peer)
        self._abandon_transfer(peer)

    def on_message(self, peer: str, message: PeerMessage) -> None:
        if self.is_silent:
            return
        try:
            if self._route(peer, message):
                self._wake()
        except Exception as error:
            self._stop_with(error)

    def on_frame_progress(self, peer: str) -> None:
        """Notify the elector that a large frame is in transit, unless Raft is suspended here."""
        if self.is_silent or self.is_installing or self._resolution.ignores_raft:
            return
        try:
            self._elector.on_frame_progress(peer)
        except Exception as error:
            self._stop_with(error)

    def _route(self, peer: str, message: PeerMessage) -> bool:
        """Pass a message to its component, and return whether coordination must follow."""
        if peer in self._transfers and not self._advance_transfer(peer, message):
            return False
        if isinstance(message, _REPLICATION_MESSAGES):
            if not (self.is_installing or self._resolution.ignores_raft):
                self._receive_raft_message(peer, message)
            return type(message) is AppendEntriesResponse and (message.reset or not message.success)
        if isinstance(message, ForwardMessage):
            self._forwarder.on_message(peer, message)
            return False
        if isinstance(message, StateMessage):
            self._receive_state_message(peer, message)
            return False  # The timer compares the hashes.
        if self.is_installing or self._is_ignored(message):
            if isinstance(message, SnapshotPart):
                self._ignored_parts[peer] = structs.replace(message, offset=1, data=b"")
            return False
        if isinstance(message, Heartbeat) and peer in self._ignored_parts:
            self._receive_raft_message(peer, self._ignored_parts.pop(peer))
        if isinstance(message, SnapshotPart) and message.is_last:
            self.install(lambda: self._receive_raft_message(peer, message))
        elif isinstance(message, RaftMessage):
            self._receive_raft_message(peer, message)
        elif isinstance(message, MembershipMessage):
            self._membership.on_message(peer, message)
        elif not isinstance(message, PeerHello):
            self._elector.on_message(peer, message)
        return not isinstance(message, _HEARTBEAT_MESSAGES)

    def _is_ignored(self, message: PeerMessage) -> bool:
        """Return whether a message would interfere with the resolution of a dispute."""
        if self._resolution.ignores_raft:
            return not isinstance(message, MembershipMessage)
        is_replacing = self._divergence.is_outdated or self._engine.is_replacing_state
        return is_replacing and isinstance(message, SnapshotPart)

    def _receive_state_message(self, peer: str, message: StateMessage) -> None:
        if isinstance(message, StateHashes):
            self._divergence.on_report(peer, message)
        elif isinstance(message, StatePart):
            self._resolution.transfer.on_part(peer, message)
        else:
            may_send = not self.is_installing and self._may_send_snapshot()
            self._resolution.transfer.on_request(peer, message, may_send=may_send)

    def _may_send_snapshot(self) -> bool:
        """Return whether a peer may receive this node's snapshot without prejudging a dispute.

        A node sends none if it is marked as diverged, or is still writing the state that an
        operator chose. A leader whose state has lost (is outdated) does send one. Otherwise it
        would wait forever for a chosen node that has fallen behind the start of its log.
        """
        divergence = self._divergence
        is_being_chosen = self._engine.is_replacing_state and not divergence.is_outdated
        return not (is_being_chosen or divergence.is_marked) and divergence.may_send_snapshot()

    def _receive_raft_message(self, peer: str, message: RaftMessage) -> None:
        if self._elector.admits(peer, message):
            self._guard.incoming(peer, message)

    def resume_install(self) -> None:
        """Install as much of the snapshot as fits into one event-loop iteration."""
        self.install(lambda: None)

    def install(self, start: Callable[[], None]) -> None:
        """Start a job that loads a snapshot."""
        self.is_installing = True
        try:
            self._links.set_may_block(True)
            self._installing.resume(start)
        finally:
            self.is_installing = not self._installing.is_idle
            self._links.set_may_block(self.is_installing)

    def on_congestion(self, peer: str, is_congested: bool) -> None:
        """Suspend or resume replication to a peer that reads too slowly."""
        try:
            self._progress[peer].is_congested = is_congested
            if is_congested:
                self._engine.set_sendable(peer, False)
            else:
                self._resume_replication(peer)
        except Exception as error:
            self._stop_with(error)

    # ------------------------------------------------------------ from the engine

    def outgoing(self, peer: str, message: RaftMessage) -> None:
        self._guard.outgoing(peer, self._elector.tag(message))

    def snapshot_chunk(self, peer: str, term: int, chunk: tuple[bytes, bool, bool]) -> None:
        data, is_first, is_last = chunk
        index, _ = snapshot = self._snapshot_identity()
        if is_first or peer not in self._transfers:
            self._transfers[peer] = Transfer(term, index)
        transfer = self._transfers[peer]
        # After a newer snapshot, the log no longer continues the one that is being sent.
        if transfer.snapshot_index != index or not self._may_send_snapshot():
            self._abandon_transfer(peer)
            self.pause(peer)
            return
        self.send(peer, self._snapshot_sender.part(peer, term, chunk, snapshot))
        transfer.burst_bytes += len(data)
        if is_last:
            transfer.last_round = self._elector.heartbeat_round
            transfer.sent_at = self._clock()
            self._engine.end_transfer(peer, index + 1)
            self._hold_back(peer, _INSTALL_SECONDS_MAX)
        elif transfer.burst_bytes >= limits.SNAPSHOT_BYTES_PER_TURN:
            # The engine would keep sending for a whole heartbeat interval and block the loop.
            transfer.burst_bytes = 0
            self._hold_back(peer, 0.0)
            self._wake()

    def _advance_transfer(self, peer: str, message: PeerMessage) -> bool:
        """End a peer's snapshot transfer if a message completes it; return whether to handle it.

        After the last part, any other `AppendEntriesResponse` is dropped. It answers a message from
        before the snapshot, and handling it would send the snapshot again.
        """
        transfer = self._transfers[peer]
        if not transfer.is_ended_by(message):
            return not (transfer.is_sent and isinstance(message, AppendEntriesResponse))
        self._drop_transfer(peer)
        self._engine.end_transfer(peer, transfer.snapshot_index + 1)
        self._progress[peer].catch_up_index = self._engine.log.last_index
        self._paused.pop(peer, None)
        self._resume_replication(peer)
        return True

    def _abandon_transfer(self, peer: str) -> None:
        self._drop_transfer(peer)
        self._engine.reset_transfer(peer)

    def _drop_transfer(self, peer: str) -> None:
        self._transfers.pop(peer, None)
        self._snapshot_sender.discard(peer)

    def on_role_changed(self) -> None:
        """Stop waiting for the transfers of an earlier term, which the engine has abandoned."""
        for peer in list(self._transfers):
            self._drop_transfer(peer)
            if peer in self._paused:
                self._paused[peer] = self._clock()  # The pause ends now.

    def pause(self, peer: str) -> None:
        """Briefly suspend replication to a peer whose snapshot is still being written."""
        self._hold_back(peer, _PAUSE_SECONDS)

    def _hold_back(self, peer: str, seconds: float) -> None:
        """Suspend replication to a peer until the first coordination after a delay."""
        self._paused[peer] = self._clock() + seconds
        self._engine.set_sendable(peer, False)

    @property
    def is_sending_snapshot(self) -> bool:
        """Whether a peer receives a snapshot or the log after it. A new snapshot would make that
        peer start again."""
        return bool(self._transfers) or (
            self._engine.is_leader
            and any([peer.match_index < peer.catch_up_index for peer in self._progress.values()])
        )

    def activity_of(self, peer: str) -> str | None:
        """On a leader, describe what a follower is busy with, or return None if it has stalled.

        A follower sends nothing while it installs a snapshot. One that was active until the last
        part is assumed to be installing, for as long as replication waits for it.
        """
        transfer = self._transfers.get(peer)
        if self._elector.was_active(peer):
            return "receiving log entries" if transfer is None else "receiving a snapshot"
        if transfer is None or not transfer.is_sent:
            return None
        was_receiving = self._elector.was_active(peer, self._clock() - transfer.sent_at)
        return "installing a snapshot" if was_receiving else None

    # ------------------------------------------------------------ to the links

    def send(self, peer: str, message: PeerMessage) -> bool:
        """Send a message without further checks. Return False if there is no link."""
        return not self.is_silent and self._links.send(peer, message)

    @property
    def has_paused(self) -> bool:
        return bool(self._paused)

    def resume(self, now: float) -> None:
        for peer in [peer for peer, until in self._paused.items() if until <= now]:
            del self._paused[peer]
            if peer in self._transfers and self._transfers[peer].is_sent:
                self._drop_transfer(peer)
            self._resume_replication(peer)

    def _resume_replication(self, peer: str) -> None:
        """Resume replication to a peer, unless it is paused, congested or disconnected."""
        is_held = peer in self._paused or self._progress[peer].is_congested
        if not is_held and self._links.is_linked(peer):
            self._engine.set_sendable(peer, True)
        self._wake()
