"""What is left of forgotten tasks while their callers may still repeat their calls.

A tombstone says that a task is over, and how. With it a repeated enqueue does not run the task
again, and a repeated report is answered as it was the first time. Results, errors and everything
else that readers want are gone.

They are held for lease time: callers measure their deadlines by clocks that do not jump, and so
does lease time; wall time jumps. One weighs 60 bytes: a packed row of 45, its place in the id
table, and a byte for its token.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from raftq.core.tasks.id_table import SEQUENCE_MAX
from raftq.core.tasks.task import DONE, STATE_NUMBERS, Extras, Settling, Task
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
_ACK: Final = Settling.ACK
_ACKED: Final = STATE_NUMBERS[DONE] | _ACK << _SETTLING_SHIFT
_CONFIRMED: Final = Extras(TaskOptions(confirm_within_ms=1))


class Tombstone(NamedTuple):
    """One row, unpacked."""

    task_id: bytes
    payload_crc: int
    queue: int
    """The number of the queue in which the task ended."""
    first_queue: int
    """The number of the queue in which it was enqueued."""
    end: int
    """Its state; how its newest lease was settled; whether it was prepared, and then confirmed."""
    token: int
    """Of its newest lease; 0 if that was never settled."""
    since_ms: int
    """Since when, in lease time, nobody runs or needs it."""


class Tombstones:
    """Tombstones in the order in which their tasks were forgotten, found by number or token.

    Args:
        queue_names: Name by queue number; grows with the queues.
    """

    def __init__(self, queue_names: Sequence[str]) -> None:
        self._queue_names = queue_names
        self._chunks: deque[bytearray] = deque()
        self._gone = 0
        """Rows of the first chunk whose tombstones were dropped."""
        self._count = 0
        self._begin = SEQUENCE_MAX + 1
        """The number of the first row of the first chunk."""
        self._ends = TokenEnds()

    def __len__(self) -> int:
        return self._count

    @property
    def next_number(self) -> int:
        """The number of the next tombstone. Numbers are above all sequences and grow by one; each
        replica has its own."""
        return self.first_number + self._count

    @property
    def first_number(self) -> int:
        """The number of the oldest tombstone, if there is one."""
        return self._begin + self._gone

    # ------------------------------------------------------------ entering

    def add(self, tasks: Sequence[Task], number_of: Callable[[str], int], now_ms: int) -> None:
        """Enter tasks that are over for good.

        Args:
            tasks: In order.
            number_of: Returns the number of a queue.
            now_ms: Lease time, which counts for those of which it is not known since when they are
                over.
        """
        pack, rows, ends = _ROW.pack, bytearray(), list[tuple[int, int]]()
        name, queue = "", 0
        for task in tasks:
            if task.queue is not name:  # It is one string for all tasks of a queue.
                name = task.queue
                queue = number_of(name)
            first_queue = queue if task.moved_from is None else number_of(task.moved_from)
            since_ms = now_ms if task.over_since_ms is None else task.over_since_ms
            token, end = 0, _end_of(task)
            if task.released_by is not None:
                token = task.token
                ends.append((token, end))
            rows += pack(task.id, task.payload_crc, queue, first_queue, end, token, since_ms)
        self._ends.add(ends)
        self._extend(rows)

    def restore(self, rows: bytes) -> list[bytes]:
        """Enter rows as `rows` yielded them, and return the ids of their tasks.

        Raises:
            ValueError: They are none.
        """
        if len(rows) % TOMBSTONE_BYTES:
            raise ValueError(f"{len(rows)} bytes are no tombstones")
        tombstones = [Tombstone(*fields) for fields in _ROW.iter_unpack(rows)]
        for tombstone in tombstones:
            if max(tombstone.queue, tombstone.first_queue) >= len(self._queue_names):
                raise ValueError("a tombstone names a queue that is not there")
        self._ends.add([(each.token, each.end) for each in tombstones if each.token])
        self._extend(rows)
        return [each.task_id for each in tombstones]

    def _extend(self, rows: bytes | bytearray) -> None:
        """Append rows, a part of them to the last chunk if there is room."""
        self._count += len(rows) // TOMBSTONE_BYTES
        at = 0
        while at < len(rows):
            if not self._chunks or len(self._chunks[-1]) == PER_CHUNK * TOMBSTONE_BYTES:
                self._chunks.append(bytearray())
            room = PER_CHUNK * TOMBSTONE_BYTES - len(self._chunks[-1])
            self._chunks[-1] += rows[at : at + room]
            at += room

    # ------------------------------------------------------------ looking

    def _read(self, number: int) -> Tombstone:
        chunk, row = divmod(number - self._begin, PER_CHUNK)
        return Tombstone(*_ROW.unpack_from(self._chunks[chunk], row * TOMBSTONE_BYTES))

    def is_id_of(self, number: int, task_id: bytes) -> bool:
        """Tell whether a tombstone is that of the task with an id."""
        return number >= self.first_number and self._read(number).task_id == task_id

    def task(self, number: int) -> Task:
        """Return what a tombstone says as a task to read: without sequence, payload and result."""
        tombstone = self._read(number)
        queue, first_queue = (
            self._queue_names[each] for each in (tombstone.queue, tombstone.first_queue)
        )
        task = _ended(tombstone.end, tombstone.token)
        task.id, task.payload_crc = tombstone.task_id, tombstone.payload_crc
        task.queue = queue
        task.moved_from = None if first_queue == queue else first_queue
        return task

    def task_of(self, token: int) -> Task | None:
        """Return what is known of the task whose newest lease had a token, and was settled: its
        state, and how."""
        end = self._ends.get(token)
        return _ended(end, token) if end else None

    def rows(self) -> Iterator[bytes]:
        """Yield all rows, oldest first, as many at a time whatever chunks they are in."""
        part = bytearray()
        gone = self._gone
        for chunk in self._chunks:
            part += memoryview(chunk)[gone * TOMBSTONE_BYTES :]
            gone = 0
            if len(part) >= _PART_BYTES:
                yield bytes(part[:_PART_BYTES])
                del part[:_PART_BYTES]
        if part:
            yield bytes(part)

    # ------------------------------------------------------------ dropping

    def queues(self) -> Iterator[set[str]]:
        """Yield the queues that tombstones name, for some thousand of them at a time."""
        for part in self.rows():
            pairs: set[tuple[int, ...]] = {row[2:4] for row in _ROW.iter_unpack(part)}
            yield {self._queue_names[number] for pair in pairs for number in pair}

    def pop_old(self, now_ms: int, count_max: int) -> list[bytes]:
        """Remove tombstones that were held for long enough, oldest first, and so many at most.

        Args:
            now_ms: Lease time.
            count_max: More are left for the next call.

        Returns:
            The ids of their tasks.
        """
        old: list[bytes] = []
        tokens: list[int] = []
        too_many = self._count - limits.TOMBSTONES_KEPT_MAX
        old_ms, old_if_many_ms = now_ms - limits.TOMBSTONE_MS, now_ms - limits.TOMBSTONE_MS_MIN
        for row in islice(self._unpacked(), count_max):
            since_ms = row[-1]
            if since_ms > old_ms and (len(old) >= too_many or since_ms > old_if_many_ms):
                break
            old.append(row[0])
            tokens.append(row[-2])
        if old:
            self._ends.remove(tokens)
            self._drop(len(old))
        return old

    def _unpacked(self) -> Iterator[_Fields]:
        """Yield the fields of all tombstones, oldest first."""
        gone = self._gone
        for chunk in self._chunks:
            yield from _ROW.iter_unpack(memoryview(chunk)[gone * TOMBSTONE_BYTES :])
            gone = 0

    def _drop(self, count: int) -> None:
        self._count -= count
        self._gone += count
        while self._gone >= PER_CHUNK:
            self._chunks.popleft()
            self._gone -= PER_CHUNK
            self._begin += PER_CHUNK


def _end_of(task: Task) -> int:
    """Return what a tombstone says of how a task ended."""
    if task.extras is None and task.released_by is _ACK:
        return _ACKED
    assert task.state is not None
    end = STATE_NUMBERS[task.state] | (task.released_by or 0) << _SETTLING_SHIFT
    extras = task.extras
    if extras is not None and extras.options.confirm_within_ms and extras.home_queue is None:
        end |= _IS_CONFIRMED
    return end


def _ended(end: int, token: int) -> Task:
    """Return a task that ended like that."""
    settling = end >> _SETTLING_SHIFT & _SETTLING_BITS
    return Task(
        0,
        "",
        b"",
        0,
        state=_STATES[end & _STATE_BITS],
        token=token,
        released_by=Settling(settling) if settling else None,
        extras=_CONFIRMED if end & _IS_CONFIRMED else None,
    )


_PART_BITS: Final = 8
_IN_PART: Final = 2**_PART_BITS - 1


class TokenEnds:
    """How leases ended, a number from 1 to 255, by token.

    Tokens are given out one after the other, so those of tasks that ended lately lie close
    together. A part has a byte for each of 256 tokens in a row, and is there as long as one of them
    counts.
    """

    def __init__(self) -> None:
        self._parts: dict[int, bytearray] = {}

    def __len__(self) -> int:
        return sum(len(part) - part.count(0) for part in self._parts.values())

    def add(self, ends: Sequence[tuple[int, int]]) -> None:
        """Note (token, how it ended)."""
        parts = self._parts
        for token, end in ends:
            part = parts.get(token >> _PART_BITS)
            if part is None:
                part = parts[token >> _PART_BITS] = bytearray(_IN_PART + 1)
            part[token & _IN_PART] = end

    def get(self, token: int) -> int:
        """Return how a lease ended, or 0 if that is not known."""
        part = self._parts.get(token >> _PART_BITS)
        return 0 if part is None else part[token & _IN_PART]

    def remove(self, tokens: Sequence[int]) -> None:
        """Forget tokens; those that are not known, too."""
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
