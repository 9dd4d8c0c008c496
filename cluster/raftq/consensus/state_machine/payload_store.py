"""Finds payloads on disk, where each is in the newest snapshot or in a later log entry.

The payload of a live task is always readable, even across a crash, because the log is compacted
only after this store has switched to the new snapshot. A returned payload matches the checksum
recorded at its enqueue, or the node stops.

Two caches spare a short queue and a draining backlog most disk reads.
"""

from array import array
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, Generic, TypeVar

import msgspec
from google_crc32c import value as crc32c

from raftq.core.machine import Machine
from raftq.core.snapshots.chunks import payload_rows
from raftq.protocol import limits
from raftq.protocol.commands import new_tasks
from raftq.protocol.errors import CorruptRecord
from raftq.protocol.options import NewTask
from raftq.protocol.topics import FAMILY_BYTES, Publish, family_of
from raftq.protocol.wire.entries import decode_entry
from raftq.storage.chunk_index import ChunkIndex
from raftq.storage.record_chain import Chunk, KeyedChunk

Key = TypeVar("Key")
_OVERHEAD_BYTES: Final = 120
"""The approximate memory overhead of one cached payload."""


class PayloadStore:
    """Implements the core's `Payloads` for one state machine.

    Args:
        command_at: Returns the command of an applied log entry.
        open_log: Opens the log's files and returns their descriptors.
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
        self._replaced: dict[int, bytes] = {}
        """Edited payloads. A start finds them in the snapshot, or replays the edit."""
        self._blocks: Blocks[int] = Blocks()
        self._chunk: Mapping[int, bytes] = {}
        """The last block used, because a backlog is leased in storage order."""

    # ------------------------------------------------------------ where payloads are

    def begin_with(self, snapshot: ChunkIndex, last_sequence: int) -> None:
        """Take ownership of the snapshot from which the state machine was just loaded."""
        self._snapshot, self._snapshot_through = snapshot, last_sequence

    def change_to(self, snapshot: ChunkIndex, last_sequence: int) -> None:
        """Switch to a newer snapshot, which has all live payloads up to `last_sequence`."""
        self.close()
        self.begin_with(snapshot, last_sequence)
        self._blocks = Blocks()
        self._chunk = {}
        self._entries.drop_through(last_sequence)

    @property
    def snapshot_bytes(self) -> int:
        """The size of the snapshot's payloads, including those of finished tasks."""
        return 0 if self._snapshot is None else self._snapshot.keyed_bytes

    def descriptors(self) -> list[int]:
        """Open every file; return what a forked child must inherit to read payloads."""
        held = [] if self._snapshot is None else [self._snapshot.descriptor]
        return held + self._open_log()

    def close(self) -> None:
        if self._snapshot is not None:
            self._snapshot.close()
            self._snapshot = None

    # ------------------------------------------------------------ core.Payloads

    def keep(self, index: int, first_sequence: int, tasks: Sequence[NewTask]) -> None:
        """Record that the log entry at `index` holds the payloads of new tasks."""
        if tasks:
            self._entries.note(first_sequence, index)
            self._recent.add(first_sequence, tasks)

    def replace(self, sequence: int, payload: bytes) -> None:
        self._replaced[sequence] = payload

    def drop(self, sequences: Iterable[int]) -> None:
        """Evict payloads from the cache. Their disk space is freed with their file."""
        if self._replaced:
            sequences = list(sequences)
            for sequence in sequences:
                self._replaced.pop(sequence, None)
        self._recent.drop(sequences)

    def restore(self, rows: Sequence[tuple[int, bytes]]) -> None:
        """Raise `CorruptRecord`, because a snapshot must store payloads apart from the state."""
        raise CorruptRecord(
            f"a snapshot has {len(rows)} payloads among its state; rebuild this node from its peers"
        )

    def payload(self, sequence: int, task_id: bytes, payload_crc: int) -> bytes:
        """Return a payload, or raise `CorruptRecord` if it is missing or fails its checksum."""
        payload = self._replaced.get(sequence) or self._recent.get(sequence)
        if payload is not None:
            return payload
        if sequence <= self._snapshot_through:
            payload = self._chunk.get(sequence) or self._in_snapshot(sequence)
        elif (payload := self._entries.find(sequence, task_id, payload_crc)) is not None:
            return payload  # It was found by its checksum.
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
        self._chunk = self._blocks.get(position, partial(self._read, self._snapshot))
        return self._chunk.get(sequence)

    def _read(self, snapshot: ChunkIndex, position: int) -> Mapping[int, bytes]:
        chunk = snapshot.read(position)
        try:
            return payload_rows(chunk)
        except (msgspec.MsgspecError, ValueError) as error:
            raise CorruptRecord(
                f"chunk {position} of the snapshot's payloads is malformed ({error}); rebuild "
                "this node from its peers"
            ) from None


def dump_chunks(machine: Machine) -> Iterator[Chunk]:
    """Yield a machine's state and payloads as the chunks of a snapshot or of a backup."""
    for key, chunk in machine.dump_keyed():
        yield KeyedChunk(key, chunk) if key else chunk


class EntryPayloads:
    """Maps sequence numbers to the log entries that hold their payloads.

    The tasks of one entry have consecutive sequence numbers, so this takes 16 bytes per entry. Only
    applied entries are recorded, and those are never truncated.
    """

    def __init__(self, command_at: Callable[[int], bytes]) -> None:
        self._command_at = command_at
        self._first_sequences: array[int] = array("Q")
        self._indexes: array[int] = array("Q")
        self._blocks: Blocks[bytes] = Blocks()
        self._last: tuple[range, int, Mapping[bytes, bytes]] = (range(0), 0, {})
        """The sequence numbers, index and payloads of the last entry used."""

    def note(self, first_sequence: int, index: int) -> None:
        """Record that an entry creates tasks from a sequence number on."""
        if not self._indexes or self._indexes[-1] != index:
            self._first_sequences.append(first_sequence)
            self._indexes.append(index)

    def drop_through(self, sequence: int) -> None:
        """Drop the entries that created the tasks up to a sequence number."""
        count = bisect_right(self._first_sequences, sequence)
        del self._first_sequences[:count]
        del self._indexes[:count]
        self._last = (range(0), 0, {})

    def find(self, sequence: int, task_id: bytes, payload_crc: int) -> bytes | None:
        """Return a payload, or None if it is missing. A damaged entry raises `CorruptRecord`."""
        if sequence not in self._last[0]:
            firsts = self._first_sequences
            position = bisect_right(firsts, sequence)
            if not position:
                return None
            index = self._indexes[position - 1]
            end = firsts[position] if position < len(firsts) else sequence + 1
            self._last = (range(sequence, end), index, self._blocks.get(index, self._read))
        _, index, payloads = self._last
        payload = payloads.get(task_id)
        if payload is None:
            payload = payloads.get(task_id[:FAMILY_BYTES])
        if payload is None or crc32c(payload) == payload_crc:
            return payload
        # Two commands in the entry have the same id, and one of them was rejected.
        family = task_id[:FAMILY_BYTES]
        candidates = (other for id_, other in self._payloads_in(index) if id_ in (task_id, family))
        return next((other for other in candidates if crc32c(other) == payload_crc), None)

    def _read(self, index: int) -> Mapping[bytes, bytes]:
        return dict(self._payloads_in(index))

    def _payloads_in(self, index: int) -> Iterator[tuple[bytes, bytes]]:
        entry = decode_entry(self._command_at(index)[1:])  # The first byte is its type.
        for command in entry.commands:
            is_shared = isinstance(command, Publish)
            for task in new_tasks(command):
                yield family_of(task.id) if is_shared else task.id, task.payload


class RecentPayloads:
    """The payloads of the most recently enqueued unfinished tasks."""

    def __init__(self) -> None:
        self._payloads: dict[int, bytes] = {}
        self._oldest = 0
        """A lower bound on the cached sequences. Finding a dict's first key scans deleted slots."""
        self._bytes = 0
        self.get: Final = self._payloads.get

    def add(self, first_sequence: int, tasks: Iterable[NewTask]) -> None:
        """Add the payloads of consecutive tasks, and evict the oldest."""
        payloads, size = self._payloads, self._bytes
        if not payloads:
            self._oldest = first_sequence
        for sequence, task in enumerate(tasks, first_sequence):
            payloads[sequence] = payload = task.payload
            size += len(payload) + _OVERHEAD_BYTES
        while size > limits.PAYLOAD_CACHE_BYTES // 2:
            oldest = payloads.pop(self._oldest, None)
            self._oldest += 1
            if oldest is not None:
                size -= len(oldest) + _OVERHEAD_BYTES
        self._bytes = size

    def drop(self, sequences: Iterable[int]) -> None:
        payloads, size = self._payloads, self._bytes
        for sequence in sequences:
            payload = payloads.pop(sequence, None)
            if payload is not None:
                size -= len(payload) + _OVERHEAD_BYTES
        self._bytes = size


def _size_bytes(payloads: Mapping[Key, bytes]) -> int:
    return sum(map(len, payloads.values())) + _OVERHEAD_BYTES * len(payloads)


class Blocks(Generic[Key]):
    """An LRU cache of the payloads of disk reads. It keeps the newest block of any size."""

    def __init__(self) -> None:
        self._blocks: OrderedDict[int, Mapping[Key, bytes]] = OrderedDict()
        self._bytes = 0

    def get(self, number: int, read: Callable[[int], Mapping[Key, bytes]]) -> Mapping[Key, bytes]:
        """Return a block, and read it unless it is cached."""
        if number in self._blocks:
            self._blocks.move_to_end(number)
            return self._blocks[number]
        payloads = self._blocks[number] = read(number)
        self._bytes += _size_bytes(payloads)
        while self._bytes > limits.PAYLOAD_CACHE_BYTES // 4 and len(self._blocks) > 1:
            self._bytes -= _size_bytes(self._blocks.popitem(last=False)[1])
        return payloads
