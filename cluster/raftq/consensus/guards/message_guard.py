"""Enforces the Raft rules that PySyncObj lacks, on all messages between it and the network.

The guard decides from the engine's public state and from the log. It does no I/O and reads no
clock. docs/decisions/pysyncobj.md lists the rules. Elections and reads are in
`elector.py`, and superseded connections are handled in `peers/tcp_links.py`.
"""

from collections import Counter
from typing import Protocol

from raftq.consensus.peers.messages import (
    AppendEntries,
    AppendEntriesResponse,
    RaftMessage,
    RequestVote,
    RequestVoteResponse,
    SnapshotPart,
    TimeoutNow,
)
from raftq.consensus.raft.append_rule import Acknowledge, Deliver, RejectAppend, decide
from raftq.consensus.raft.durable_acks import DurableAcks
from raftq.consensus.raft.entry_versions import check_versions
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.raft.quorum import Quorum
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.raft.snapshot_stream import SnapshotReceiver
from raftq.consensus.syncobj.engine import Engine
from raftq.protocol import limits


class Wire(Protocol):
    def send(self, peer: str, message: RaftMessage) -> object: ...


class Guard:
    def __init__(self, raft: Engine, log: RaftLog, wire: Wire, progress: ProgressTracker) -> None:
        self._raft = raft
        self._log = log
        self._wire = wire
        self._durable_acks = DurableAcks(log.journal, send=wire.send, count=self._count_ack)
        self._snapshots = SnapshotReceiver()
        self._progress = progress
        self._conflict_hints: dict[str, tuple[int, int]] = {}
        """On a follower, the term and the lowest index that it has requested from a leader since
        it last acknowledged entries or a snapshot."""
        self._held_updates: dict[str, AppendEntries] = {}
        """The queue of commit updates for `flush_commit_updates`, at most one per follower."""
        self._votes_seen: set[tuple[int, str]] = set()
        self._installing: tuple[int, int] | None = None
        self.quorum: Quorum | None = None
        """Whose votes count. If None, all votes do."""
        self.leader_commit_index = 0
        """On a follower, the commit index in the leader's latest message."""
        self.commit_updates_received = 0
        self.rejected: Counter[str] = Counter()
        """How often each rule rejected or corrected a message."""

    # ------------------------------------------------------------ connections and disk

    def on_connection_changed(self, peer: str) -> None:
        self._durable_acks.discard(peer)
        self._progress[peer].reset_replication()
        self._end_snapshot(peer)
        self._conflict_hints.pop(peer, None)
        self._held_updates.pop(peer, None)

    def on_leadership(self) -> None:
        """Reset the followers' progress, because acks from earlier terms do not count."""
        for progress in self._progress.values():
            progress.reset_replication()
        self._held_updates.clear()

    def on_durable(self) -> None:
        self._durable_acks.on_durable(self._raft.term)

    @property
    def has_held_acks(self) -> bool:
        """On a leader, whether a follower's ack waits for the local disk."""
        return self._durable_acks.has_incoming

    @property
    def ahead_of_disk(self) -> dict[str, int]:
        """On a leader, the stored index of each follower that is ahead of the local disk."""
        return self._durable_acks.ahead

    # ------------------------------------------------------------ outgoing

    def outgoing(self, peer: str, message: RaftMessage) -> None:
        """Send, hold or correct a message from the engine."""
        if type(message) is AppendEntries:
            progress, entries = self._progress[peer], message.entries
            if not entries and message.previous_index == progress.sent_index:
                self._held_updates[peer] = message
                return
            self._held_updates.pop(peer, None)
            if entries:
                progress.sent_index = max(progress.sent_index or 0, entries[-1][1])
            self._send_entries(peer, message)
        elif type(message) is AppendEntriesResponse:
            self._send_ack(peer, message)
        else:
            self._wire.send(peer, message)

    def _send_entries(self, peer: str, message: AppendEntries) -> None:
        self._progress[peer].sent_commit_index = message.commit_index
        self._wire.send(peer, message)

    @property
    def has_commit_updates(self) -> bool:
        """Whether a follower has yet to be sent the current commit index."""
        if not self._raft.is_leader:
            return False
        sent = {peer.sent_commit_index for peer in self._progress.values()}
        return not sent <= {None, self._raft.commit_index}

    def flush_commit_updates(self, *, repeated: bool = False) -> None:
        """Send the AppendEntries without entries that were held back. A timer calls this.

        Under load, the next entries carry the commit index anyway. Sending it after each commit
        would add a message and an ack to the latency of a single command.

        Args:
            repeated: Also send those that carry no new commit index. They otherwise wait to share a
                packet with the next heartbeats.
        """
        updates, self._held_updates = self._held_updates, {}
        if not self._raft.is_leader:
            return
        for peer, message in updates.items():
            if repeated or message.commit_index != self._progress[peer].sent_commit_index:
                self._send_entries(peer, message)
            else:
                self._held_updates[peer] = message

    def _send_ack(self, peer: str, ack: AppendEntriesResponse) -> None:
        """Send an ack. A snapshot that failed to install is never acknowledged as a success."""
        if self._installing is not None and ack.success:
            installed = (self._log.last_index, self._log.last_term)
            if installed != self._installing:
                self.rejected["snapshot_not_installed"] += 1
                ack = AppendEntriesResponse(ack.term, ack.next_index, success=False, reset=True)
        if ack.success:
            self._conflict_hints.pop(peer, None)
        self._durable_acks.outgoing(peer, ack)

    # ------------------------------------------------------------ incoming

    def incoming(self, peer: str, message: RaftMessage) -> None:
        match message:
            case AppendEntries():
                self._append(peer, message)
            case AppendEntriesResponse():
                self._ack(peer, message)
            case SnapshotPart():
                self._snapshot_part(peer, message)
            case RequestVoteResponse(term=term):
                # PySyncObj counts votes instead of voters.
                if (term, peer) in self._votes_seen:
                    self.rejected["repeated_vote"] += 1
                    return
                if self.quorum is not None and peer not in self.quorum.counted:
                    self.rejected["vote_that_does_not_count"] += 1
                    return
                self._votes_seen = {seen for seen in self._votes_seen if seen[0] >= term}
                self._votes_seen.add((term, peer))
                self._raft.deliver(peer, message)
            case RequestVote() | TimeoutNow():
                self._raft.deliver(peer, message)

    def _ack(self, peer: str, ack: AppendEntriesResponse) -> None:
        """Count an ack only in its own term, and only for entries that are durable here too."""
        if ack.term != self._raft.term or not self._raft.is_leader:
            self.rejected["ack_of_another_term"] += 1
            return
        if not self._durable_acks.incoming(peer, ack):
            self._raft.record_contact(peer)

    def _count_ack(self, peer: str, ack: AppendEntriesResponse) -> None:
        progress = self._progress[peer]
        if ack.reset:
            progress.sent_index = None
        self._raft.deliver(peer, ack)
        if ack.success:
            progress.match_index = max(progress.match_index, ack.next_index - 1)
        if ack.success and not ack.reset:
            # PySyncObj rewinds to the acknowledged index and would resend the entries that are in
            # flight. Continue after what this connection has already carried.
            sent_index = progress.sent_index or 0
            if sent_index >= ack.next_index:
                self._raft.set_next_index(peer, sent_index + 1)

    def _append(self, peer: str, message: AppendEntries) -> None:
        if message.term < self._raft.term:
            self.rejected["append_of_older_term"] += 1
            return
        self.leader_commit_index = message.commit_index
        self.commit_updates_received += 1
        if self._snapshots.sender not in (None, peer):
            self._end_snapshot(self._snapshots.sender)  # The leader has changed.
        if self._log.journal.waiting_bytes > limits.JOURNAL_BYTES_WAITING_MAX:
            # The leader keeps sending while our disk is stalled or full. The dropped entries are
            # requested again when the disk has recovered. Until then, requests are still forwarded.
            self.rejected["append_beyond_the_disk"] += 1
            self._raft.follow_leader(peer, message.term, 0)
            return
        decision = decide(message, self._log, self._raft.commit_index)
        match decision:
            case Deliver():
                check_versions(decision.message.entries)
                self._conflict_hints.pop(peer, None)
                self._raft.deliver(peer, decision.message)
            case RejectAppend(next_index=next_index):
                self._reject_append(peer, message, next_index)
            case Acknowledge(last_index=last_index):
                commit_index = min(message.commit_index, last_index)
                self._raft.follow_leader(peer, message.term, commit_index)
                self._reply(peer, last_index + 1, success=True, reset=False)

    def _reject_append(self, peer: str, message: AppendEntries, next_index: int) -> None:
        """Reject an AppendEntries and request earlier entries.

        Messages that were already in flight must not raise the requested index again, or a follower
        with one conflicting entry would never catch up.
        """
        hint = self._conflict_hints.get(peer)
        if hint is not None and hint[0] == message.term:
            next_index = min(next_index, hint[1])
        self._conflict_hints[peer] = (message.term, next_index)
        self.rejected["append_without_match"] += 1
        self._raft.follow_leader(peer, message.term, 0)
        if self._raft.may_receive():
            # Otherwise the leader would keep sending the same snapshot to a full disk.
            self._reply(peer, next_index, success=False, reset=True)

    def _snapshot_part(self, peer: str, part: SnapshotPart) -> None:
        """Handle a snapshot part. It never advances the commit index over unverified entries."""
        if part.term < self._raft.term:
            self.rejected["snapshot_of_older_term"] += 1
            return
        self.leader_commit_index = max(self.leader_commit_index, part.snapshot_index)
        held_through = self._held_through(part)
        if self._snapshots.begins(part):
            if held_through is not None:
                self._skip_snapshot(peer, part, held_through)
                return
            self._snapshots.start(peer, part)
        if not self._snapshots.accept(peer, part):
            self.rejected["snapshot_part_without_stream"] += 1
            self._end_snapshot(peer)
            self._raft.follow_leader(peer, part.term, 0)
            return
        if part.is_last:
            if held_through is not None:
                # Another leader sent these entries while this stream was stalled.
                self._skip_snapshot(peer, part, held_through)
                return
            self._installing = (part.snapshot_index, part.snapshot_term)
        try:
            self._raft.deliver(peer, part)
        finally:
            self._installing = None
        if part.is_last:
            self._snapshots.end()

    def _held_through(self, part: SnapshotPart) -> int | None:
        """Return the last verified index if the log already covers the snapshot, else None."""
        log, index = self._log, part.snapshot_index
        if index <= self._raft.commit_index:
            return min(self._raft.commit_index, log.last_index)
        is_held = log.first_index <= index <= log.last_index
        return index if is_held and log.term_at(index) == part.snapshot_term else None

    def _skip_snapshot(self, peer: str, part: SnapshotPart, last_index: int) -> None:
        """Decline a snapshot that has nothing new, because it would move the state backwards."""
        self.rejected["snapshot_not_needed"] += 1
        self._end_snapshot(peer)
        self._raft.follow_leader(peer, part.term, min(part.snapshot_index, last_index))
        self._reply(peer, last_index + 1, success=True, reset=True)

    def _end_snapshot(self, peer: str | None) -> None:
        """Abandon the snapshot that a peer was sending, and free its disk space."""
        if peer is not None and self._snapshots.sender == peer:
            self._snapshots.end()
            self._raft.discard_snapshot()

    def _reply(self, peer: str, next_index: int, *, success: bool, reset: bool) -> None:
        if not self._raft.is_leader:
            self._send_ack(peer, AppendEntriesResponse(self._raft.term, next_index, success, reset))
