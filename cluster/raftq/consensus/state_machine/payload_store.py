"""Payloads on the disk: each is in the newest snapshot, or in a log entry after it.

Owns the choice between the two. Does not own the files: `storage` reads and checks their records.
Invariants: a payload that a live task has can be read at every moment, and across any crash,
because the log is cut only after the snapshot that replaces it is in use here; what is returned
has the checksum of what was enqueued, or this node stops.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgspec
from google_crc32c import value as crc32c

from raftq.consensus.state_machine.payload_caches import Blocks, RecentPayloads
from raftq.core.machine import Machine
from raftq.core.snapshots.chunks import payload_rows
from raftq.protocol.commands import new_tasks
from raftq.protocol.entries import decode_entry
from raftq.protocol.errors import CorruptRecord
from raftq.protocol.options import NewTask
from raftq.protocol.topics import FAMILY_BYTES, Publish, family_of
from raftq.storage.chunk_index import ChunkIndex
from raftq.storage.record_chain import Chunk, KeyedChunk


class PayloadStore:
    """The payloads of one machine; implements the core's `Payloads`.

    Args:
        command_at: Returns the command of an applied log entry.
        open_log: Opens the log's files, and returns their descriptors.
    """

    def __init__(
        self, command_at: Callable[[int], bytes], open_log: Callable[[], list[int]] = list
    ) -> None:
        self._entries = EntryPayloads(command_at)
        self._open_log = open_log
        self._snapshot: ChunkIndex | None = None
        self._snapshot_through = 0
        """The newest sequence whose payload is in the snapshot, if its task has one."""
        self._recent = RecentPayloads()
        self._blocks: Blocks[int] = Blocks()
        self._chunk: Mapping[int, bytes] = {}
        """The block that was used last: a backlog is leased in the order in which it is stored."""

    # ------------------------------------------------------------ where payloads are

    def begin_with(self, snapshot: ChunkIndex, last_sequence: int) -> None:
        """Begin with the snapshot that the machine was just loaded from; closes it in the end."""
        self._snapshot, self._snapshot_through = snapshot, last_sequence

    def change_to(self, snapshot: ChunkIndex, last_sequence: int) -> None:
        """Read from a newer snapshot from now on.

        Args:
            snapshot: Has every payload that a live task up to the sequence has.
            last_sequence: The newest when it was begun.
        """
        self.close()
        self.begin_with(snapshot, last_sequence)
        self._blocks.clear()
        self._chunk = {}
        self._entries.forget_through(last_sequence)

    @property
    def snapshot_bytes(self) -> int:
        """Bytes of the snapshot that hold payloads, of finished tasks too."""
        return 0 if self._snapshot is None else self._snapshot.keyed_bytes

    def descriptors(self) -> list[int]:
        """Open every file; return what a forked child must inherit to read payloads."""
        held = [] if self._snapshot is None else [self._snapshot.descriptor]
        return held + self._open_log()

    def close(self) -> None:
        """Release the snapshot."""
        if self._snapshot is not None:
            self._snapshot.close()
            self._snapshot = None

    # ------------------------------------------------------------ core.Payloads

    def keep(self, index: int, first_sequence: int, tasks: Sequence[NewTask]) -> None:
        """Note that the log entry of an index has the payloads of new tasks."""
        if tasks:
            self._entries.note(first_sequence, index)
            self._recent.add(first_sequence, tasks)

    def drop(self, sequences: Iterable[int]) -> None:
        """Forget payloads; their bytes go with the file that has them."""
        self._recent.drop(sequences)

    def restore(self, rows: Sequence[tuple[int, bytes]]) -> None:
        """Refuse payloads among the state: a snapshot keeps them apart, where they stay.

        Raises:
            CorruptRecord: Always.
        """
        raise CorruptRecord(
            f"a snapshot has {len(rows)} payloads among its state; rebuild this node from its peers"
        )

    def payload(self, sequence: int, task_id: bytes, payload_crc: int) -> bytes:
        """Return a payload.

        Raises:
            CorruptRecord: It is not where it should be, or not what was enqueued.
        """
        payload = self._recent.get(sequence)
        if payload is not None:
            return payload
        if sequence <= self._snapshot_through:
            payload = self._chunk.get(sequence) or self._in_snapshot(sequence)
        else:
            payload = self._entries.find(sequence, task_id, payload_crc)
        if payload is None or crc32c(payload) != payload_crc:
            what = "is not there" if payload is None else "is another one"
            raise CorruptRecord(
                f"the payload of task {task_id.hex()} (number {sequence}) {what}; rebuild this "
                "node from its peers",
                sequence=sequence,
            )
        return payload

    def _in_snapshot(self, sequence: int) -> bytes | None:
        position = -1 if self._snapshot is None else self._snapshot.position_of(sequence)
        if self._snapshot is None or position < 0:
            return None
        self._chunk = self._blocks.get(position) or self._read(self._snapshot, position)
        return self._chunk.get(sequence)

    def _read(self, snapshot: ChunkIndex, position: int) -> Mapping[int, bytes]:
        chunk = snapshot.read(position)
        try:
            payloads = payload_rows(chunk)
        except (msgspec.MsgspecError, ValueError) as error:
            raise CorruptRecord(
                f"chunk {position} of the snapshot's payloads is malformed ({error}); rebuild "
                "this node from its peers"
            ) from None
        self._blocks.add(position, payloads)
        return payloads


def dump_chunks(machine: Machine) -> Iterator[Chunk]:
    """Yield a machine's state and payloads as the chunks of a snapshot or of a backup."""
    for key, chunk in machine.dump_keyed():
        yield KeyedChunk(key, chunk) if key else chunk


class EntryPayloads:
    """Which entry of the log has the payload of a task: 16 bytes of memory for each entry that made
    tasks, whose sequences are consecutive. Only applied entries are known here, so none is cut off.

    Args:
        command_at: Returns the command of a log entry, as the log has it.
    """

    def __init__(self, command_at: Callable[[int], bytes]) -> None:
        self._command_at = command_at
        self._first_sequences: array[int] = array("Q")
        self._indexes: array[int] = array("Q")
        self._blocks: Blocks[bytes] = Blocks()
        self._last: tuple[range, int, Mapping[bytes, bytes]] = (range(0), 0, {})
        """Sequences, index and payloads of the entry that was used last."""

    def note(self, first_sequence: int, index: int) -> None:
        """Remember that an entry makes tasks from a sequence on."""
        if not self._indexes or self._indexes[-1] != index:
            self._first_sequences.append(first_sequence)
            self._indexes.append(index)

    def forget_through(self, sequence: int) -> None:
        """Forget the entries that made the tasks up to a sequence."""
        count = bisect_right(self._first_sequences, sequence)
        del self._first_sequences[:count]
        del self._indexes[:count]
        self._last = (range(0), 0, {})

    def find(self, sequence: int, task_id: bytes, payload_crc: int) -> bytes | None:
        """Return a payload, or None if the entry does not have it.

        Raises:
            CorruptRecord: The entry is damaged.
        """
        if sequence not in self._last[0]:
            firsts = self._first_sequences
            position = bisect_right(firsts, sequence)
            if not position:
                return None
            index = self._indexes[position - 1]
            end = firsts[position] if position < len(firsts) else sequence + 1
            self._last = (range(sequence, end), index, self._blocks.get(index) or self._read(index))
        _, index, payloads = self._last
        payload = payloads.get(task_id)
        if payload is None:
            payload = payloads.get(task_id[:FAMILY_BYTES])
        if payload is None or crc32c(payload) == payload_crc:
            return payload
        # Another command of the entry has the same id; one of the two was refused.
        family = task_id[:FAMILY_BYTES]
        found = (other for id_, other in self._payloads_in(index) if id_ in (task_id, family))
        return next((other for other in found if crc32c(other) == payload_crc), None)

    def _read(self, index: int) -> Mapping[bytes, bytes]:
        payloads = dict(self._payloads_in(index))
        self._blocks.add(index, payloads)
        return payloads

    def _payloads_in(self, index: int) -> Iterator[tuple[bytes, bytes]]:
        entry = decode_entry(self._command_at(index)[1:])  # The first byte is its type.
        for command in entry.commands:
            is_shared = isinstance(command, Publish)
            for task in new_tasks(command):
                yield family_of(task.id) if is_shared else task.id, task.payload
