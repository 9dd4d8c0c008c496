"""Waiting tasks stored as fixed-size binary rows, because there may be millions of them.

Rows are stored in chunks, each a `bytearray` for 1,024 consecutive sequence numbers. The high bits
of a sequence number select the chunk and the low bits the row, so no index is needed. Removing a
row sets its state byte to "free", and rows are never reused. An empty chunk is freed. A nearly
empty chunk is listed in `sparse_chunks`, and the task store converts its remaining rows to objects.
Otherwise a few long-lived tasks among many short-lived ones would pin every chunk.
"""

import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from raftq.core.tasks.task import BLOCKED, READY, SCHEDULED, Label, TaskRecord
from raftq.protocol import limits
from raftq.protocol.options import NewTask

_ROW: Final = Struct("<16sBBHIIQQ")
"""Id, state, priority, attempts_max, label and queue numbers, payload CRC, enqueue time, and delay
and payload length."""
QUEUE_BITS: Final = 17
"""The low bits of the fifth field hold the queue number, and the others the label number."""
_QUEUE_MASK: Final = 2**QUEUE_BITS - 1
_Fields: TypeAlias = tuple[bytes, int, int, int, int, int, int, int]
ROW_BYTES: Final = _ROW.size
_STATE_AT: Final = 16
_PRIORITY_AT: Final = 17
_NUMBERS: Final = Struct("<20xI20x")
"""Only the label and queue numbers of a row."""
_INDEXED_FIELDS: Final = "16s4xI12xQ"
"""Only the id, the label and queue numbers, and the delay and payload length of a row."""
LENGTH_BITS: Final = 24
"""The low bits of the last field hold the payload length, and the others the delay."""
_LENGTH_MASK: Final = 2**LENGTH_BITS - 1
_pack_into: Final = _ROW.pack_into
_unpack_from: Final = _ROW.unpack_from

_FREE: Final = 0
_READY: Final = 1
_SCHEDULED: Final = 2
_PARKED: Final = 3
_STATES: Final = (None, READY, SCHEDULED, BLOCKED)

ROWS_PER_CHUNK: Final = 1_024
SPARSE_ROWS: Final = ROWS_PER_CHUNK // 16
"""Up to this many tasks need less memory as objects than as a chunk."""
_unpacked_at_ms: Final = [0]
"""The latest unpacked enqueue time, whose int object tasks with equal times share. It affects no
value, and is outside the state because reads change it."""


def pack(task: TaskRecord, queue_number: int, label_number: int) -> bytes:
    return _ROW.pack(
        task.id,
        _STATES.index(task.state),
        task.priority,
        task.attempts_max,
        label_number << QUEUE_BITS | queue_number,
        task.payload_crc,
        task.enqueued_at_ms,
        (task.not_before_at_ms - task.enqueued_at_ms) << LENGTH_BITS | task.payload_bytes,
    )


class Columns(NamedTuple):
    """The fields from which the indexes of some rows are rebuilt."""

    ids: Sequence[bytes]
    payload_bytes: Sequence[int]
    queues: Sequence[tuple[int, slice]]
    """The queue number and the positions of each run of rows that are in one queue."""
    starts: Sequence[tuple[int, int]]
    """The position and the start time of each scheduled row."""


def columns_of(
    rows: bytes, queue_names: Sequence[str], labels: Mapping[int, Label]
) -> Columns | None:
    """Extract the fields that the indexes need from dumped rows, or return None if one is invalid.

    There must be at least one row. Two fields hold two values each, in their high and low bits: the
    label and queue numbers, and the delay and payload length.
    """
    states, priorities = rows[_STATE_AT::ROW_BYTES], rows[_PRIORITY_AT::ROW_BYTES]
    row_count = len(states)
    fields = struct.unpack("<" + _INDEXED_FIELDS * row_count, rows)
    ids, labels_and_queues, delays_and_lengths = fields[::3], fields[1::3], fields[2::3]

    delay_ms_max = max(delays_and_lengths) >> LENGTH_BITS
    if max(priorities) > limits.PRIORITY_MAX or delay_ms_max > limits.DELAY_MS_MAX:
        return None
    if sum(map(states.count, (_READY, _SCHEDULED, _PARKED))) != row_count:
        return None
    distinct_pairs = dict.fromkeys(labels_and_queues)
    for pair in distinct_pairs:
        label_number, queue_number = pair >> QUEUE_BITS, pair & _QUEUE_MASK
        if queue_number >= len(queue_names) or label_number not in labels:
            return None

    # The conditions below save a pass over the rows if they share a queue or have no delays.
    are_in_one_queue = len({pair & _QUEUE_MASK for pair in distinct_pairs}) == 1
    if are_in_one_queue:
        queue_runs = [(labels_and_queues[0] & _QUEUE_MASK, slice(0, row_count))]
    else:
        queue_runs = list(_equal_runs([pair & _QUEUE_MASK for pair in labels_and_queues]))
    starts = _scheduled_starts(rows) if _SCHEDULED in states else []
    payload_lengths: Sequence[int] = delays_and_lengths
    if delay_ms_max:
        payload_lengths = [field & _LENGTH_MASK for field in delays_and_lengths]
    return Columns(ids, payload_lengths, queue_runs, starts)


def _scheduled_starts(rows: bytes) -> list[tuple[int, int]]:
    """Return the position and the start time of each scheduled row."""
    decoded = _ROW.iter_unpack(rows)
    return [
        (position, enqueued_at_ms + (delay_and_length >> LENGTH_BITS))
        for position, (_, state, _, _, _, _, enqueued_at_ms, delay_and_length) in enumerate(decoded)
        if state == _SCHEDULED
    ]


def _equal_runs(numbers: Sequence[int]) -> Iterator[tuple[int, slice]]:
    end = 0
    for number, group in groupby(numbers):
        begin, end = end, end + len(list(group))
        yield number, slice(begin, end)


class Rows:
    """The rows of waiting tasks, by sequence number.

    `ROWS_PER_CHUNK` must be a power of two. The caller keeps `queue_names` and `labels` up to date.
    """

    def __init__(self, queue_names: Sequence[str], labels: Mapping[int, Label]) -> None:
        self._labels = labels
        self._queue_names = queue_names
        self._shift = ROWS_PER_CHUNK.bit_length() - 1
        self._mask = ROWS_PER_CHUNK - 1
        self._sparse_rows = SPARSE_ROWS
        self._chunks: dict[int, bytearray] = {}
        self._used: dict[int, int] = {}
        self._newest = -1
        """The chunk that is being filled. It is kept even when it is empty."""
        self.sparse_chunks: list[int] = []
        """The chunks whose rows should be converted to objects."""

    def __len__(self) -> int:
        return sum(self._used.values())

    def __contains__(self, sequence: int) -> bool:
        chunk = self._chunks.get(sequence >> self._shift)
        at = (sequence & self._mask) * ROW_BYTES + _STATE_AT
        return chunk is not None and chunk[at] != _FREE

    @property
    def chunk_bytes(self) -> int:
        return sum(map(len, self._chunks.values()))

    def add(
        self,
        first_sequence: int,
        tasks: Sequence[NewTask],
        crcs: Sequence[int],
        labels: Sequence[int | None],
        queue_number: int,
        at_ms: int,
    ) -> None:
        """Add the rows of consecutive tasks, except for those whose label number is None."""
        for position, label in enumerate(labels):
            if label is None:
                continue
            new, sequence = tasks[position], first_sequence + position
            number = sequence >> self._shift
            if number != self._newest:
                self._start_chunk(number)
            _pack_into(
                self._chunks[number],
                (sequence & self._mask) * ROW_BYTES,
                new.id,
                _SCHEDULED if new.delay_ms else _READY,
                new.priority,
                new.attempts_max,
                label << QUEUE_BITS | queue_number,
                crcs[position],
                at_ms,
                new.delay_ms << LENGTH_BITS | len(new.payload),
            )
            self._used[number] += 1

    def restore(self, task: TaskRecord, queue_number: int, label_number: int) -> None:
        """Add an untouched task from a dump. Sequence numbers must ascend from call to call."""
        self.restore_run(task.sequence, pack(task, queue_number, label_number))

    def restore_run(self, sequence: int, rows: bytes) -> None:
        """Copy the validated rows of consecutive tasks, from `sequence` on, into their chunks."""
        while rows:
            chunk_number, offset = sequence >> self._shift, sequence & self._mask
            if chunk_number != self._newest:
                self._start_chunk(chunk_number)
            rows_to_chunk_end = self._mask + 1 - offset
            count = min(len(rows) // ROW_BYTES, rows_to_chunk_end)
            at, size = offset * ROW_BYTES, count * ROW_BYTES
            self._chunks[chunk_number][at : at + size] = rows[:size]
            self._used[chunk_number] += count
            sequence, rows = sequence + count, rows[size:]

    def _start_chunk(self, number: int) -> None:
        """Allocate the next chunk. The previous one may already be empty or sparse."""
        filled, self._newest = self._newest, number
        self._chunks[number] = bytearray((self._mask + 1) * ROW_BYTES)
        self._used[number] = 0
        if filled >= 0:
            self._check_occupancy(filled)

    def _check_occupancy(self, number: int) -> None:
        used = self._used[number]
        if not used:
            del self._chunks[number], self._used[number]
        elif used <= self._sparse_rows:
            self.sparse_chunks.append(number)

    def write_state(self, task: TaskRecord) -> None:
        at = (task.sequence & self._mask) * ROW_BYTES + _STATE_AT
        self._chunks[task.sequence >> self._shift][at] = _STATES.index(task.state)

    def write_times(self, task: TaskRecord) -> None:
        chunk = self._chunks[task.sequence >> self._shift]
        at = (task.sequence & self._mask) * ROW_BYTES
        rest = (task.not_before_at_ms - task.enqueued_at_ms) << LENGTH_BITS | task.payload_bytes
        _pack_into(chunk, at, *_unpack_from(chunk, at)[:-2], task.enqueued_at_ms, rest)

    def remove_run(self, first_sequence: int, length: int, rows: int) -> None:
        """Remove the rows of `length` consecutive tasks in one chunk, of which `rows` have one."""
        number = first_sequence >> self._shift
        at = (first_sequence & self._mask) * ROW_BYTES
        self._chunks[number][at + _STATE_AT : at + length * ROW_BYTES : ROW_BYTES] = bytes(length)
        self._used[number] = used = self._used[number] - rows
        if used <= self._sparse_rows and number != self._newest:
            self._check_occupancy(number)

    def drain_sparse(self) -> list[TaskRecord]:
        """Free the sparse chunks and return the tasks that were in them."""
        tasks: list[TaskRecord] = []
        for number in self.sparse_chunks:
            tasks += self._in_chunk(number)
            del self._chunks[number], self._used[number]
        self.sparse_chunks.clear()
        return tasks

    def is_id_of(self, sequence: int, task_id: bytes) -> bool:
        chunk = self._chunks.get(sequence >> self._shift)
        if chunk is None:
            return False
        at = (sequence & self._mask) * ROW_BYTES
        return chunk.startswith(task_id, at) and chunk[at + _STATE_AT] != _FREE

    def are_ready_in(self, queue_number: int, sequence: int, count: int) -> bool:
        """Return whether `count` consecutive tasks are all ready rows of one queue."""
        while count:
            offset = sequence & self._mask
            length = min(count, self._mask + 1 - offset)  # Stop at the end of this chunk.
            chunk = self._chunks.get(sequence >> self._shift, b"")
            rows = chunk[offset * ROW_BYTES : (offset + length) * ROW_BYTES]
            if rows[_STATE_AT::ROW_BYTES].count(_READY) != length:
                return False
            for (label_and_queue,) in _NUMBERS.iter_unpack(rows):
                if label_and_queue & _QUEUE_MASK != queue_number:
                    return False
            sequence, count = sequence + length, count - length
        return True

    def read(self, sequence: int) -> TaskRecord | None:
        """Return a copy of a row as an object, or None if the task has no row."""
        chunk = self._chunks.get(sequence >> self._shift)
        if chunk is None:
            return None
        row: _Fields = _unpack_from(chunk, (sequence & self._mask) * ROW_BYTES)
        return None if row[1] == _FREE else self._task(sequence, row)

    def unpack(self, row: memoryview, sequence: int) -> TaskRecord:
        """Return the task in a dump's row. A malformed row raises `ValueError` or `KeyError`."""
        fields: _Fields = _ROW.unpack(row)
        _, state, priority, _, numbers, *_ = fields
        if not _FREE < state <= _PARKED or numbers & _QUEUE_MASK >= len(self._queue_names):
            raise ValueError(f"the packed row of task {sequence} has a wrong state or queue")
        if priority > limits.PRIORITY_MAX:
            raise ValueError(f"the packed row of task {sequence} has a wrong priority")
        return self._task(sequence, fields)

    def read_run(
        self, first_sequence: int, count: int, read_object: Callable[[int], TaskRecord | None]
    ) -> list[TaskRecord]:
        """Return up to `count` consecutive tasks, stopping at the chunk's end or a missing task."""
        chunk = self._chunks.get(first_sequence >> self._shift)
        at = (first_sequence & self._mask) * ROW_BYTES
        end = min(first_sequence + count, (first_sequence | self._mask) + 1)
        tasks: list[TaskRecord] = []
        for sequence in range(first_sequence, end):
            if chunk is not None and chunk[at + _STATE_AT] != _FREE:
                tasks.append(self._task(sequence, _unpack_from(chunk, at)))
            elif task := read_object(sequence):
                tasks.append(task)
            else:
                break
            at += ROW_BYTES
        return tasks

    def _task(self, sequence: int, row: _Fields) -> TaskRecord:
        task_id, state, priority, attempts_max, numbers, crc, at_ms, rest = row
        latest_ms = _unpacked_at_ms[0]
        _unpacked_at_ms[0] = at_ms = latest_ms if at_ms == latest_ms else at_ms
        return TaskRecord(
            sequence,
            self._queue_names[numbers & _QUEUE_MASK],
            task_id,
            rest & _LENGTH_MASK,
            crc,
            priority,
            attempts_max,
            at_ms + (rest >> LENGTH_BITS),
            at_ms,
            _STATES[state],
            self._labels[numbers >> QUEUE_BITS],
        )

    def sequences_after(self, after: int, until: int) -> Iterator[int]:
        """Yield the sequence numbers of the rows above `after` and up to `until`, ascending."""
        first = after + 1 >> self._shift
        for number in sorted(each for each in self._chunks if each >= first):
            begin = number << self._shift
            if begin > until:
                return
            states = self._chunks[number][_STATE_AT::ROW_BYTES]
            for offset, state in enumerate(states):
                if state != _FREE and after < begin + offset <= until:
                    yield begin + offset

    def chunk_starts(self) -> list[int]:
        return [number << self._shift for number in self._chunks]

    def __iter__(self) -> Iterator[TaskRecord]:
        for number in sorted(self._chunks):
            yield from self._in_chunk(number)

    def _in_chunk(self, number: int) -> Iterator[TaskRecord]:
        rows = _ROW.iter_unpack(bytes(self._chunks[number]))
        for sequence, row in enumerate(rows, number << self._shift):
            if row[1] != _FREE:
                yield self._task(sequence, row)
