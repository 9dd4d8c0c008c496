"""Small pieces of a consensus stack for tests of one part of it."""

from pathlib import Path

from raftq.consensus.peers.messages import RaftMessage
from raftq.consensus.raft.member_list import Member, MemberList
from raftq.consensus.raft.raft_log import RaftLog
from raftq.selftest.memory_files import MemoryFiles
from raftq.storage.journal import Journal
from raftq.storage.snapshots import SnapshotMeta
from raftq.storage.vote import VoteFile

JOURNAL = Path("/journal")
VOTE = Path("/vote")


def open_log(
    files: MemoryFiles, snapshot: SnapshotMeta | None = None, *, sync_each: bool = False
) -> RaftLog:
    """Open the log on a disk in memory."""
    return RaftLog(
        Journal.open(files, JOURNAL), VoteFile.open(files, VOTE), snapshot, sync_each=sync_each
    )


def voter_list(addresses: dict[str, str]) -> MemberList:
    return MemberList({node: Member(address, True) for node, address in addresses.items()})


def sync(log: RaftLog) -> None:
    """Make everything that was written durable."""
    while (job := log.journal.begin_sync()) is not None:
        job.run()
        log.journal.finish_sync(job)


class RecordingRaft:
    """A fake engine with settable state that records its calls."""

    def __init__(self) -> None:
        self.term = 5
        self.commit_index = 0
        self.is_leader = False
        self.delivered: list[RaftMessage] = []
        self.heartbeats: list[tuple[str, int, int]] = []
        self.next_indexes: list[tuple[str, int]] = []
        self.touched: list[str] = []
        self.snapshots_discarded = 0
        self.has_room = True

    def deliver(self, peer: str, message: RaftMessage) -> None:
        self.delivered.append(message)

    def follow_leader(self, peer: str, term: int, commit_index: int) -> None:
        self.heartbeats.append((peer, term, commit_index))

    def set_next_index(self, peer: str, next_index: int) -> None:
        self.next_indexes.append((peer, next_index))

    def may_receive(self) -> bool:
        return self.has_room

    def discard_snapshot(self) -> None:
        self.snapshots_discarded += 1

    def record_contact(self, peer: str) -> None:
        self.touched.append(peer)


class RecordingWire:
    """Records the messages that the guard sends."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, RaftMessage]] = []

    def send(self, peer: str, message: RaftMessage) -> None:
        self.sent.append((peer, message))
