"""Statuses of tasks and queues, and pages of them."""

from raftq.core.queries.search import NewestSearch, Search
from raftq.core.queries.why import cause_of
from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.state.table import Table
from raftq.core.tasks.task import CANCELLED, DONE, Task
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import HeldTask, QueueStatus, TaskPage, TaskStatus


def task_status(table: Table, task: Task, *, with_cause: bool = False) -> TaskStatus:
    """Return the status of a task; what had it cancelled only if asked, for that is far to see."""
    assert task.state is not None
    extras = task.extras
    history = list(task.history or ())
    was_cancelled = bool(history) and history[-1].end == "cancelled"
    is_in_attempt = task.state is DONE or task.lease is not None or was_cancelled
    settings = table.queues[task.queue].settings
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
        result=task.result,
        errors=[attempt.error for attempt in history if attempt.error],
        not_before_at_ms=task.not_before_at_ms,
        enqueued_at_ms=task.enqueued_at_ms,
        finished_at_ms=task.finished_at_ms or None,
        history=history,
        progress=task.progress,
        worker=None if task.lease is None else task.lease.worker,
        options=None if extras is None else extras.options,
        sequence=task.sequence,
        cause=cause_of(table, task) if task.state is CANCELLED and with_cause else None,
        name=task.label.name,
        leased_at_ms=None if task.lease is None else task.lease.granted_at_ms,
        is_call=task.label.is_call,
    )


def queue_status(table: Table, queue: ReadyQueue) -> QueueStatus:
    """Return counts and settings of a queue."""
    oldest = table.tasks.get(queue.first()) if queue.ready else None
    return QueueStatus(
        queue.name,
        queue.enqueued,
        {each.value: count for each, count in queue.counts.items()},
        queue.settings,
        queue.payload_bytes,
        None if oldest is None else max(oldest.enqueued_at_ms, oldest.not_before_at_ms),
        table.expiring_queues.get(queue.name),
    )


def unused_queue(name: str) -> QueueStatus:
    """Return what is told of a queue that was never used."""
    return QueueStatus(name, 0, {each.value: 0 for each in TaskState})


def task_page(table: Table, search: Search | NewestSearch, count_max: int) -> TaskPage:
    """Return a page of tasks, or, for a count of 0, only how many match."""
    tasks: list[TaskStatus] = []
    matched = 0
    for task in search:
        matched += 1
        if count_max:
            tasks.append(task_status(table, task))
            if matched >= count_max:
                return TaskPage(tasks, matched, task.sequence)
    return TaskPage(tasks, matched, search.next_after)


def held_tasks(table: Table) -> dict[str, list[HeldTask]]:
    """Return the leased tasks of each worker that has some."""
    held: dict[str, list[HeldTask]] = {}
    for task in list(table.by_token.values()):
        if (lease := task.lease) is not None:
            row = HeldTask(task.id, task.queue, task.label.name, lease.granted_at_ms)
            held.setdefault(lease.worker, []).append(row)
        table.work += 1
        table.may_pause()
    return held
