"""Tombstones: what remains of evicted tasks while clients may still retry their requests.

A tombstone records that a task has finished, and how. With it, a retried enqueue does not run the
task again, and a retried ack, fail or requeue gets its original response. Results and errors are
not kept. Tombstones expire by lease time, which does not jump as wall time can, just like the
monotonic clocks by which clients measure their deadlines.

Tombstones are packed rows in a FIFO queue of chunks. Each has a number above all sequence numbers,
which replaces the task's sequence number in the id table. Lookups by fencing token use `TokenEnds`.
A tombstone costs 60 bytes: a row of 45, its record in the id table, and one byte for its token.
A full chunk may be spilled, which leaves 15 bytes in memory.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from raftq.core.tasks.id_table import SEQUENCE_MAX
from raftq.core.tasks.spill import Blob, Spill, keep_in_memory, spilled_bytes
from raftq.core.tasks.task import STATE_NUMBERS, SettledBy, TaskExtras, TaskRecord
from raftq.protocol import limits
from raftq.protocol.options import TaskOptions

_ROW: Final = Struct("<16sIIIBQQ")
"""The fields of `Tombstone`."""
_Fields: TypeAlias = tuple[bytes, int, int, int, int, int, int]
TOMBSTONE_BYTES: Final = _ROW.size
ID_BYTES: Final = 16
PER_CHUNK: Final = 1_024
_PART_BYTES: Final = 4 * PER_CHUNK * TOMBSTONE_BYTES

_STATES: Final = {number: state for state, number in STATE_NUMBERS.items()}
_STATE_BITS: Final = 0b111
_SETTLING_SHIFT: Final = 3
_SETTLING_BITS: Final = 0b111
_IS_CONFIRMED: Final = 1 << 6
_CONFIRMED: Final = TaskExtras(TaskOptions(confirm_within_ms=1))


class Tombstone(NamedTuple):
    task_id: bytes
    payload_crc: int
    queue: int
    """The number of the queue in which the task finished."""
    first_queue: int
    """The number of the queue on which it was enqueued."""
    end: int
    """Bit fields: the final state, how the last lease was settled, and whether it was confirmed."""
    token: int
    """The token of its last lease, or 0 if that lease was never settled."""
    since_ms: int
    """The lease time at which the retention of its outcome started."""


class Tombstones:
    """Tombstones in eviction order, with lookup by number or by fencing token.

    `on_unreferenced` is called with the name of a queue whose last tombstone was dropped.
    """

    def __init__(
        self,
        queue_names: Sequence[str],
        on_unreferenced: Callable[[str], None] = lambda _: None,
        spill: Spill = keep_in_memory,
    ) -> None:
        self._queue_names = queue_names
        self._on_unreferenced = on_unreferenced
        self._newest_of_queue: OrderedDict[int, int] = OrderedDict()
        """By queue number, the number of the newest tombstone that refers to it; ascending."""
        self._spill = spill
        self._chunks: deque[Blob] = deque()
        """The first chunk is never spilled, because every log entry reads it."""
        self.spilled_bytes = 0
        self._dropped = 0
        """The number of dropped rows at the start of the first chunk."""
        self._count = 0
        self._base_number = SEQUENCE_MAX + 1
        """The number of the first row of the first chunk."""
        self._ends = TokenEnds()

    def __len__(self) -> int:
        return self._count

    @property
    def next_number(self) -> int:
        """The number of the next tombstone. Numbers are consecutive and local to this replica."""
        return self.first_number + self._count

    @property
    def first_number(self) -> int:
        return self._base_number + self._dropped

    def add(
        self, tasks: Sequence[TaskRecord], number_of: Callable[[str], int], now_ms: int
    ) -> None:
        """Append tombstones. The lease time `now_ms` replaces a missing `retained_since_ms`."""
        pack, rows, ends = _ROW.pack, bytearray(), list[tuple[int, int]]()
        name, queue = "", 0
        newest: dict[int, int] = {}
        for number, task in enumerate(tasks, self.next_number):
            if task.queue is not name:  # All tasks of a queue share one string object.
                name = task.queue
                queue = number_of(name)
            first_queue = queue if task.moved_from is None else number_of(task.moved_from)
            newest[queue] = newest[first_queue] = number
            since_ms = now_ms if task.retained_since_ms is None else task.retained_since_ms
            token, end = 0, _encode_end(task)
            if task.released_by is not None:
                token = task.token
                ends.append((token, end))
            rows += pack(task.id, task.payload_crc, queue, first_queue, end, token, since_ms)
        self._ends.add(ends)
        self._add_references(newest)
        self._extend(rows)

    def restore(self, rows: bytes) -> list[bytes]:
        """Append the rows of a dump and return their task ids. Invalid rows raise `ValueError`."""
        if len(rows) % TOMBSTONE_BYTES:
            raise ValueError(f"{len(rows)} bytes are not a whole number of tombstones")
        tombstones = [Tombstone(*fields) for fields in _ROW.iter_unpack(rows)]
        newest: dict[int, int] = {}
        for number, tombstone in enumerate(tombstones, self.next_number):
            newest[tombstone.queue] = newest[tombstone.first_queue] = number
            if max(tombstone.queue, tombstone.first_queue) >= len(self._queue_names):
                raise ValueError("a tombstone refers to an unknown queue")
        self._ends.add([(each.token, each.end) for each in tombstones if each.token])
        self._add_references(newest)
        self._extend(rows)
        return [each.task_id for each in tombstones]

    def _add_references(self, newest: dict[int, int]) -> None:
        for queue in sorted(newest, key=newest.__getitem__):
            self._newest_of_queue[queue] = newest[queue]
            self._newest_of_queue.move_to_end(queue)

    def _extend(self, rows: bytes | bytearray) -> None:
        self._count += len(rows) // TOMBSTONE_BYTES
        at = 0
        while at < len(rows):
            if not self._chunks or len(self._chunks[-1]) == PER_CHUNK * TOMBSTONE_BYTES:
                self._chunks.append(b"")
            free = PER_CHUNK * TOMBSTONE_BYTES - len(self._chunks[-1])
            self._put(len(self._chunks) - 1, bytes(self._chunks[-1]) + rows[at : at + free])
            at += free

    def _put(self, chunk: int, rows: bytes) -> None:
        may_spill = chunk > 0 and len(rows) == PER_CHUNK * TOMBSTONE_BYTES
        blob = self._spill(rows) if may_spill else rows
        self.spilled_bytes += spilled_bytes(blob) - spilled_bytes(self._chunks[chunk])
        self._chunks[chunk] = blob

    def _read(self, number: int) -> Tombstone:
        chunk, row = divmod(number - self._base_number, PER_CHUNK)
        return Tombstone(*_ROW.unpack_from(bytes(self._chunks[chunk]), row * TOMBSTONE_BYTES))

    def rename(self, number: int, task_id: bytes) -> None:
        chunk, row = divmod(number - self._base_number, PER_CHUNK)
        at = row * TOMBSTONE_BYTES
        rows = bytes(self._chunks[chunk])
        self._put(chunk, rows[:at] + task_id + rows[at + ID_BYTES :])

    def renew(self, now_ms: int) -> Iterator[int]:
        """Set `since_ms` of all tombstones, and yield the number of rows after each chunk."""
        since = now_ms.to_bytes(8, "little")
        for chunk in range(len(self._chunks)):
            rows = bytearray(bytes(self._chunks[chunk]))
            count = len(rows) // TOMBSTONE_BYTES
            for offset, byte in enumerate(since, TOMBSTONE_BYTES - len(since)):
                rows[offset::TOMBSTONE_BYTES] = bytes([byte]) * count
            self._put(chunk, bytes(rows))
            yield count

    def is_id_of(self, number: int, task_id: bytes) -> bool:
        return number >= self.first_number and self._read(number).task_id == task_id

    def task(self, number: int) -> TaskRecord:
        """Return a tombstone as a read-only task without sequence number, payload or result."""
        tombstone = self._read(number)
        queue, first_queue = (
            self._queue_names[each] for each in (tombstone.queue, tombstone.first_queue)
        )
        task = _decode_end(tombstone.end, tombstone.token)
        task.id, task.payload_crc = tombstone.task_id, tombstone.payload_crc
        task.queue = queue
        task.moved_from = None if first_queue == queue else first_queue
        return task

    def task_of(self, token: int) -> TaskRecord | None:
        """Return a stub of the task whose last lease had this token and was settled."""
        end = self._ends.get(token)
        return _decode_end(end, token) if end else None

    def rows(self) -> Iterator[bytes]:
        """Yield all rows, oldest first, in parts that do not depend on the chunk boundaries."""
        part = bytearray()
        dropped = self._dropped
        for chunk in self._chunks:
            part += memoryview(bytes(chunk))[dropped * TOMBSTONE_BYTES :]
            dropped = 0
            if len(part) >= _PART_BYTES:
                yield bytes(part[:_PART_BYTES])
                del part[:_PART_BYTES]
        if part:
            yield bytes(part)

    def refers_to(self, queue_number: int) -> bool:
        return queue_number in self._newest_of_queue

    def pop_old(self, now_ms: int, count_max: int) -> list[bytes]:
        """Remove up to `count_max` expired tombstones, oldest first, and return their task ids.

        `now_ms` is lease time. If there are too many tombstones, the shorter minimum age applies.
        """
        old: list[bytes] = []
        tokens: list[int] = []
        too_many = self._count - limits.TOMBSTONES_KEPT_MAX
        old_ms, old_if_many_ms = now_ms - limits.TOMBSTONE_MS, now_ms - limits.TOMBSTONE_MS_MIN
        chunk = b""
        for position in range(self._dropped, self._dropped + min(self._count, count_max)):
            if not chunk or position % PER_CHUNK == 0:
                chunk = bytes(self._chunks[position // PER_CHUNK])
            row: _Fields = _ROW.unpack_from(chunk, position % PER_CHUNK * TOMBSTONE_BYTES)
            since_ms = row[-1]
            if since_ms > old_ms and (len(old) >= too_many or since_ms > old_if_many_ms):
                break
            old.append(row[0])
            tokens.append(row[-2])
        if old:
            self._ends.remove(tokens)
            self._drop(len(old))
        return old

    def _drop(self, count: int) -> None:
        self._count -= count
        self._dropped += count
        while self._dropped >= PER_CHUNK:
            self._chunks.popleft()
            if self._chunks:
                self._put(0, bytes(self._chunks[0]))
            self._dropped -= PER_CHUNK
            self._base_number += PER_CHUNK
        newest = self._newest_of_queue
        while newest and next(iter(newest.values())) < self.first_number:
            self._on_unreferenced(self._queue_names[newest.popitem(last=False)[0]])


def _encode_end(task: TaskRecord) -> int:
    assert task.state is not None
    end = STATE_NUMBERS[task.state] | (task.released_by or 0) << _SETTLING_SHIFT
    extras = task.extras
    if extras is not None and extras.options.confirm_within_ms and extras.home.queue is None:
        end |= _IS_CONFIRMED
    return end


def _decode_end(end: int, token: int) -> TaskRecord:
    settling = end >> _SETTLING_SHIFT & _SETTLING_BITS
    return TaskRecord(
        0,
        "",
        b"",
        0,
        state=_STATES[end & _STATE_BITS],
        token=token,
        released_by=SettledBy(settling) if settling else None,
        extras=_CONFIRMED if end & _IS_CONFIRMED else None,
    )


_PART_BITS: Final = 8
_IN_PART: Final = 2**_PART_BITS - 1


class TokenEnds:
    """A map from fencing tokens to the encoded ends of their tasks, which are 1 to 255.

    Tokens are issued consecutively, so those of recently finished tasks are dense. Each part has
    one byte for each of 256 consecutive tokens, and is freed when all of them are zero.
    """

    def __init__(self) -> None:
        self._parts: dict[int, bytearray] = {}

    def __len__(self) -> int:
        return sum(len(part) - part.count(0) for part in self._parts.values())

    def add(self, ends: Sequence[tuple[int, int]]) -> None:
        parts = self._parts
        for token, end in ends:
            part = parts.get(token >> _PART_BITS)
            if part is None:
                part = parts[token >> _PART_BITS] = bytearray(_IN_PART + 1)
            part[token & _IN_PART] = end

    def get(self, token: int) -> int:
        """Return the encoded end for a token, or 0 if it is unknown."""
        part = self._parts.get(token >> _PART_BITS)
        return 0 if part is None else part[token & _IN_PART]

    def remove(self, tokens: Sequence[int]) -> None:
        touched: dict[int, bytearray] = {}
        for token in tokens:
            number = token >> _PART_BITS
            part = self._parts.get(number)
            if part is not None:
                part[token & _IN_PART] = 0
                touched[number] = part
        for number, part in touched.items():
            if not any(part):
                del self._parts[number]
