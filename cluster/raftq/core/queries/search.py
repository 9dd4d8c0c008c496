"""Searches for the tasks that match a filter."""

from collections.abc import Iterator
from typing import Final

from raftq.core.state.table import Table
from raftq.core.tasks.task import READY, SCHEDULED, TaskRecord
from raftq.protocol import limits
from raftq.protocol.options import TaskFilter
from raftq.protocol.versions import ENTRY_VERSION_6

_ROW_STATES: Final = frozenset({READY, SCHEDULED})
_GAPS_PER_WORK: Final = 4
_BLOCK_WORK: Final = 250
"""The unused sequence numbers skipped per microsecond, and the maximum cost of one gap."""
_FIRST_BATCH_SIZE: Final = 32
_BATCH_SIZE_MAX: Final = 2_000
"""Tasks are fetched in batches that start small, because a page may need only a few."""


class Search:
    """A single-use iterator over matching tasks in ascending sequence order.

    The caller may change tasks while iterating, but must call `TaskStore.own` on a task first.

    It covers the sequence numbers above `after` and up to `until`. `skips` allows skipping rows
    that cannot match. It must be False in a log entry, because replicas of all versions must
    examine the same tasks.
    """

    def __init__(
        self, table: Table, wanted: TaskFilter, after: int, until: int, *, skips: bool = False
    ) -> None:
        self._table = table
        self._wanted = wanted
        self._states = frozenset(wanted.states)
        self._until = until
        self._with_rows = not skips or not self._states or bool(self._states & _ROW_STATES)
        # Entries before version 6 count the tasks of all queues towards the size of a page.
        may_use_index = skips or table.entry_version >= ENTRY_VERSION_6
        self._queue = _indexed_queue(table, wanted, self._with_rows) if may_use_index else None
        self.next_after: int | None = after
        """The `after` for the next search once this one is exhausted, or None at the end."""

    def __iter__(self) -> Iterator[TaskRecord]:
        table, states = self._table, self._states
        left, size = limits.TASKS_LOOKED_AT_MAX, _FIRST_BATCH_SIZE
        while left and self.next_after is not None:
            count = min(size, left)
            found = self._sequences_after(self.next_after, count)
            for sequence in found:
                table.work += 1
                table.may_pause()
                task = table.tasks.get_if_kept(sequence)
                if task is None or (states and task.state not in states):
                    continue
                if _matches(task, self._wanted):
                    yield task
            self.next_after = None if len(found) < count else found[-1]
            left -= count
            size = min(4 * size, _BATCH_SIZE_MAX)

    def _sequences_after(self, after: int, count: int) -> list[int]:
        tasks = self._table.tasks
        if self._queue is not None:
            return tasks.by_queue.after(self._queue, after, self._until, count)
        return tasks.sequences_after(after, self._until, count, with_rows=self._with_rows)


class NewestSearch:
    """Like `Search`, but descending from the exclusive bound `before`. Only queries may use it."""

    def __init__(self, table: Table, wanted: TaskFilter, before: int) -> None:
        self._table = table
        self._wanted = wanted
        self._before = before
        self.next_after: int | None = None

    def __iter__(self) -> Iterator[TaskRecord]:
        table, states = self._table, frozenset(self._wanted.states)
        with_rows = not states or bool(states & _ROW_STATES)
        last = self._before
        if (queue := _indexed_queue(table, self._wanted, with_rows)) is not None:
            sequences = table.tasks.by_queue.before(queue, last)
        else:
            sequences = table.tasks.sequences_before(last, with_rows=with_rows)
        for count, sequence in enumerate(sequences):
            if count == limits.TASKS_LOOKED_AT_MAX:
                self.next_after = last
                return
            table.work += min(1 + (last - sequence) // _GAPS_PER_WORK, _BLOCK_WORK)
            table.may_pause()
            last = sequence
            task = table.tasks.get_if_kept(sequence)
            if task and (not states or task.state in states) and _matches(task, self._wanted):
                yield task


def _indexed_queue(table: Table, wanted: TaskFilter, with_rows: bool) -> str | None:
    """Return the queue whose index a search should use, or None if a scan visits fewer tasks."""
    if wanted.queue is None or with_rows:
        return wanted.queue
    scanned = len(table.tasks.objects) + len(table.tasks.packed_outcomes)
    is_smaller = table.tasks.by_queue.count(wanted.queue) <= scanned
    return wanted.queue if is_smaller else None


def _matches(task: TaskRecord, wanted: TaskFilter) -> bool:
    return (
        (wanted.queue is None or task.queue == wanted.queue)
        and (wanted.name is None or task.label.name == wanted.name)
        and (wanted.priority is None or task.priority == wanted.priority)
        and (not wanted.enqueued_before_ms or task.enqueued_at_ms < wanted.enqueued_before_ms)
        and task.enqueued_at_ms >= wanted.enqueued_after_ms
        and _has_keys(task, wanted)
        and (
            wanted.error_contains is None
            or (task.history is not None and wanted.error_contains in task.history[-1].error)
        )
    )


def _has_keys(task: TaskRecord, wanted: TaskFilter) -> bool:
    asked = (wanted.unique_key, wanted.order_key, wanted.limit_key, wanted.fair_key)
    if not any(asked):
        return True
    if task.extras is None:
        return False
    has = task.extras.options
    keys = (has.unique_key, has.order_key, has.limit_key, has.fair_key)
    return all(key is None or key == own for key, own in zip(asked, keys, strict=True))
