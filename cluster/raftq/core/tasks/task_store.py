"""All stored tasks, indexed by sequence number and by id.

A simple waiting task is a packed row. A task that needs more than a row can hold (options, a lease,
failures, a result) is an object. A row becomes an object when it is leased. After it has finished,
a simple task is packed again, among the outcomes. The representation is invisible in replies, dumps
and the state hash.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice
from operator import attrgetter, lt
from typing import Final

from raftq.core.tasks import id_table, packed_rows
from raftq.core.tasks.names import Names
from raftq.core.tasks.packed_outcomes import PackedOutcomes
from raftq.core.tasks.queue_index import QueueIndex
from raftq.core.tasks.runs import runs_of
from raftq.core.tasks.shared_options import SharedOptions
from raftq.core.tasks.spill import Spill, keep_in_memory
from raftq.core.tasks.task import TaskRecord, is_untouched
from raftq.core.tasks.tombstones import Tombstones
from raftq.protocol.options import NewTask

_sequence: Final = attrgetter("sequence")
_BLOCK_SIZE: Final = packed_rows.ROWS_PER_CHUNK
"""Equal to the chunk size, so that a run of rows that become objects is within one block."""
_BLOCK_SHIFT: Final = _BLOCK_SIZE.bit_length() - 1


def _other_queues(task: TaskRecord) -> list[str]:
    """Return the queues that a task came from or may move to."""
    names = [task.moved_from]
    if task.extras is not None:
        names += (task.extras.home.queue, task.extras.options.check_queue)
    return [name for name in names if name is not None]


class TaskStore:
    """The tasks of a state. `queue_names` lists the queues by number; the caller updates it."""

    def __init__(self, queue_names: Sequence[str], spill: Spill = keep_in_memory) -> None:
        self.names = Names()
        self.rows = packed_rows.Rows(queue_names, self.names.labels)
        self.objects: dict[int, TaskRecord] = {}
        self.by_token: dict[int, TaskRecord] = {}
        """Objects by their newest fencing token. Commands update it."""
        self.packed_outcomes = PackedOutcomes(self.objects, self.by_token)
        self._blocks: dict[int, int] = {}
        """The number of objects and packed outcomes in each block of sequence numbers, so that
        scans can skip gaps."""
        self.ids = id_table.IdTable(self._is_id_of, id_table.RECORDS_PER_BUCKET)
        self.by_queue = QueueIndex()
        self._queue_names = queue_names
        self._other_references: dict[str, int] = {}
        """How often tasks refer to a queue other than by being in it; see `_other_queues`."""
        self.eviction_candidates: set[str] = set()
        """The queues that may have lost their last reference. The owner clears the set."""
        self.tombstones = Tombstones(queue_names, self.eviction_candidates.add, spill)
        self._options = SharedOptions()
        self._last_restored = 0
        self._staged_ids: id_table.StagedIds | None = None

    def __len__(self) -> int:
        return len(self.ids) - len(self.tombstones)

    def find(self, task_id: bytes) -> int:
        """Return the sequence number of a task, or 0 if it is unknown or evicted."""
        number = self.ids.find(task_id)
        return 0 if number > id_table.SEQUENCE_MAX else number

    def has_any(self, task_ids: Iterable[bytes]) -> bool:
        return any(self.ids.find(each) for each in task_ids)

    def find_tombstoned(self, task_id: bytes) -> TaskRecord | None:
        """Return the task that a tombstone describes, or None if the id has no tombstone."""
        number = self.ids.find(task_id)
        return self.tombstones.task(number) if number > id_table.SEQUENCE_MAX else None

    def _is_id_of(self, sequence: int, task_id: bytes) -> bool:
        if sequence > id_table.SEQUENCE_MAX:
            return self.tombstones.is_id_of(sequence, task_id)
        task = self.objects.get(sequence)
        if task is not None:
            return task.id == task_id
        is_in_row = self.rows.is_id_of(sequence, task_id)
        return is_in_row or self.packed_outcomes.is_id_of(sequence, task_id)

    def add(
        self,
        first_sequence: int,
        tasks: Sequence[NewTask],
        crcs: Sequence[int],
        labels: Sequence[int | None],
        queue_number: int,
        at_ms: int,
    ) -> None:
        """Store tasks as rows after `ids.add`. Sequence numbers must ascend from call to call.

        A task whose label number is None gets no row, and must be passed to `add_object`.
        """
        self.rows.add(first_sequence, tasks, crcs, labels, queue_number, at_ms)
        self.by_queue.add(self._queue_names[queue_number], first_sequence, len(tasks))
        if self.rows.sparse_chunks:
            self._unpack_sparse()

    def restore(self, task: TaskRecord, queue_number: int) -> None:
        # A task that has only received signals looks untouched until those are loaded. It follows
        # the packed rows in a snapshot, and rows can only be appended.
        if is_untouched(task) and task.sequence > self._last_restored:
            self._last_restored = task.sequence
            self.rows.restore(task, queue_number, self.names.number_of(task.label))
            self.by_queue.add(task.queue, task.sequence)
        elif task.sequence in self.objects or task.sequence in self.rows:
            raise ValueError(f"the snapshot contains task {task.sequence} twice")
        else:
            self._store_object(task)
            self.add_references(task)
        if not self.ids.add(task.sequence, [task.id]):
            raise ValueError(f"the snapshot contains task {task.id.hex()} twice")
        if self.rows.sparse_chunks:
            self._unpack_sparse()

    def restore_rows(self, sequences: list[int], rows: bytes) -> packed_rows.Columns | None:
        """Restore many packed rows of a dump at once, as `restore` would, and return their columns.

        Their ids are only staged, so call `index_restored_rows` before any other method. If a row
        is invalid or out of order, or the index is not empty, this only returns None.
        """
        is_ascending = all(map(lt, [self._last_restored, *sequences], sequences, strict=False))
        if len(self.ids) or not is_ascending:
            return None
        columns = packed_rows.columns_of(rows, self._queue_names, self.names.labels)
        if columns is None:
            return None
        self._last_restored = sequences[-1]
        self._staged_ids = self._staged_ids or id_table.StagedIds()
        self._staged_ids.add(sequences, columns.ids)
        end = 0
        for first, count in runs_of(sequences):
            begin, end = end, end + count * packed_rows.ROW_BYTES
            self.rows.restore_run(first, rows[begin:end])
        for queue_number, positions in columns.queues:
            for first, count in runs_of(sequences[positions]):
                self.by_queue.add(self._queue_names[queue_number], first, count)
        self._unpack_sparse()  # Tasks in nearly empty chunks of rows become objects.
        return columns

    def index_restored_rows(self) -> Iterator[int]:
        """Add the ids from `restore_rows` to the id table; see `IdTable.fill`."""
        if self._staged_ids is not None:
            staged, self._staged_ids = self._staged_ids, None
            yield from self.ids.fill(staged, lambda sequence: self.get(sequence).id)

    def add_finished(self, task: TaskRecord) -> None:
        """Store an evicted task again. Its id and its sequence number must not be in use."""
        is_new = self.ids.add(task.sequence, [task.id])
        assert is_new, "a recalled task is known"
        self._store_object(task)
        self.add_references(task)

    def get(self, sequence: int) -> TaskRecord:
        """Return a task. It may be a copy of a row, so call `own` before changing it."""
        task = (
            self.objects.get(sequence)
            or self.rows.read(sequence)
            or self.packed_outcomes.get(sequence)
        )
        if task is None:
            raise KeyError(sequence)
        return task

    def get_by_id(self, task_id: bytes) -> TaskRecord | None:
        """Return a task for reading, or the stub from its tombstone if it was evicted."""
        number = self.ids.find(task_id)
        if not number:
            return None
        return self.tombstones.task(number) if number > id_table.SEQUENCE_MAX else self.get(number)

    def get_stored(self, task_id: bytes) -> TaskRecord | None:
        """Return a task for reading, or None if it is unknown or evicted."""
        number = self.ids.find(task_id)
        return self.get(number) if 0 < number <= id_table.SEQUENCE_MAX else None

    def get_if_kept(self, sequence: int) -> TaskRecord | None:
        task = self.objects.get(sequence)
        return task or self.rows.read(sequence) or self.packed_outcomes.get(sequence)

    def settled_by(self, token: int) -> TaskRecord | None:
        """Return the packed outcome or the tombstone's stub for a token that `by_token` lacks."""
        return self.packed_outcomes.task_of(token) or self.tombstones.task_of(token)

    def sequences_after(
        self, after: int, until: int, count_max: int, *, with_rows: bool = True
    ) -> list[int]:
        """Return the first sequence numbers above `after` and up to `until`, ascending."""
        objects = self._objects_after(after, until)
        rows = self.rows.sequences_after(after, until) if with_rows else iter(())
        return list(islice(merge(objects, rows), count_max))

    def sequences_before(self, before: int, *, with_rows: bool) -> Iterator[int]:
        """Yield the sequence numbers below `before`, descending. Tasks may change meanwhile."""
        blocks, outcomes = set(self._blocks), self.packed_outcomes
        if with_rows:
            blocks.update([each >> _BLOCK_SHIFT for each in self.rows.chunk_starts()])
        for number in sorted(blocks, reverse=True):
            begin = number << _BLOCK_SHIFT
            for each in reversed(range(begin, min(begin + _BLOCK_SIZE, before))):
                if each in self.objects or (with_rows and each in self.rows) or each in outcomes:
                    yield each

    def _objects_after(self, after: int, until: int) -> Iterator[int]:
        """Yield the sequence numbers of objects and packed outcomes."""
        first, objects = after + 1 >> _BLOCK_SHIFT, self.objects
        for number in sorted([each for each in self._blocks if each >= first]):
            begin = number << _BLOCK_SHIFT
            if begin > until:
                return
            begin, end = max(begin, after + 1), min(begin + _BLOCK_SIZE, until + 1)
            found = [each for each in range(begin, end) if each in objects]
            yield from sorted(found + self.packed_outcomes.sequences_between(begin, end))

    def add_object(self, task: TaskRecord) -> None:
        self._store_object(task)
        if task.extras is not None and task.extras.options.check_queue is not None:
            self._add_other_references(task)

    def _store_object(self, task: TaskRecord) -> None:
        self.objects[task.sequence] = task
        if (extras := task.extras) is not None:
            extras.options = self._options.share(extras.options, len(self.objects))
        number = task.sequence >> _BLOCK_SHIFT
        self._blocks[number] = self._blocks.get(number, 0) + 1

    def _count(self, sequence: int, change: int) -> None:
        number = sequence >> _BLOCK_SHIFT
        left = self._blocks.get(number, 0) + change
        if left:
            self._blocks[number] = left
        else:
            del self._blocks[number]

    def own(self, task: TaskRecord) -> None:
        """Replace a task's row with the object that was just read from it, so it can be changed."""
        sequence = task.sequence
        if sequence in self.objects:
            return
        if task.is_kept:
            self.packed_outcomes.own(task)
            return
        self._store_object(task)
        self.rows.remove_run(sequence, length=1, rows=1)
        if self.rows.sparse_chunks:
            self._unpack_sparse()

    def write_times(self, task: TaskRecord) -> None:
        """Store the changed times of a copy in the row that it was read from."""
        (self.packed_outcomes if task.is_kept else self.rows).write_times(task)

    def own_run(self, tasks: Sequence[TaskRecord]) -> None:
        """Do what `own` does for the result of `Rows.read_run`."""
        objects, before = self.objects, len(self.objects)
        for task in tasks:
            objects[task.sequence] = task
        if rows := len(objects) - before:
            self._count(tasks[0].sequence, rows)
            self.rows.remove_run(tasks[0].sequence, len(tasks), rows)
        if self.rows.sparse_chunks:
            self._unpack_sparse()

    def write_state(self, task: TaskRecord) -> None:
        """Store the changed state of a waiting task, which may be a copy of a row."""
        if task.sequence not in self.objects:
            self.rows.write_state(task)

    def _unpack_sparse(self) -> None:
        for task in self.rows.drain_sparse():
            self._store_object(task)

    def add_references(self, task: TaskRecord) -> None:
        self.by_queue.add(task.queue, task.sequence)
        self._add_other_references(task)

    def _add_other_references(self, task: TaskRecord) -> None:
        for name in _other_queues(task):
            self._other_references[name] = self._other_references.get(name, 0) + 1

    def remove_references(self, task: TaskRecord) -> None:
        """Undo `add_references`, which is necessary before any of the task's queues changes."""
        self._remove_run(task.queue, task.sequence, 1)
        self._remove_other_references(task)

    def refers_to(self, queue: str, queue_number: int) -> bool:
        is_in_tasks = queue in self.by_queue or queue in self._other_references
        return is_in_tasks or self.tombstones.refers_to(queue_number)

    def _remove_run(self, queue: str, first_sequence: int, count: int) -> None:
        self.by_queue.remove(queue, first_sequence, count)
        self.eviction_candidates.add(queue)

    def _remove_other_references(self, task: TaskRecord) -> None:
        for name in _other_queues(task):
            self._other_references[name] -= 1
            if not self._other_references[name]:
                del self._other_references[name]
                self.eviction_candidates.add(name)

    def _remove_objects(self, tasks: Sequence[TaskRecord]) -> None:
        """Remove tasks; consecutive ones of one queue and block are accounted for together."""
        objects = self.objects
        queue, first, end = "", 0, 0
        for task in tasks:
            sequence = task.sequence
            del objects[sequence]
            if task.moved_from or (task.extras and task.extras.options.check_queue):
                self._remove_other_references(task)
            if sequence != end or task.queue != queue or not sequence % _BLOCK_SIZE:
                if first:
                    self._count(first, first - end)
                    self._remove_run(queue, first, end - first)
                queue, first = task.queue, sequence
            end = sequence + 1
        if first:
            self._count(first, first - end)
            self._remove_run(queue, first, end - first)
        self._options.trim(len(objects))

    def evict(self, tasks: Sequence[TaskRecord]) -> None:
        """Remove tasks that are stored as objects, without leaving tombstones."""
        self._remove_objects(tasks)
        self.ids.remove([(task.id, task.sequence) for task in tasks])

    def evict_to_tombstones(
        self, tasks: Sequence[TaskRecord], number_of: Callable[[str], int], lease_now_ms: int
    ) -> None:
        self._remove_objects(tasks)
        numbers = [(task.id, task.sequence) for task in tasks]
        self.ids.renumber(numbers, self.tombstones.next_number)
        self.tombstones.add(tasks, number_of, lease_now_ms)

    def drop_tombstones(self, lease_now_ms: int, count_max: int) -> list[bytes]:
        old = self.tombstones.pop_old(lease_now_ms, count_max)
        if old:
            self.ids.expire(self.tombstones.first_number, len(old))
        return old

    def rename_tombstone(self, task_id: bytes, unused_id: bytes) -> None:
        number = self.ids.find(task_id)
        self.ids.remove([(task_id, number)])
        self.ids.add(number, [unused_id])
        self.tombstones.rename(number, unused_id)

    def restore_tombstones(self, rows: bytes) -> None:
        first = self.tombstones.next_number
        if not self.ids.add(first, self.tombstones.restore(rows)):
            raise ValueError("a task and a tombstone, or two tombstones, have one id")

    def all_objects(self) -> list[TaskRecord]:
        return sorted(self.objects.values(), key=_sequence)

    def __iter__(self) -> Iterator[TaskRecord]:
        return merge(self.rows, self.all_objects(), self.packed_outcomes, key=_sequence)

    def rows_and_objects(self) -> Iterator[TaskRecord]:
        """Yield all tasks but the packed outcomes, by ascending sequence number."""
        return merge(self.rows, self.all_objects(), key=_sequence)

    def objects_and_outcomes(self) -> Iterator[TaskRecord]:
        """Yield all tasks but the waiting rows, by ascending sequence number."""
        return merge(self.all_objects(), self.packed_outcomes, key=_sequence)
