"""Writes snapshots from a forked child, while the node keeps serving.

Copy-on-write gives the child the state as of the fork. It writes, syncs, verifies and renames the
file through `SnapshotStore`, and exits. The log is compacted only after the child has succeeded.
If its copy would not fit into memory, `UnforkedWriter` takes its place.
Source: Redis' background save; docs/decisions/snapshots.md.
"""

import gc
import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, Literal, Protocol, TypeAlias

from msgspec import structs

from raftq.consensus.background.pausable import pause
from raftq.consensus.raft.log_entries import LogEntry
from raftq.consensus.raft.member_list import MemberHistory
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.consensus.state_machine.spill_files import StateTooLarge
from raftq.consensus.state_machine.unforked_writer import UnforkedWriter
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord
from raftq.storage.chunk_index import ChunkIndex
from raftq.storage.journal import JournalEntry
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore

_log = logging.getLogger(__name__)

SnapshotState: TypeAlias = Literal["idle", "writing", "written", "failed"]

_HEADS_PER_POLL: Final = 256
"""How many record headers of a new snapshot are read per event-loop iteration."""
_WAIT_FOR_FOLLOWERS_SECONDS: Final = 2.0
"""How long compaction waits after a snapshot is durable, so that a slightly lagging follower can
catch up from the log instead of receiving the whole snapshot."""


class Background(Protocol):
    """Runs one job in the background. See `ForkedChild`."""

    def start(self, job: Callable[[], None], keep: Collection[int]) -> None:
        """Start a job. If that raises `OSError`, `poll` returns False."""
        ...

    def poll(self) -> bool | None:
        """Return None while the job runs, else whether it succeeded. May raise `CorruptRecord`."""
        ...

    def stop(self) -> None:
        """Kill a running job, which then counts as failed."""
        ...


class Snapshotter:
    """Writes and loads one node's snapshots."""

    def __init__(
        self,
        store: SnapshotStore,
        members: MemberHistory,
        state: ReplicatedState,
        background: Background,
        *,
        clock: Callable[[], float],
        followers_passed: Callable[[int], bool],
    ) -> None:
        self._store = store
        self._members = members
        """Supplies the member list that each snapshot stores."""
        self._state = state
        self._background = background
        self._clock = clock
        self._followers_passed = followers_passed
        """Returns whether every connected follower has the log up to an index."""

        self.path: Path = store.current
        self._writing: SnapshotMeta | None = None
        self._last_sequence = 0  # Of the newest task in the snapshot that is being written.
        self._written: ChunkIndex | None = None  # The new file, until payloads are read from it.
        self._unread_heads: Iterator[None] = iter(())  # Each step indexes a record of `_written`.
        self._durable_since: float | None = None  # When the wait for the followers began.
        self._identity = (0, 0)  # The last index and term of the snapshot offered to followers.
        self._is_cancelled = False
        self._retry_at = self._receive_retry_at = 0.0
        self.on_load: Callable[[], None] = lambda: None
        """Called before the current snapshot is loaded."""
        self.may_fork: Callable[[], bool] = lambda: True
        """Returns whether a child's copy of the state fits into memory."""
        self.unforked = UnforkedWriter(store)
        self._writer: Background | UnforkedWriter = background
        self.chosen_node = ""
        """See `SnapshotMeta.chosen_node`."""
        self.written_total = 0
        self.failed_total = 0
        self.state_bytes = self._writing_bytes = 0
        """`Machine.snapshot_bytes` of the state in the current snapshot."""

    @property
    def is_idle(self) -> bool:
        return self._writing is None

    @property
    def may_begin(self) -> bool:
        """Whether no snapshot is being written, and none has failed recently."""
        return self._writing is None and self._clock() >= self._retry_at

    def free_bytes(self) -> int:
        return self._store.free_bytes()

    def begin(self, last: LogEntry, previous: LogEntry) -> None:
        """Start writing a snapshot of the current state.

        Raises:
            OSError: Forking or opening a file failed, so the snapshot has failed.
            CorruptRecord: A file is damaged, so this node must stop.
        """
        machine, meta = self._state.machine, self.describe(last, previous)
        self._writing, self._last_sequence = meta, machine.last_sequence
        self._writing_bytes = machine.snapshot_bytes
        self._start_writer(meta)

    def begin_generation(
        self, node: str, last: LogEntry, previous: LogEntry
    ) -> Callable[[], bool | None]:
        """Start writing the snapshot that ends a dispute in favor of `node`.

        The returned function returns None until the write has finished, and then whether it
        succeeded. No other snapshot may be in progress, and the caller must load this one once it
        is written.
        """
        meta = self.describe(last, previous)
        with suppress(OSError):  # The poll reports the failure.
            self._start_writer(
                structs.replace(meta, generation=meta.generation + 1, chosen_node=node)
            )
        return self._writer.poll

    def _start_writer(self, meta: SnapshotMeta) -> None:
        machine = self._state.machine
        version = machine.format_version
        if self.may_fork():
            self._writer = self._background
            self._background.start(
                lambda: self._store.write(meta, dump_chunks(machine), version),
                machine.payloads.descriptors(),
            )
        else:
            self._writer = self.unforked
            self.unforked.start(meta, dump_chunks(machine), version)

    def describe(self, last: LogEntry, previous: LogEntry) -> SnapshotMeta:
        machine = self._state.machine
        return SnapshotMeta(
            last_index=last.index,
            last_term=last.term,
            previous_index=previous.index,
            previous_term=previous.term,
            last_command=last.command,
            previous_command=previous.command,
            state_hash=machine.state_hash,
            members=sorted(self._members.at(last.index)[1].members),
            cluster_id=machine.cluster_id,
            configuration=self._members.stored_at(last.index),
            generation=self._state.hashes.generation,
            chosen_node=self.chosen_node,
        )

    def poll(self) -> SnapshotState:
        """Advance the snapshot that is being written, and return its state."""
        if self._writing is None:
            return "idle"
        now = self._clock()
        if self._durable_since is None:
            is_in_use = self._take_over(self._writing)
            if is_in_use is None:
                return "writing"
            if not is_in_use:
                self._fail(now)
                return "failed"
            self._durable_since = now
        passed = self._followers_passed(self._writing.last_index)
        if not passed and now - self._durable_since < _WAIT_FOR_FOLLOWERS_SECONDS:
            return "writing"
        self._identity = (self._writing.last_index, self._writing.last_term)
        self._writing = self._durable_since = None
        self.written_total += 1
        self.state_bytes = self._writing_bytes
        return "written"

    def _take_over(self, meta: SnapshotMeta) -> bool | None:
        """Switch payload reads to the new snapshot. Return None until then, or False on failure.

        Raises:
            CorruptRecord: A file is damaged, so this node must stop.
        """
        if self._written is None:
            succeeded = self._writer.poll()
            if not succeeded:
                return succeeded
            stored, self._written = self._store.open_current()
            self._unread_heads = self._written.read_heads()
            if (stored.last_index, stored.last_term) != (meta.last_index, meta.last_term):
                # The file is a newer snapshot, which lacks payloads that our state still needs.
                return False
        if len(list(islice(self._unread_heads, _HEADS_PER_POLL))) == _HEADS_PER_POLL:
            return None
        self._state.payloads.change_to(self._written, self._last_sequence)
        self._written = None
        return True

    def _fail(self, now: float) -> None:
        self._writing = None
        self._close_written()
        self.failed_total += 1
        if not self._is_cancelled:
            self._retry_at = now + limits.SNAPSHOT_AGAIN_AFTER_MS / 1_000
            _log.warning("snapshot_failed", extra={"failed_total": self.failed_total})
        self._is_cancelled = False

    def _close_written(self) -> None:
        self._unread_heads = iter(())
        if self._written is not None:
            self._written.close()
            self._written = None

    def cancel(self) -> None:
        """Abort the snapshot being written, so that it cannot overwrite a newer, received one."""
        if self._writing is not None:
            self._writer.stop()
            self._is_cancelled = True
            self._durable_since = None
            self._close_written()

    def receive(self, part: bytes, *, is_first: bool, is_last: bool) -> bool:
        """Store a part of the leader's snapshot.

        Returns:
            True once the whole file is verified, durable and current. A file that is damaged or
                does not fit on the disk is discarded, and the leader sends another.

        Raises:
            SyncFailed: The disk failed, so this node must stop.
        """
        try:
            return self._store_part(part, is_first=is_first) and is_last and self._store.adopt()
        except CorruptRecord as error:
            _log.warning("snapshot_refused", extra={"reason": error.message})
            return False

    def _store_part(self, part: bytes, *, is_first: bool) -> bool:
        """Write a part of an incoming snapshot, and return whether the transfer can continue.

        Both `begin` and `add` abandon the file if the disk is full, which clears `is_arriving`.
        """
        received = self._store.received
        if is_first:
            received.begin()
        elif not received.is_arriving:
            return False  # The rest of an abandoned snapshot is still arriving.
        if received.is_arriving:
            received.add(part)
        if not received.is_arriving:
            self._receive_retry_at = self._clock() + limits.SNAPSHOT_AGAIN_AFTER_MS / 1_000
            _log.warning("snapshot_refused", extra={"reason": "no room on the disk"})
        return received.is_arriving

    def may_receive(self) -> bool:
        """Return whether a snapshot sent now might fit on the disk.

        After one did not fit, this is False until more space is free or some time has passed,
        because the next snapshot may be smaller.
        """
        received = self._store.received
        return self._clock() >= self._receive_retry_at or received.has_more_space()

    def discard_received(self) -> None:
        """Delete a partly received snapshot that will not be completed."""
        self._store.received.discard()

    def load(self) -> tuple[JournalEntry, JournalEntry]:
        """Load the snapshot and return its last and previous entries. May raise `CorruptRecord`."""
        self.on_load()
        if (spill_files := self._state.spill_files) is None:
            return self._load(iter)
        with suppress(StateTooLarge):
            return self._load(spill_files.watch_load)
        # The results at the start of the file have taken the memory for the tasks that follow.
        gc.collect()
        with spill_files.forced():
            return self._load(iter)

    def _load(
        self, watch: Callable[[Iterable[bytes]], Iterator[bytes]]
    ) -> tuple[JournalEntry, JournalEntry]:
        loaded = self._store.load()
        assert loaded is not None, "the engine asked for a snapshot that does not exist"
        meta, chunks, index = loaded
        self._members.loaded(meta.configuration)
        payloads = self._state.new_payloads()
        try:
            machine = Machine.load(watch(chunks), payloads, pause, self._state.spill)
        except StateTooLarge:
            index.close()
            raise
        payloads.begin_with(index, machine.last_sequence)
        self._state.hashes.generation, self.chosen_node = meta.generation, meta.chosen_node
        self._state.install(machine, payloads, meta.last_index)
        self._identity = (meta.last_index, meta.last_term)
        self.state_bytes = machine.snapshot_bytes
        return (
            JournalEntry(meta.last_command, meta.last_index, meta.last_term),
            JournalEntry(meta.previous_command, meta.previous_index, meta.previous_term),
        )

    def identity(self) -> tuple[int, int]:
        """Return (index, term) of the snapshot that is being offered to followers."""
        return self._identity
