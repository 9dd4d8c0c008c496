"""Statuses of tasks and queues, and pages of them."""

from msgspec import structs

from raftq.core.queries.search import NewestSearch, Search
from raftq.core.queries.task_limits import parked_in
from raftq.core.queries.why import cause_of
from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.state.refined_states import wait_of
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.spill import read_optional
from raftq.core.tasks.task import CANCELLED, DONE, TaskRecord, is_closed, ready_since_ms
from raftq.protocol import limits
from raftq.protocol.commands import OpenWait
from raftq.protocol.replies import HeldTask, QueueStatus, TaskPage, TaskStatus
from raftq.protocol.steps import ChildOutcome, PendingWait, StepList, Wait
from raftq.protocol.task_limits import without_unlimited_key

_REPLACEMENTS_FOLLOWED_MAX = 1_000


def task_status(table: Table, task: TaskRecord, *, with_cause: bool = False) -> TaskStatus:
    """Return the status of a task. The cause of a cancellation is optional because it is costly."""
    assert task.state is not None
    extras = task.extras
    history = list(task.history or ())
    was_cancelled = bool(history) and history[-1].end == "cancelled"
    is_in_attempt = task.state is DONE or task.lease is not None or was_cancelled
    settings = table.queues[task.queue].settings
    feeds = table.feeds.by_sequence
    return TaskStatus(
        id=task.id,
        queue=task.queue,
        state=task.state,
        priority=task.priority,
        failures=task.failures,
        crashes=task.crashes,
        attempts=task.failures + task.crashes + is_in_attempt,
        attempts_max=task.attempts_max or settings.attempts_max,
        token=task.token or None,
        result=read_optional(task.result),
        errors=[attempt.error for attempt in history if attempt.error],
        not_before_at_ms=task.not_before_at_ms,
        enqueued_at_ms=task.enqueued_at_ms,
        finished_at_ms=task.finished_at_ms or None,
        history=history,
        progress=task.progress,
        worker=None if task.lease is None else task.lease.worker,
        options=None if extras is None else without_unlimited_key(extras.options),
        sequence=task.sequence,
        cause=cause_of(table, task) if task.state is CANCELLED and with_cause else None,
        name=task.label.name,
        leased_at_ms=None if task.lease is None else task.lease.granted_at_ms,
        is_call=task.label.is_call,
        is_resumable=extras is not None and extras.is_resumable,
        replaced_by=None if extras is None else _replacement(table, task, follows=with_cause),
        feed_position=feeds[task.sequence].position if task.sequence in feeds else 0,
        wait=None if task.durable is None else wait_of(task),
    )


def _replacement(table: Table, task: TaskRecord, *, follows: bool) -> bytes | None:
    """Return the call that replaced a task, or with `follows` the newest one in that chain."""
    found: bytes | None = None
    current: TaskRecord | None = task
    for _ in range(_REPLACEMENTS_FOLLOWED_MAX if follows else 1):
        debounce = current and current.extras and current.extras.debounce
        if not debounce or debounce.replaced_by is None:
            break
        found = debounce.replaced_by
        current = table.tasks.get_by_id(found) if follows else None
    return found


def step_list(task: TaskRecord) -> StepList:
    durable = task.durable
    if durable is None:
        return StepList(task.id)
    wait, request = durable.wait, durable.cancellation
    return StepList(
        task.id,
        list(durable.steps),
        wait,
        task.not_before_at_ms if wait is not None and wait.has_timeout else None,
        list(durable.signals),
        [_listed(durable, each) for each in (durable.children or {}).values() if each is not None],
        durable.restarts,
        [failure for _, failure in sorted((durable.failures or {}).items())],
        durable.divergence,
        0 if durable.lifecycle is None else durable.lifecycle.rounds,
        is_closed(task),
        request is not None,
        None if request is None else request.by_ms or None,
        pending_waits(durable),
        durable.wait_position,
    )


def pending_waits(durable: Durable) -> list[PendingWait]:
    """Return a suspended task's open waits, or else its single wait. A backoff is not listed."""
    if durable.wait is None or durable.wait.is_backoff:
        return []
    waits: list[tuple[Wait | OpenWait, bytes]] = [(x, x.note) for _, x in durable.awaited()]
    waits = waits or [(durable.wait, durable.wait_note)]
    return [PendingWait(x.name, x.signals, x.tasks, x.has_timeout, note) for x, note in waits]


def _listed(durable: Durable, outcome: ChildOutcome) -> ChildOutcome:
    is_pinned = outcome.is_result_omitted and outcome.id in (durable.pinned or ())
    return structs.replace(outcome, is_result_pinned=True) if is_pinned else outcome


def queue_status(table: Table, queue: ReadyQueue) -> QueueStatus:
    oldest = table.task_in_line(queue.peek()) if queue.ready else None
    return QueueStatus(
        queue.name,
        queue.enqueued,
        {each.value: count for each, count in queue.counts.items()},
        queue.settings,
        queue.payload_bytes,
        None if oldest is None else ready_since_ms(oldest),
        table.expiring_queues.get(queue.name),
        table.retrying.by_queue.get(queue.name, 0),
        table.history_ms.get(queue.name),
        table.waiting.by_queue.get(queue.name, 0),
        *parked_in(table, queue.name),
    )


def task_page(table: Table, search: Search | NewestSearch, count_max: int) -> TaskPage:
    """Return a page of tasks, or, for a count of 0, only how many match."""
    tasks: list[TaskStatus] = []
    matched = result_bytes = 0
    for task in search:
        matched += 1
        if count_max:
            tasks.append(task_status(table, task))
            result_bytes += len(task.result or b"")  # Spilled results may exceed the memory.
            if matched >= count_max or result_bytes > limits.LEASE_REPLY_BYTES_MAX:
                return TaskPage(tasks, matched, task.sequence)
    return TaskPage(tasks, matched, search.next_after)


def held_tasks(table: Table) -> dict[str, list[HeldTask]]:
    held: dict[str, list[HeldTask]] = {}
    for task in list(table.by_token.values()):
        if (lease := task.lease) is not None:
            row = HeldTask(task.id, task.queue, task.label.name, lease.granted_at_ms)
            held.setdefault(lease.worker, []).append(row)
        table.work += 1
        table.may_pause()
    return held
