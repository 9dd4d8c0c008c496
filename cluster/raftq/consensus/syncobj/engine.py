"""The Raft engine: leader election, log replication, commit and snapshot transfer.

`Engine` is the only class that the rest of raftq uses from this package. PySyncObj has no methods
for most state transitions, so `campaign`, `become_follower` and `follow_leader` pass it a synthetic
message that has the required effect. Its threads, sockets, election timer, pickles, membership
changes and code versions are all disabled.

PySyncObj swallows exceptions. An error that must stop the node is therefore stored in `failure` and
raised by the next `tick`. No exception of the state machine reaches PySyncObj.

The engine maps raftq's learners and voters on probation to PySyncObj's two kinds of nodes.
A peer that receives the log but does not count towards a quorum is a read-only node for PySyncObj.
That alone would shrink the cluster: with one of three voters on probation, PySyncObj would compute
its majority from two. Each voter that does not count is therefore also represented by a *phantom
voter*, a node that never connects and never responds. The majority then stays what the member list
requires.
"""

from collections.abc import Callable, Collection
from typing import Final, Protocol, cast

from pysyncobj import SyncObjConf
from pysyncobj.config import FAIL_REASON, SERIALIZER_STATE
from pysyncobj.node import Node

from raftq.consensus.background.pausable import PausableJob
from raftq.consensus.peers.messages import AppendEntriesResponse, RaftMessage, SnapshotPart
from raftq.consensus.raft.entry_versions import ENTRY_COMMAND, NO_OP
from raftq.consensus.raft.log_entries import LogEntry
from raftq.consensus.raft.member_list import ENTRY_MEMBERS, MemberList
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.raft.quorum import Quorum, quorum_of_voters
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.state_machine.snapshotter import SnapshotState, Snapshotter
from raftq.consensus.syncobj.adapter import (
    DrivenSyncObj,
    EngineTransport,
    MemberNode,
    check_pysyncobj,
    install_hooks,
)
from raftq.consensus.syncobj.messages import (
    append_entries,
    from_pysyncobj,
    next_node_idx,
    to_pysyncobj,
)
from raftq.protocol import limits
from raftq.protocol.errors import StorageError
from raftq.storage.journal import JournalEntry

_NEVER_SECONDS: Final = 1e8
"""A timeout that is long enough to disable one of PySyncObj's timers."""
_PHANTOM_SUFFIX: Final = " (not counted)"
_SERIALIZER_STATES: Final[dict[SnapshotState, int]] = {
    "idle": SERIALIZER_STATE.NOT_SERIALIZING,
    "writing": SERIALIZER_STATE.SERIALIZING,
    "written": SERIALIZER_STATE.SUCCESS,
    "failed": SERIALIZER_STATE.FAILED,
}


class Outbox(Protocol):
    """The destination of the engine's outgoing messages. Nothing is sent before the first tick."""

    def outgoing(self, peer: str, message: RaftMessage) -> None: ...
    def snapshot_chunk(self, peer: str, term: int, chunk: tuple[bytes, bool, bool]) -> None:
        """Send a chunk `(data, is_first, is_last)` of the current snapshot."""
        ...

    def pause(self, peer: str) -> None:
        """Briefly stop replicating to a peer."""
        ...


class Engine:
    """One Raft node.

    Args:
        apply: Applies the entry at an index and returns the result for its proposer.
        heartbeat: Seconds between messages to an idle follower.
        fallback: Seconds without a quorum after which a leader steps down.
        on_state: Called after each change of role.
    """

    def __init__(
        self,
        node: str,
        peers: Collection[str],
        log: RaftLog,
        apply: Callable[[int, bytes], object],
        snapshots: Snapshotter,
        *,
        progress: ProgressTracker,
        outbox: Outbox,
        heartbeat: float,
        fallback: float,
        on_state: Callable[[], None],
    ) -> None:
        check_pysyncobj()
        self.failure: BaseException | None = None
        self.log = log
        self.is_leader = False
        """Whether this node considers itself the leader of the current term."""
        self.is_replacing_state = False
        """While this is set, entries are replicated but not applied. See `reload_state`."""
        self._apply = apply
        self._applying: PausableJob[object] = PausableJob()
        self.wants_snapshot = False
        """Whether applying stops at the end of the current entry until the next `tick`."""
        self._snapshots = snapshots
        self._loaded_index = 0
        self._transport = EngineTransport(self)
        self._nodes: dict[str, Node] = {peer: MemberNode(peer) for peer in peers}
        self._quorum = quorum_of_voters(peers)
        self._progress = progress
        self._has_resumed = False
        """Whether a peer has become available since the last `replicate`."""
        self._outbox = outbox

        def on_state_changed(_old: int, _new: int) -> None:
            self.is_leader = self._raft.is_leader()
            for peer in self._nodes:  # Abandon the transfers of an earlier term.
                self.reset_transfer(peer)
            on_state()

        conf = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=False,
            appendEntriesBatchSizeBytes=limits.PEER_FRAME_BYTES_MAX,
            appendEntriesPeriod=heartbeat,
            raftMinTimeout=_NEVER_SECONDS,
            raftMaxTimeout=2 * _NEVER_SECONDS,
            connectionTimeout=3 * _NEVER_SECONDS,
            leaderFallbackTimeout=fallback,
            commandsWaitLeader=False,
            logCompactionMinEntries=2**62,
            logCompactionMinTime=2**62,
            logCompactionBatchSize=limits.SNAPSHOT_PART_BYTES,
            fullDumpFile=str(snapshots.path),
            useFork=False,
            serializer=self._serialize,
            deserializer=self._deserialize,
            serializeChecker=lambda: _SERIALIZER_STATES[snapshots.poll()],
            onStateChanged=on_state_changed,
        )
        install_hooks(log, snapshots)
        nodes = [self._node(peer) for peer in peers]
        self._raft = DrivenSyncObj(self, MemberNode(node), nodes, conf, self._transport)
        self.applied_index: int = self._raft.raftLastApplied
        """A copy of PySyncObj's index, which only applying and loading a snapshot change."""

    # ------------------------------------------------------------ driving

    def tick(self) -> None:
        """Commit, apply, send and compact whatever is due.

        Raises:
            RaftqError: This node must stop.
        """
        self.check()
        begins_snapshot = self.wants_snapshot and self.is_between_entries
        if begins_snapshot:
            self._raft.forceLogCompaction()
        self._raft.doTick(0)
        if begins_snapshot:
            self.wants_snapshot = False
        # Send to peers that have become available, without waiting for the next heartbeat.
        if self._has_resumed:
            self.replicate()
        self.check()

    def commit(self) -> None:
        """Do only the part of `tick` that follows an ack: commit and apply.

        Raises:
            RaftqError: This node must stop.
        """
        if self.failure is None:
            (self._raft.commit if self.is_leader else self.apply_committed)()
        self.check()

    def check(self) -> None:
        if self.failure is not None:
            raise self.failure

    def propose(self, entry: bytes, done: Callable[[object, bool], None]) -> None:
        """Append an entry and send it to the followers immediately.

        `done(result, True)` is called when the entry has been applied, and `done(None, False)` if
        another entry replaced it. Neither is called if this node loses leadership first.
        """
        self._append(entry, ENTRY_COMMAND, done)

    def propose_members(self, members: MemberList, done: Callable[[bool], None]) -> None:
        """Append a member list, which takes effect immediately. `done` works as in `propose`."""
        self._append(members.entry(), ENTRY_MEMBERS, lambda _, is_committed: done(is_committed))

    def _append(self, entry: bytes, kind: int, done: Callable[[object, bool], None]) -> None:
        """Append an entry. If that fails, this node must never commit anything again.

        A single voter syncs here, and the entry is already in its log when the sync fails. The next
        tick would commit it, although it is not durable.
        """

        def on_outcome(result: object, reason: int) -> None:
            done(result, reason == FAIL_REASON.SUCCESS)

        if not self.is_leader:
            # Deposed since the last tick. PySyncObj would forward the entry to the new leader.
            done(None, False)
            return
        try:
            self._raft.append(entry, kind, on_outcome)
        except BaseException as error:
            self.failure = self.failure or error
            raise

    def request_snapshot(self) -> None:
        """Write a snapshot as soon as no entry is partly applied, and then compact the log."""
        self.wants_snapshot = True

    def reload_state(self) -> None:
        """Load the current snapshot, which covers the applied index, and keep the log after it.

        As in the paper's InstallSnapshot, a log that lacks the snapshot's last entry is discarded.
        """
        log, (last, previous) = self.log, self._snapshots.load()
        assert last.index >= self.applied_index, "the state would move backwards"
        if last.index <= log.last_index and log.term_at(last.index) == last.term:
            log.compact_before(previous.index)
        else:
            log.clear()
            log.add(*previous)
            log.add(*last)
        log.record_commit_index(last.index)
        self._raft.skip_to(last.index)
        self.applied_index = last.index

    def transfer_to(self, peer: str) -> None:
        """Ask a peer to start an election, unless it lacks part of the log."""
        self._raft.transferLeadership(self._node(peer), lambda _result, _reason: None)

    # ------------------------------------------------------------ state

    @property
    def term(self) -> int:
        return self._raft.raftCurrentTerm

    @property
    def commit_index(self) -> int:
        return self._raft.raftCommitIndex

    @property
    def is_between_entries(self) -> bool:
        return self._applying.is_idle

    @property
    def leader(self) -> str | None:
        leader = self._raft.leader()
        return None if leader is None else leader.id

    @property
    def position(self) -> object:
        """A value that changes with the role, the leader, the term or the member list."""
        return self._raft.position(), self.log.members.index

    @property
    def read_index(self) -> int | None:
        """The commit index, or None until an entry of the current term is committed."""
        commit_index = self._raft.raftCommitIndex
        log = self.log
        if log.first_index <= commit_index <= log.last_index:
            return commit_index if log.term_at(commit_index) == self.term else None
        return None

    # ------------------------------------------------------------ input

    def deliver(self, peer: str, message: RaftMessage) -> None:
        if type(message) is AppendEntriesResponse:
            if not self._is_followed(peer):
                return
        elif type(message) is SnapshotPart and message.is_last:
            self._snapshots.cancel()
        self._transport.report_message(self._node(peer), to_pysyncobj(message))
        self.check()

    def may_receive(self) -> bool:
        return not self.is_replacing_state and self._snapshots.may_receive()

    def discard_snapshot(self) -> None:
        self._snapshots.discard_received()

    def follow_leader(self, peer: str, term: int, commit_index: int) -> None:
        """Accept `peer` as the leader of `term` and advance the commit index.

        This is an AppendEntries without `prevLogIdx`, which PySyncObj neither compares with its log
        nor answers.
        """
        self._transport.report_message(
            self._node(peer),
            {"type": "append_entries", "term": term, "commit_index": commit_index},
        )

    def campaign(self) -> None:
        """Start an election at the next tick, through a TimeoutNow from the current leader."""
        self._transport.report_message(
            self._raft.leader(), {"type": "timeout_now", "term": self.term}
        )

    def become_follower(self, term: int) -> None:
        """Move to a newer term as a follower, without voting in it.

        This is a RequestVote whose log is older than any real log, so PySyncObj adopts the term and
        denies the vote.
        """
        self._transport.report_message(
            None, {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1}
        )

    # ------------------------------------------------------------ followers

    def _node(self, peer: str) -> Node:
        return self._nodes.get(peer) or self._nodes.setdefault(peer, MemberNode(peer))

    def set_sendable(self, peer: str, is_sendable: bool) -> None:
        """Resume or suspend replication to a peer."""
        progress = self._progress[peer]
        if is_sendable == progress.is_sendable:
            return
        progress.is_sendable = is_sendable
        is_member = peer in self._quorum.others
        if is_sendable:
            self._has_resumed = True
        elif is_member:
            progress.resume_index = self._raft.next_index(self._node(peer))
        self._report(peer, is_sendable)
        if is_sendable and is_member and (index := progress.resume_index):
            progress.resume_index = 0
            self._report_next_index(peer, index, reset=True)

    def replicate(self) -> None:
        """Send each peer the entries that it lacks and the commit index, if this node leads."""
        self._has_resumed = False
        if self._raft.is_leader():
            self._raft.send_entries()

    def reset_transfer(self, peer: str) -> None:
        """Restart any snapshot transfer to a peer, because the parts sent so far may be lost."""
        self._raft.end_transmission(self._node(peer))
        self._progress[peer].resume_index = 0

    def end_transfer(self, peer: str, next_index: int) -> None:
        """Close a peer's snapshot file, and replicate from `next_index`, now or after its pause."""
        self.reset_transfer(peer)
        if self._progress[peer].is_sendable:
            self.set_next_index(peer, next_index)
        else:
            self._progress[peer].resume_index = next_index

    def set_quorum(self, quorum: Quorum) -> None:
        before = self._quorum
        sendable = [peer for peer, progress in self._progress.items() if progress.is_sendable]
        moved = sorted(p for p in sendable if _role(before, p) != _role(quorum, p))
        for peer in moved:
            self._report(peer, False)
        self._quorum = quorum
        counted = _counted_names(quorum)
        self._raft.update_members([self._node(name) for name in counted])
        if self._raft.is_leader():
            for added in sorted(set(counted) - set(_counted_names(before))):
                self.record_contact(added)
        for peer in moved:
            self._report(peer, True)

    def _report(self, peer: str, connected: bool) -> None:
        """Report a connection to PySyncObj, in the role that the peer has there."""
        if peer in self._quorum.counted:
            self._transport.report_connected(self._node(peer), connected)
        elif peer in self._quorum.others:
            self._transport.report_readonly(self._node(peer), connected)

    def _is_followed(self, peer: str) -> bool:
        """Return whether PySyncObj tracks a peer. An ack from any other would raise an error."""
        is_readonly = peer in self._quorum.others and self._progress[peer].is_sendable
        return is_readonly or peer in self._quorum.counted

    def set_next_index(self, peer: str, next_index: int) -> None:
        if self._is_followed(peer):
            self._report_next_index(peer, next_index, reset=True)

    def record_contact(self, peer: str) -> None:
        """Count a peer as alive in the leader's quorum check."""
        self._report_next_index(peer, 0, reset=False)

    def _report_next_index(self, peer: str, next_index: int, *, reset: bool) -> None:
        """Deliver a failed response, which counts as contact and never raises the match index."""
        message = next_node_idx(next_index, success=False, reset=reset)
        self._transport.report_message(self._node(peer), message)

    # ------------------------------------------------------------ callbacks from PySyncObj

    def send(self, peer: str, message: dict[str, object]) -> None:
        """Translate an outgoing message and pass it to the outbox."""
        if peer.endswith(_PHANTOM_SUFFIX):
            return
        match message["type"]:
            case "append_entries" if "prevLogIdx" in message:
                assert "transmission" not in message, "an entry is over the message limit"
                self._outbox.outgoing(peer, append_entries(message))
            case "append_entries" if message.get("serialized") is None:
                # A snapshot is being written. Without a pause, PySyncObj would retry in a loop.
                self._outbox.pause(peer)
            case "append_entries":
                chunk = cast("tuple[bytes, bool, bool]", message["serialized"])
                self._outbox.snapshot_chunk(peer, cast(int, message["term"]), chunk)
            case "apply_command":
                # PySyncObj is forwarding a proposal that stayed in its queue because the process
                # stalled while it was the leader. The caller was already notified that the outcome
                # is unknown.
                return
            case _:
                self._outbox.outgoing(peer, from_pysyncobj(message, self._raft.raftCurrentTerm))

    def apply_committed(self) -> None:
        """Apply as many committed entries as fit into one event-loop iteration."""
        last = min(self._raft.raftCommitIndex, self.log.last_index)
        while (index := self.applied_index + 1) <= last and self.failure is None:
            if (self.wants_snapshot or self.is_replacing_state) and self.is_between_entries:
                return
            try:
                if not self._applying.resume(self._apply_next):
                    return
            except Exception as error:
                self.failure = self.failure or error
                return
            self._raft.record_applied(index, self.log.term_at(index), self._applying.take())
            self.applied_index = index

    def _apply_next(self) -> object:
        index = self.applied_index + 1
        command = self.log.command_at(index)
        kind = command[0]
        if kind == ENTRY_COMMAND:
            return self._apply(index, command[1:])
        if kind in (NO_OP[0], ENTRY_MEMBERS):
            return None  # A member list took effect when it was appended.
        raise StorageError(
            f"log entry {index} is of unknown type {kind}; this node stops rather than guess what "
            "it means"
        )

    def _serialize(self, _path: str, entries: tuple[LogEntry, LogEntry, object]) -> None:
        # PySyncObj renames `_path` after this returns, which fails silently because the file does
        # not exist. The child process that is started here renames its own file.
        if self.failure is not None:
            raise self.failure  # The state may lack an entry that could not be applied.
        assert self.is_between_entries, "a snapshot of half an entry"
        try:
            self._snapshots.begin(entries[0], entries[1])
        except OSError:
            raise  # This counts as a failed snapshot, which is retried.
        except Exception as error:  # PySyncObj would only count the snapshot as failed.
            self.failure = error
            raise

    def _deserialize(self, _path: str) -> tuple[JournalEntry, JournalEntry, list[Node]]:
        self._applying.abandon()
        try:
            last, previous = self._snapshots.load()
        except BaseException as error:  # PySyncObj swallows even a stopped node's GreenletExit.
            self.failure = self.failure or error
            raise
        self._loaded_index = last.index
        return last, previous, []

    def snapshot_loaded(self) -> None:
        """Raise any error that PySyncObj swallowed, before it acknowledges the snapshot."""
        self.applied_index = self._raft.raftLastApplied
        if self.failure is None and self.applied_index != self._loaded_index:
            self.failure = StorageError(
                f"the log could not be continued after the snapshot of entry {self._loaded_index}; "
                "check the disk (space, health), then start the node again"
            )
        self.check()


def _counted_names(quorum: Quorum) -> list[str]:
    """Return the names of the other nodes from which PySyncObj computes its majority."""
    return [*quorum.counted, *(voter + _PHANTOM_SUFFIX for voter in quorum.absent)]


def _role(quorum: Quorum, peer: str) -> int:
    """Return 2 for a voter that counts, 1 for a read-only node and 0 for an unknown peer."""
    return 2 if peer in quorum.counted else int(peer in quorum.others)
