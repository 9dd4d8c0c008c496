"""Retained outcomes stored as binary rows, because a busy node keeps hundreds of thousands.

The outcomes are a FIFO queue of blocks, in the order of their retention. A block packs the tasks
that were acked without options or failures, and joins their results. Its other tasks stay objects.
Reading a packed task returns a copy. A task becomes an object again before it changes, and all
tasks of a block do before the block is evicted, so no command needs to handle rows. See
docs/decisions/task-storage.md.
"""

from array import array
from collections.abc import Callable, Container, Iterator, Sequence
from struct import Struct
from typing import Final, TypeAlias

from raftq.core.tasks.task import DONE, Label, SettledBy, TaskRecord

OUTCOMES_PER_BLOCK: Final = 256
NEWEST_AS_OBJECTS: Final = 256
"""The newest outcomes are not packed, because clients usually read a result at once."""
PACKED_RESULT_BYTES_MAX: Final = 4_096
"""Next to a larger result, an object costs too little to justify copying the result."""
NEVER_MS: Final = 2**63
"""No task finishes after this time."""
_REPACKED_MIN: Final = 16
"""Fewer tasks take less memory as objects than as a block."""

_ROW: Final = Struct("<16sQQIBHqqqqBIh")
"""Id, sequence, token, payload CRC, priority, attempts_max, the times of start, enqueue, finish and
retention, the position in `_Block.kinds`, and the result's offset and length (-1 for None)."""
_Fields: TypeAlias = tuple[bytes, int, int, int, int, int, int, int, int, int, int, int, int]
_RETENTION: Final = Struct("<16xQ39xq7x")
"""Only the sequence number and the retention time of a row."""
_FINISH: Final = Struct("<16xQ31xq8xB6x")
"""Only the sequence number, the finish time and the kind of a row."""
_TIMES: Final = Struct("<qqq")
_TIMES_AT: Final = Struct("<16sQQIBH").size
_ACK: Final = SettledBy.ACK

_ROW_BITS: Final = 8
"""A location has the number of a row in its low bits, and the block's number in the others."""
_ROW_MASK: Final = 2**_ROW_BITS - 1
_PAGE_BITS: Final = 6
_PAGE_MASK: Final = 2**_PAGE_BITS - 1
_EMPTY_PAGE: Final = array("Q", [0] * 2**_PAGE_BITS)


class _Locations:
    """Locations by sequence number or by token, in pages for 64 consecutive keys.

    The keys of a block are not removed one by one. A page is freed with the last block that uses
    it, and until then the caller ignores the locations in blocks that are no longer packed.
    """

    def __init__(self) -> None:
        self._pages: dict[int, array[int]] = {}
        self._users: dict[int, int] = {}
        """The number of blocks that use each page."""

    def add(self, keys: list[int], first_location: int) -> list[int]:
        """Give consecutive locations to the keys of a block, and return the pages that it uses."""
        used: dict[int, array[int]] = {}
        page, begin, end = _EMPTY_PAGE, 0, 0
        for location, key in enumerate(keys, first_location):
            if not begin <= key < end:  # Most keys are in the same page as the previous one.
                number = key >> _PAGE_BITS
                page = used[number] = self._pages.get(number) or self._add_page(number)
                begin, end = number << _PAGE_BITS, number + 1 << _PAGE_BITS
            page[key - begin] = location
        for number in used:
            self._users[number] += 1
        return list(used)

    def _add_page(self, number: int) -> array[int]:
        page = self._pages[number] = _EMPTY_PAGE[:]
        self._users[number] = 0
        return page

    def release(self, used: Sequence[int]) -> None:
        for number in used:
            self._users[number] -= 1
            if not self._users[number]:
                del self._pages[number], self._users[number]

    def remove(self, key: int) -> None:
        if (page := self._pages.get(key >> _PAGE_BITS)) is not None:
            page[key & _PAGE_MASK] = 0

    def get(self, key: int) -> int:
        """Return a key's location, or 0, which is in no block."""
        page = self._pages.get(key >> _PAGE_BITS)
        return 0 if page is None else page[key & _PAGE_MASK]

    def between(self, begin: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield (key, location) from `begin` to before `end`, ascending, skipping absent pages."""
        for number in range(begin >> _PAGE_BITS, (end + _PAGE_MASK) >> _PAGE_BITS):
            for key, location in enumerate(self._pages.get(number, ()), number << _PAGE_BITS):
                if begin <= key < end:
                    yield key, location

    def in_key_order(self) -> Iterator[int]:
        for number in sorted(self._pages):
            yield from self._pages[number]


class _Block:
    """The rows and results of the tasks that were packed together."""

    __slots__ = ("kinds", "owned", "results", "rows", "sequence_pages", "token_pages")

    def __init__(self, tasks: Sequence[TaskRecord]) -> None:
        self.kinds: list[tuple[str, Label]] = []
        """The queue and label of each run of tasks that share them."""
        rows: list[bytes] = []
        pack, queue, label, kind, offset = _ROW.pack, "", None, -1, 0
        for task in tasks:
            if task.label is not label or task.queue is not queue:
                queue, label, kind = task.queue, task.label, kind + 1
                self.kinds.append((queue, label))
            length = -1 if task.result is None else len(task.result)
            rows.append(
                pack(
                    task.id,
                    task.sequence,
                    task.token,
                    task.payload_crc,
                    task.priority,
                    task.attempts_max,
                    task.not_before_at_ms,
                    task.enqueued_at_ms,
                    task.finished_at_ms,
                    task.retained_since_ms,
                    kind,
                    offset,
                    length,
                )
            )
            if length > 0:
                offset += length
        self.rows = bytearray().join(rows)
        self.results = b"".join([bytes(task.result) for task in tasks if task.result])
        self.owned: tuple[int, ...] = ()
        """The numbers of the rows that are no longer used, because their tasks are objects."""
        self.sequence_pages: list[int] = []
        self.token_pages: list[int] = []

    def read(self, row: int) -> TaskRecord:
        return self._task(_ROW.unpack_from(self.rows, row * _ROW.size))

    def read_all(self) -> list[TaskRecord]:
        return list(map(self._task, _ROW.iter_unpack(self.used_rows())))

    def used_rows(self) -> bytearray:
        rows = self.rows[:]
        for row in sorted(self.owned, reverse=True):
            del rows[row * _ROW.size : (row + 1) * _ROW.size]
        return rows

    def _task(self, row: _Fields) -> TaskRecord:
        (
            task_id,
            sequence,
            token,
            payload_crc,
            priority,
            attempts_max,
            not_before_at_ms,
            enqueued_at_ms,
            finished_at_ms,
            since_ms,
            kind,
            offset,
            length,
        ) = row
        queue, label = self.kinds[kind]
        task = TaskRecord(
            sequence,
            queue,
            task_id,
            0,
            payload_crc,
            priority,
            attempts_max,
            not_before_at_ms,
            enqueued_at_ms,
            DONE,
            label,
            token,
        )
        if length >= 0:  # Assignments are faster than keyword arguments.
            task.result = self.results[offset : offset + length]
        task.released_by = _ACK
        task.finished_at_ms = finished_at_ms
        task.is_kept = True
        task.retained_since_ms = since_ms
        return task


def _packable(tasks: Sequence[TaskRecord]) -> list[TaskRecord]:
    """Return the retained tasks that a row can represent without losing information."""
    return [
        task
        for task in tasks
        if task.released_by is _ACK
        and task.extras is None
        and task.history is None
        and task.progress is None
        and task.moved_from is None
        and task.retained_since_ms is not None
        and not (task.children or task.failures or task.crashes)
        and (
            task.result is None
            or (type(task.result) is bytes and len(task.result) <= PACKED_RESULT_BYTES_MAX)
        )
    ]


class PackedOutcomes:
    """A FIFO queue of blocks of outcomes, with lookup of the packed ones by sequence and token.

    A task is removed from `objects` and `by_token` while it is packed.
    """

    def __init__(self, objects: dict[int, TaskRecord], by_token: dict[int, TaskRecord]) -> None:
        self._objects = objects
        self._by_token = by_token
        self._slots: dict[int, Sequence[TaskRecord | None]] = {}
        """The tasks of each block in order, by block number. None stands for a packed task."""
        self._blocks: dict[int, _Block] = {}
        """The blocks that have rows."""
        self._next = 1
        self._sequences = _Locations()
        self._tokens = _Locations()
        self.retained = 0
        """The number of tasks in all blocks, including those that are objects."""
        self._packed = 0

    def __len__(self) -> int:
        """Return the number of packed tasks."""
        return self._packed

    def __contains__(self, sequence: int) -> bool:
        return self._sequences.get(sequence) >> _ROW_BITS in self._blocks

    def push(self, tasks: Sequence[TaskRecord]) -> None:
        """Append a block of up to 256 outcomes. Nothing may change these objects afterwards."""
        number, self._next = self._next, self._next + 1
        self._store(number, tasks, _packable(tasks))

    def _store(self, number: int, tasks: Sequence[TaskRecord], packed: list[TaskRecord]) -> None:
        self.retained += len(tasks)
        objects, by_token = self._objects, self._by_token
        if packed:
            block = self._blocks[number] = _Block(packed)
            sequences, tokens = [x.sequence for x in packed], [x.token for x in packed]
            block.sequence_pages = self._sequences.add(sequences, number << _ROW_BITS)
            block.token_pages = self._tokens.add(tokens, number << _ROW_BITS)
            for task in packed:
                del objects[task.sequence]
                by_token.pop(task.token, None)
            self._packed += len(packed)
        if len(packed) == len(tasks):
            self._slots[number] = [None] * len(tasks)
        else:
            self._slots[number] = [objects.get(task.sequence) for task in tasks]

    def pop(self) -> list[TaskRecord]:
        """Remove the oldest block, and return its tasks as stored objects."""
        number = next(iter(self._slots))
        tasks = self._unpack(number)
        del self._slots[number]
        self.retained -= len(tasks)
        return tasks

    def finished_after(self, after_ms: Callable[[str], int]) -> Iterator[tuple[int, int, int]]:
        """Yield (block, sequence, finish time) of the tasks that finished after their queue's time.

        The oldest come first, and no task is unpacked.
        """
        for number, slots in self._slots.items():
            block = self._blocks.get(number)
            since = [] if block is None else [after_ms(queue) for queue, _ in block.kinds]
            if block is None or min(since) == NEVER_MS:
                for task in filter(None, slots):
                    if task.finished_at_ms > after_ms(task.queue):
                        yield number, task.sequence, task.finished_at_ms
                continue
            rows = _FINISH.iter_unpack(block.used_rows())
            for slot in slots:
                if slot is None:
                    sequence, at_ms, kind = next(rows)
                    if at_ms > since[kind]:
                        yield number, sequence, at_ms
                elif slot.finished_at_ms > after_ms(slot.queue):
                    yield number, slot.sequence, slot.finished_at_ms

    def take(self, number: int, sequences: Container[int]) -> list[TaskRecord]:
        """Remove some tasks of a block, and return them as stored objects. The rest stay packed."""
        slots = self._slots[number]
        tasks = self._unpack(number)
        self.retained -= len(tasks)
        # A task that was an object stays one, because something may refer to it.
        unpacked = [task for task, slot in zip(tasks, slots, strict=True) if slot is None]
        packed = [task for task in unpacked if task.sequence not in sequences]
        if rest := [task for task in tasks if task.sequence not in sequences]:
            self._store(number, rest, packed if len(packed) >= _REPACKED_MIN else [])
        else:
            del self._slots[number]
        taken = [task for task in tasks if task.sequence in sequences]
        if number in self._blocks:  # Their old locations would refer to other rows.
            for task in taken:
                self._sequences.remove(task.sequence)
                self._tokens.remove(task.token)
        return taken

    def own(self, task: TaskRecord) -> None:
        """Replace a packed task's row with the copy that was just read from it.

        The other rows stay, because one task can depend on parents in a thousand blocks.
        """
        location = self._sequences.get(task.sequence)
        number, row = location >> _ROW_BITS, location & _ROW_MASK
        block, slots = self._blocks[number], list(self._slots[number])
        positions = [at for at, slot in enumerate(slots) if slot is None]
        slots[positions[row - sum([owned < row for owned in block.owned])]] = task
        self._slots[number] = slots
        block.owned += (row,)
        self._sequences.remove(task.sequence)
        self._tokens.remove(task.token)
        self._packed -= 1
        self._objects[task.sequence] = self._by_token[task.token] = task

    def _unpack(self, block_number: int) -> list[TaskRecord]:
        """Convert a block's packed tasks to objects, and return all of its tasks in order."""
        unpacked: list[TaskRecord] = []
        if block := self._blocks.pop(block_number, None):
            unpacked = block.read_all()
            objects, by_token = self._objects, self._by_token
            for task in unpacked:
                objects[task.sequence] = by_token[task.token] = task
            self._sequences.release(block.sequence_pages)
            self._tokens.release(block.token_pages)
            self._packed -= len(unpacked)
        # A slot that is None stands for the next packed task.
        rows = iter(unpacked)
        tasks = [next(rows) if task is None else task for task in self._slots[block_number]]
        self._slots[block_number] = tasks
        return tasks

    def remove(self, task: TaskRecord) -> bool:
        """Remove a task that is an object, and return whether it was in a block."""
        for number, slots in self._slots.items():
            if task in slots:
                # Unpacking frees the block, which may still hold the task's result.
                self._slots[number] = [each for each in self._unpack(number) if each is not task]
                self.retained -= 1
                return True
        return False

    def write_times(self, task: TaskRecord) -> None:
        location = self._sequences.get(task.sequence)
        _TIMES.pack_into(
            self._blocks[location >> _ROW_BITS].rows,
            (location & _ROW_MASK) * _ROW.size + _TIMES_AT,
            task.not_before_at_ms,
            task.enqueued_at_ms,
            task.finished_at_ms,
        )

    def get(self, sequence: int) -> TaskRecord | None:
        """Return a copy of a packed task, or None."""
        return self._read(self._sequences.get(sequence))

    def task_of(self, token: int) -> TaskRecord | None:
        """Return a copy of the packed task that was acked with a token, or None."""
        return self._read(self._tokens.get(token))

    def _read(self, location: int) -> TaskRecord | None:
        block = self._blocks.get(location >> _ROW_BITS)
        return None if block is None else block.read(location & _ROW_MASK)

    def is_id_of(self, sequence: int, task_id: bytes) -> bool:
        location = self._sequences.get(sequence)
        block = self._blocks.get(location >> _ROW_BITS)
        at = (location & _ROW_MASK) * _ROW.size
        return block is not None and block.rows.startswith(task_id, at)

    def sequences_between(self, begin: int, end: int) -> list[int]:
        """Return the sequence numbers of packed tasks from `begin` to before `end`, ascending."""
        located = self._sequences.between(begin, end)
        return [sequence for sequence, location in located if location >> _ROW_BITS in self._blocks]

    def __iter__(self) -> Iterator[TaskRecord]:
        """Yield copies of the packed tasks, by ascending sequence number."""
        return filter(None, map(self._read, self._sequences.in_key_order()))

    def retentions(self) -> Iterator[tuple[int, int | None]]:
        """Yield (sequence, `retained_since_ms`) for all tasks of all blocks, oldest first."""
        for number, slots in self._slots.items():
            block = self._blocks.get(number)
            # A slot that is None stands for the next packed row. An unpacked block has no rows.
            rows = _RETENTION.iter_unpack(b"" if block is None else block.used_rows())
            yield from [
                next(rows) if task is None else (task.sequence, task.retained_since_ms)
                for task in slots
            ]
