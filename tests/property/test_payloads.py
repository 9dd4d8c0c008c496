"""Payloads on disk, compared with a state machine that keeps them in memory.

One node's log, snapshots and state go through appends, commits, truncations, slow snapshots,
installed snapshots, kills and power cuts. Every payload that a lease delivers is compared, with
caches of every size.
"""

from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from random import Random
from unittest.mock import patch

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from tests.support.examples import examples
from tests.support.fakes.raft_pieces import voter_list
from tests.support.state_machine.machines import LEASE_MS, entry, task_id

from raftq.consensus.raft.entry_versions import ENTRY_COMMAND
from raftq.consensus.raft.member_list import MemberHistory
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.consensus.state_machine.snapshotter import Snapshotter
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem, Command, Enqueue, Lease
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Leased
from raftq.protocol.versions import SNAPSHOT_FORMAT_VERSION
from raftq.selftest.memory_files import Keep, Kept, MemoryFiles
from raftq.storage.journal import Journal, JournalEntry
from raftq.storage.record_chain import Chunk
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore
from raftq.storage.vote import VoteFile

DATA = Path("/data")
TERM = 1
NO_OP = bytes([1])


class NoIdentity:
    """A data directory that belongs to no cluster."""

    cluster_id: str | None = None

    def record_cluster_id(self, cluster_id: str) -> None:
        self.cluster_id = cluster_id


class ForkingStore(SnapshotStore):
    """Snapshots whose writer has the state of the fork."""

    at_fork: tuple[SnapshotMeta, list[Chunk], int] | None = None

    def write(
        self, meta: SnapshotMeta, chunks: Iterable[Chunk], version: int = SNAPSHOT_FORMAT_VERSION
    ) -> None:
        self.at_fork = (meta, list(chunks), version)

    def write_now(self) -> None:
        assert self.at_fork is not None
        super().write(*self.at_fork)


class Child:
    """A background job that finishes when the test triggers it."""

    def __init__(self, store: ForkingStore) -> None:
        self.store = store
        self.is_running = False
        self.outcome: bool | None = False

    def start(self, job: Callable[[], None], keep: Collection[int]) -> None:
        job()
        self.is_running, self.outcome = True, None

    def poll(self) -> bool | None:
        return self.outcome

    def stop(self) -> None:
        self.is_running, self.outcome = False, False

    def finish(self) -> None:
        if self.is_running:
            self.store.write_now()
            self.is_running, self.outcome = False, True


class Node:
    """What one process has open."""

    def __init__(self, files: MemoryFiles, segment_bytes: int) -> None:
        snapshots = ForkingStore(files, DATA / "snapshots")
        journal = Journal.open(files, DATA / "journal", segment_bytes=segment_bytes)
        vote = VoteFile.open(files, DATA / "vote")
        vote.store(TERM, None)
        members = MemberHistory(voter_list({"n1": "127.0.0.1:7621"}))
        self.log = RaftLog(journal, vote, snapshots.read_meta(), sync_each=False, members=members)
        if not len(self.log):
            self.log.add(NO_OP, 1, TERM)
        self.state = ReplicatedState(
            NoIdentity(),
            command_at=lambda index: self.log.command_at(index),
            open_log=journal.open_segments,
        )
        self.child = Child(snapshots)
        self.snapshotter = Snapshotter(
            snapshots,
            members,
            self.state,
            self.child,
            clock=lambda: 0.0,
            followers_passed=lambda index: True,
        )
        self.applied = 1
        if snapshots.read_meta() is not None:
            self.applied = self.snapshotter.load()[0].index

    def sync(self) -> None:
        while (job := self.log.journal.begin_sync()) is not None:
            job.run()
            self.log.journal.finish_sync(job)

    def apply_through(self, index: int) -> None:
        """Apply what is committed, as after a restart."""
        while self.applied < index:
            for each in self.log.entries(self.applied + 1, 1):
                self.applied += 1
                if each.command[0] == ENTRY_COMMAND:
                    self.state.apply(self.applied, each.command[1:])


class PayloadMachine(RuleBasedStateMachine):
    """Drives a node and an in-memory state machine that gets the same committed entries."""

    def __init__(self) -> None:
        super().__init__()
        self.files = MemoryFiles()
        self.committed = 1
        self.reference = Machine()
        self.requests = self.ids = 0
        self.held: list[int] = []

    @initialize(
        segment_bytes=st.sampled_from([1, 500, 100_000]),
        cache_bytes=st.sampled_from([0, 400, 100_000]),
        chunk_bytes=st.sampled_from([1, 60, 100_000]),
    )
    def begin(self, segment_bytes: int, cache_bytes: int, chunk_bytes: int) -> None:
        self.segment_bytes = segment_bytes
        self.limits = patch.multiple(
            limits,
            LOG_CACHE_BYTES=cache_bytes,
            PAYLOAD_CACHE_BYTES=cache_bytes,
            PAYLOAD_CHUNK_BYTES=chunk_bytes,
        )
        self.limits.start()
        self.node = Node(self.files, segment_bytes)

    def teardown(self) -> None:
        if hasattr(self, "limits"):
            self.limits.stop()

    # ------------------------------------------------------------ the log

    def propose(self, *commands: Command) -> list[Leased]:
        """Append, sync, commit and apply an entry; compare what its leases deliver."""
        raw = entry(*commands)
        self.node.log.add(bytes([ENTRY_COMMAND]) + raw, self.node.log.last_index + 1, TERM)
        self.node.sync()
        self.committed = self.node.log.last_index
        self.node.apply_through(self.committed - 1)
        applied = self.node.state.apply(self.committed, raw)
        self.node.applied = self.committed
        expected = self.reference.apply(raw, self.committed)
        found = [self.node.state.machine.answer(reply) for reply in applied.replies]
        assert found == [self.reference.answer(reply) for reply in expected.replies]
        return [each for each in found if isinstance(each, Leased)]

    def _tasks(self, sizes: list[int]) -> list[NewTask]:
        tasks: list[NewTask] = []
        for size in sizes:
            self.ids += 1
            tasks.append(NewTask(task_id(self.ids), Random(self.ids).randbytes(size)))
        return tasks

    @rule(batches=st.lists(st.lists(st.integers(0, 90), min_size=1, max_size=4), min_size=1))
    def enqueue(self, batches: list[list[int]]) -> None:
        self.propose(*(Enqueue("q", self._tasks(sizes)) for sizes in batches))

    @rule(size=st.integers(1, 30))
    def enqueue_one_id_twice_with_other_payloads(self, size: int) -> None:
        """In one entry; only one of the two is accepted."""
        (first,) = self._tasks([size])
        self.propose(
            Enqueue("q", [first]), Enqueue("q", [NewTask(first.id, first.payload + b"other")])
        )

    @rule(sizes=st.lists(st.integers(0, 90), min_size=1, max_size=3))
    def enqueue_what_is_cut_off_again(self, sizes: list[int]) -> None:
        """Append entries of a leader that is deposed before it replicates them."""
        log, count = self.node.log, len(sizes)
        for size in sizes:
            raw = entry(Enqueue("q", self._tasks([size])))
            log.add(bytes([ENTRY_COMMAND]) + raw, log.last_index + 1, TERM)
        if count % 2:
            self.node.sync()
        log.truncate_from(self.committed + 1)

    @rule(count=st.integers(1, 6))
    def lease(self, count: int) -> None:
        self.requests += 1
        lease = Lease(["q"], count, LEASE_MS, "w", f"r{self.requests}")
        for leased in self.propose(lease):
            self.held += [each.token for each in leased.leases]

    @rule()
    def lease_again(self) -> None:
        """Repeat the newest lease call: it returns the same payloads."""
        if self.requests:
            self.propose(Lease(["q"], 1, LEASE_MS, "w", f"r{self.requests}"))

    @rule(count=st.integers(1, 8))
    def ack(self, count: int) -> None:
        acked, self.held = self.held[:count], self.held[count:]
        if acked:
            self.propose(Ack([AckItem(token) for token in acked]))

    # ------------------------------------------------------------ snapshots

    @rule()
    def begin_snapshot(self) -> None:
        node, log = self.node, self.node.log
        if node.snapshotter.is_idle and node.applied - log.first_index >= 2:
            position = node.applied - log.first_index
            self.cut_to = log.entry_at(log.first_index + position - 1).index
            node.snapshotter.begin(
                log.entry_at(log.first_index + position),
                log.entry_at(log.first_index + position - 1),
            )

    @rule()
    def finish_snapshot(self) -> None:
        node = self.node
        if node.snapshotter.is_idle:
            return
        node.child.finish()
        for _ in range(100):
            if node.snapshotter.poll() == "written":
                node.log.compact_before(self.cut_to)
                node.sync()
                return

    @rule(sizes=st.lists(st.integers(1, 90), min_size=1, max_size=3))
    def snapshot_while_tasks_come(self, sizes: list[int]) -> None:
        self.begin_snapshot()
        self.propose(Enqueue("q", self._tasks(sizes)))
        self.finish_snapshot()
        self.everything_that_is_left_is_the_same()

    @rule(sizes=st.lists(st.integers(0, 90), min_size=1, max_size=3))
    def install_snapshot(self, sizes: list[int]) -> None:
        """Install a snapshot from the leader, as if the others had continued without this node."""
        node = self.node
        for index, size in enumerate(sizes, self.committed + 1):
            self.reference.apply(entry(Enqueue("q", self._tasks([size]))), index)
        last = JournalEntry(NO_OP, self.committed + 5, TERM)
        previous = JournalEntry(NO_OP, self.committed + 4, TERM)
        meta = node.snapshotter.describe(last, previous)
        leader = MemoryFiles()
        store = SnapshotStore(leader, DATA)
        store.write(meta, dump_chunks(self.reference))
        node.snapshotter.cancel()
        node.snapshotter.receive(leader.read(store.current), is_first=True, is_last=False)
        assert node.snapshotter.receive(b"", is_first=False, is_last=True)
        assert node.snapshotter.load() == (last, previous)
        node.log.clear()
        for each in (previous, last):
            node.log.add(each.command, each.index, each.term)
        node.sync()
        node.snapshotter.poll()
        self.committed = node.applied = last.index

    # ------------------------------------------------------------ ends of processes

    @rule(keep=st.none() | st.sampled_from(Keep) | st.integers(0, 2**32).map(Random))
    def restart(self, keep: Kept | None) -> None:
        """Kill the process, or cut its power; what is committed is on the disk."""
        if keep is not None:
            self.files = self.files.crash(keep)
        node = self.node = Node(self.files, self.segment_bytes)
        if node.log.last_index > self.committed:  # A truncation was not yet durable.
            node.log.truncate_from(self.committed + 1)
        node.apply_through(self.committed)

    @invariant()
    def both_machines_are_in_the_same_state(self) -> None:
        if hasattr(self, "node"):
            assert self.node.state.machine.state_hash == self.reference.state_hash

    @rule()
    def everything_that_is_left_is_the_same(self) -> None:
        assert self.node.state.machine.content_hash() == self.reference.content_hash()


TestPayloads = PayloadMachine.TestCase
TestPayloads.settings = settings(max_examples=examples(120), stateful_step_count=40, deadline=None)
