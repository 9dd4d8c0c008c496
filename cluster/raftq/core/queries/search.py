"""Searches for the tasks that match a filter."""

from collections.abc import Callable, Iterator
from typing import Final, TypeAlias

from raftq.core.state.refined_states import is_retrying, is_waiting, needed_code
from raftq.core.state.table import Table
from raftq.core.tasks.task import BLOCKED, READY, SCHEDULED, TaskRecord
from raftq.protocol import limits
from raftq.protocol.fields import ShownState
from raftq.protocol.options import TaskFilter
from raftq.protocol.search.criteria import matches_fields
from raftq.protocol.steps import RELEASE_SIGNAL
from raftq.protocol.versions import ENTRY_VERSION, Since

TaskTest: TypeAlias = Callable[[TaskRecord], bool]
"""Evaluates the `text` and the `error_group` of a filter, which the state machine cannot do."""

_ROW_STATES: Final = frozenset({READY, SCHEDULED, BLOCKED})
_GAPS_PER_WORK: Final = 4
_BLOCK_WORK: Final = 250
"""The unused sequence numbers skipped per microsecond, and the maximum cost of one gap."""
_FIRST_BATCH_SIZE: Final = 32
_BATCH_SIZE_MAX: Final = 2_000
"""Tasks are fetched in batches that start small, because a page may need only a few."""
_TEXT_WORK: Final = 100
_PAYLOAD_BYTES_PER_WORK: Final = 100
_TEXT_WORK_PER_PAGE: Final = 500_000


class _TextBudget:
    """Ends a page early, because matching a text reads and parses payloads."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self.work_left = _TEXT_WORK_PER_PAGE

    def counting(self, has_text: TaskTest) -> TaskTest:
        """Wrap a text test so that each call is charged to this budget, by payload size."""

        def counted(task: TaskRecord) -> bool:
            work = _TEXT_WORK + task.payload_bytes // _PAYLOAD_BYTES_PER_WORK
            self._table.work += work
            self.work_left -= work
            return has_text(task)

        return counted


class Search:
    """A single-use iterator over matching tasks in ascending sequence order.

    The caller may change tasks while iterating, but must call `TaskStore.own` on a task first.

    It covers the sequence numbers above `after` and up to `until`. `skips` allows skipping rows
    that cannot match. It must be False in a log entry, because replicas of all versions must
    examine the same tasks.
    """

    def __init__(
        self,
        table: Table,
        wanted: TaskFilter,
        after: int,
        until: int,
        *,
        skips: bool = False,
        has_text: TaskTest | None = None,
    ) -> None:
        self._table = table
        self._text_budget = _TextBudget(table)
        version = ENTRY_VERSION if skips else table.entry_version
        self._is_match = matcher(wanted, has_text and self._text_budget.counting(has_text), version)
        self._until = until
        self._with_rows = not skips or _may_match_rows(wanted)
        # Entries before version 6 count the tasks of all queues towards the size of a page.
        may_use_index = version >= Since.QUEUE_INDEX
        self._queue = _indexed_queue(table, wanted, self._with_rows) if may_use_index else None
        self.next_after: int | None = after
        """The `after` for the next search once this one is exhausted, or None at the end."""

    def __iter__(self) -> Iterator[TaskRecord]:
        table = self._table
        left, size = limits.TASKS_LOOKED_AT_MAX, _FIRST_BATCH_SIZE
        while left and self.next_after is not None:
            count = min(size, left)
            found = self._sequences_after(self.next_after, count)
            for sequence in found:
                table.work += 1
                table.may_pause()
                task = table.tasks.get_if_kept(sequence)
                if task is not None and self._is_match(task):
                    yield task
                if self._text_budget.work_left <= 0:
                    self.next_after = sequence
                    return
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

    def __init__(
        self, table: Table, wanted: TaskFilter, before: int, has_text: TaskTest | None = None
    ) -> None:
        self._table = table
        self._text_budget = _TextBudget(table)
        self._is_match = matcher(wanted, has_text and self._text_budget.counting(has_text))
        self._wanted = wanted
        self._before = before
        self.next_after: int | None = None

    def __iter__(self) -> Iterator[TaskRecord]:
        table, with_rows = self._table, _may_match_rows(self._wanted)
        last = self._before
        if (queue := _indexed_queue(table, self._wanted, with_rows)) is not None:
            sequences = table.tasks.by_queue.before(queue, last)
        else:
            sequences = table.tasks.sequences_before(last, with_rows=with_rows)
        for count, sequence in enumerate(sequences):
            if count == limits.TASKS_LOOKED_AT_MAX or self._text_budget.work_left <= 0:
                self.next_after = last
                return
            table.work += min(1 + (last - sequence) // _GAPS_PER_WORK, _BLOCK_WORK)
            table.may_pause()
            last = sequence
            task = table.tasks.get_if_kept(sequence)
            if task is not None and self._is_match(task):
                yield task


def _indexed_queue(table: Table, wanted: TaskFilter, with_rows: bool) -> str | None:
    """Return the queue whose index a search should use, or None if a scan visits fewer tasks."""
    if wanted.queue is None or with_rows:
        return wanted.queue
    scanned = len(table.tasks.objects) + len(table.tasks.packed_outcomes)
    is_smaller = table.tasks.by_queue.count(wanted.queue) <= scanned
    return wanted.queue if is_smaller else None


def _may_match_rows(wanted: TaskFilter) -> bool:
    """A task that is waiting or retrying has been leased, so it is an object."""
    if wanted.signal is not None or wanted.is_waiting:
        return False
    return not wanted.states or not _ROW_STATES.isdisjoint(wanted.states)


def matcher(
    wanted: TaskFilter, has_text: TaskTest | None = None, version: int = ENTRY_VERSION
) -> TaskTest:
    """Return a test of whether a task matches a filter, by the rules of an entry version.

    Listings, bulk actions, searches and the dashboard all select the tasks in memory with this.
    """
    assert has_text is not None or not wanted.has_text_criteria, "a criterion would be ignored"
    states = frozenset(wanted.states)
    with_waiting, with_retrying = ShownState.WAITING in states, ShownState.RETRYING in states

    def is_match(task: TaskRecord) -> bool:
        has_state = (
            not states
            or task.state in states
            or (with_waiting and is_waiting(task))
            or (with_retrying and is_retrying(task))
        )
        at_ms = task.finished_at_ms or task.enqueued_at_ms
        return (
            has_state
            and (wanted.queue is None or task.queue == wanted.queue)
            and (wanted.name is None or task.label.name == wanted.name)
            and wanted.since_ms <= at_ms <= (wanted.until_ms or at_ms)
            and (wanted.is_waiting is None or is_waiting(task) == wanted.is_waiting)
            and (wanted.signal is None or _waits_for_signal(task, wanted.signal, version))
            and matches_fields(
                wanted,
                priority=task.priority,
                enqueued_at_ms=task.enqueued_at_ms,
                options=None if task.extras is None else task.extras.options,
                latest_error=task.history[-1].error if task.history else None,
            )
            and (has_text is None or has_text(task))
        )

    return is_match


def _waits_for_signal(task: TaskRecord, name: str, version: int) -> bool:
    if name == RELEASE_SIGNAL and version >= Since.RELEASE_SIGNAL and needed_code(task):
        return True
    wait = None if task.durable is None else task.durable.wait
    return wait is not None and name in wait.signals and is_waiting(task)
