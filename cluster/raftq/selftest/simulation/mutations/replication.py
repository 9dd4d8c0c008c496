"""Mutations of the rules between PySyncObj and the wire, and of the connections below them."""

from types import SimpleNamespace

from msgspec.structs import replace
from pysyncobj import SyncObjConf

from raftq.consensus.guards import message_guard as guard_module
from raftq.consensus.guards.message_guard import Guard
from raftq.consensus.peers.messages import (
    AppendEntries,
    AppendEntriesResponse,
    RaftMessage,
    SnapshotPart,
)
from raftq.consensus.peers.tcp_links import TcpLinks
from raftq.consensus.raft import append_rule as append_rule_module
from raftq.consensus.raft.append_rule import Acknowledge, Decision, Deliver
from raftq.consensus.raft.durable_acks import DurableAcks
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.raft.snapshot_stream import SnapshotReceiver, SnapshotSender
from raftq.consensus.replica import message_router as router_module
from raftq.consensus.replica.message_router import MessageRouter
from raftq.consensus.syncobj import engine as engine_module
from raftq.selftest.patching import Inside, Patch, around, replaces, returning, wrapping
from raftq.selftest.simulation.mutations.mutation import mutation
from raftq.storage import received_snapshot as received_module
from raftq.storage.record_chain import IncomingChain


@mutation(
    "append-filter",
    "a follower truncates matching entries, and an ack rewinds what was sent",
    "crashes",
    "partitions",
    "mixed",
)
def _append_filter() -> list[Patch]:
    def decide(message: AppendEntries, _log: RaftLog, _commit_index: int) -> Decision:
        return Deliver(message)

    def delete_from(delete: Inside, self: Inside, index: int) -> None:
        """Truncate committed entries too."""
        self._commit_index = min(self._commit_index, index - 1)
        delete(self, index)

    return [
        (guard_module, "decide", decide),
        wrapping(RaftLog, "truncate_from", delete_from),
        *_pipeline(),
    ]


@replaces(Guard, "_count_ack")
def _pipeline(self: Inside, peer: str, ack: AppendEntriesResponse) -> None:
    self._raft.deliver(peer, ack)
    if ack.success:
        progress = self._progress[peer]
        progress.match_index = max(progress.match_index, ack.next_index - 1)


@mutation(
    "append-hint",
    "a follower does not keep its conflict hint, and steps back one entry at a time",
    "wrong-tail",
    "divergence",
)
def _append_hint() -> list[Patch]:
    def ask_again(self: Inside, peer: str, message: AppendEntries, next_index: int) -> None:
        self._raft.follow_leader(peer, message.term, 0)
        self._reply(peer, next_index, success=False, reset=True)

    def one_step(previous: int, log: RaftLog, _commit_index: int) -> int:
        return min(previous, log.last_index + 1)

    return [
        (Guard, "_reject_append", ask_again),
        (append_rule_module, "_start_of_conflict", one_step),
    ]


@mutation(
    "commit-clamp",
    "a leader's commit index reaches entries that were not compared",
    "wrong-tail",
    "divergence",
)
@around(Guard, "_append")
def _commit_clamp(append: Inside, self: Inside, peer: str, message: AppendEntries) -> None:
    append(self, peer, message)
    decision = append_rule_module.decide(message, self._log, self._raft.commit_index)
    if isinstance(decision, Acknowledge):
        self._raft.follow_leader(peer, message.term, message.commit_index)


@mutation("ack-term", "an ack counts in any term", "stale-acks", nodes=5)
def _ack_term() -> list[Patch]:
    def ack(self: Inside, peer: str, message: AppendEntriesResponse) -> None:
        if self._raft.is_leader and not self._durable_acks.incoming(peer, message):
            self._raft.record_contact(peer)

    def any_term(on_durable: Inside, self: Inside, current_term: int) -> None:
        for peer, parked in self._incoming.items():
            self._incoming[peer] = [replace(old, term=current_term) for old in parked]
        self._outgoing = [
            replace(held, message=replace(held.message, term=current_term))
            for held in self._outgoing
        ]
        on_durable(self, current_term)

    return [(Guard, "_ack", ack), wrapping(DurableAcks, "on_durable", any_term)]


@mutation("follower-gate", "a follower acknowledges before its fsync", "blackout", "power-loss")
@replaces(DurableAcks, "outgoing")
def _follower_gate(self: Inside, peer: str, message: AppendEntriesResponse) -> None:
    self._send(peer, message)


@mutation("leader-gate", "a leader counts itself before its fsync", "blackout", "power-loss")
@replaces(DurableAcks, "incoming")
def _leader_gate(self: Inside, peer: str, message: AppendEntriesResponse) -> bool:
    self._count(peer, message)
    return True


@mutation(
    "snapshot-commit", "a snapshot's parts move the commit index", "divergence", "lagging", "mixed"
)
@around(engine_module, "to_pysyncobj")
def _snapshot_commit(translate: Inside, message: RaftMessage) -> object:
    translated = translate(message)
    if isinstance(message, SnapshotPart):
        translated["commit_index"] = message.snapshot_index
    return translated


@mutation(
    "snapshot-not-needed",
    "an older snapshot is installed",
    "lagging",
    "mixed",
    not_shown_because="a leader offers a snapshot of its term only to nodes that lack it, "
    "and parts of an older term are rejected earlier",
    shown_by="tests/unit/consensus/test_guard.py::"
    "test_a_snapshot_older_than_what_is_committed_is_not_installed",
)
@replaces(Guard, "_skip_snapshot")
def _snapshot_not_needed(self: Inside, peer: str, part: SnapshotPart, _last_index: int) -> None:
    self._snapshots.start(peer, part)
    if self._snapshots.accept(peer, part):
        self._raft.deliver(peer, part)


@mutation(
    "snapshot-stream",
    "parts of snapshots have no identity, no offset and no checksum",
    "lagging",
    "mixed",
    not_shown_because="a stream restarts with each connection, which loses no part of it, "
    "and parts of an older term are rejected earlier",
    shown_by="tests/unit/consensus/test_snapshot_stream.py::test_a_missing_part_ends_the_stream",
)
def _snapshot_stream() -> list[Patch]:
    def part(
        self: Inside,
        peer: str,
        term: int,
        chunk: tuple[bytes, bool, bool],
        snapshot: tuple[int, int],
    ) -> SnapshotPart:
        data, is_first, is_last = chunk
        return SnapshotPart(term, (self._boot_id, 0), int(not is_first), data, is_last, *snapshot)

    # Patch a copy of the class's methods, because snapshots on disk are read with the class too.
    unverified = SimpleNamespace(**vars(IncomingChain))
    return [
        (SnapshotSender, "part", part),
        *returning(SnapshotReceiver, "accept", True),
        *returning(received_module, "IncomingChain", unverified),
        *returning(unverified, "add", []),
        *returning(unverified, "finish", None),
    ]


@mutation(
    "snapshot-pause",
    "a follower is offered the snapshot that is being written",
    "slow-snapshots",
    "lagging",
)
@replaces(MessageRouter, "pause")
def _snapshot_pause(self: Inside, peer: str) -> None:
    """Let PySyncObj ask again at once."""


@mutation(
    "snapshot-once",
    "a leader sends entries while a snapshot is installed, and the conflict hint outlives it",
    "rebuild",
    rule="one-transfer",
)
def _snapshot_once() -> list[Patch]:
    """Remove both safeguards against sending a follower the same snapshot twice."""

    def keep_hint(send_ack: Inside, self: Inside, peer: str, ack: AppendEntriesResponse) -> None:
        """Keep requesting the index from before the snapshot, which an ack normally clears."""
        hints = dict(self._conflict_hints)
        send_ack(self, peer, ack)
        self._conflict_hints = hints

    return [wrapping(Guard, "_send_ack", keep_hint), (router_module, "_INSTALL_SECONDS_MAX", 0.0)]


@mutation("batch-size", "an entry may be larger than PySyncObj's batch", "calm", "crashes")
@replaces(engine_module, "SyncObjConf")
def _batch_size(**settings: object) -> SyncObjConf:
    return SyncObjConf(**{**settings, "appendEntriesBatchSizeBytes": 400})


@mutation(
    "connection-epoch",
    "a superseded connection still delivers, acks of other terms included",
    "stale-link",
    nodes=5,
)
def _connection_epoch() -> list[Patch]:
    def supersede(self: Inside, link: Inside) -> None:
        if link.peer in self._links:
            self.receiver.on_link_down(link.peer)
        self._links[link.peer] = link

    def dropped(drop: Inside, self: Inside, link: Inside) -> None:
        if self._links.get(link.peer) is link:
            drop(self, link)
        else:
            link.close()

    return [
        (TcpLinks, "_supersede", supersede),
        *returning(TcpLinks, "is_current", True),
        wrapping(TcpLinks, "_drop", dropped),
        *_ack_term(),
    ]
