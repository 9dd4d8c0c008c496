"""Reports the events of a task's timeline to the history. The replicated state does not change."""

from collections.abc import Collection, Sequence

from raftq.core.state.effects import Started, Timed
from raftq.core.state.table import Table
from raftq.core.tasks.task import TaskRecord, due_since_ms
from raftq.protocol.steps import StepDuration, Wait
from raftq.protocol.timeline import RunEnded, StepRan


def note_run(
    table: Table, task: TaskRecord, began_at_ms: int, worker: str, end: str, wait: str = ""
) -> None:
    """Report a lease that ends. Call this while `not_before_at_ms` still shows when it was due."""
    due_at_ms, now_ms = due_since_ms(task), table.wall_now_ms
    ready_at_ms = max(due_at_ms, task.ready_at_ms)
    run = RunEnded(due_at_ms, ready_at_ms, began_at_ms, now_ms, worker, end, wait)
    table.history_events.append(Timed(task, run))


def note_lease(table: Table, task: TaskRecord, end: str, wait: str = "") -> None:
    """Like `note_run`, for the lease that the task still has."""
    assert task.lease is not None
    note_run(table, task, task.lease.granted_at_ms, task.lease.worker, end, wait)


def note_suspension(table: Table, task: TaskRecord, wait: Wait) -> None:
    if wait.is_backoff:
        kind = "backoff"
    elif wait.signals:
        kind = "signal"
    else:
        kind = "join" if wait.tasks else "sleep"
    note_lease(table, task, kind, wait.name)


def note_wait(table: Table, task: TaskRecord, position: int, since_ms: int) -> None:
    """Report a wait that ends now, and that need not have begun when the latest lease ended."""
    note_steps(table, task, [(position, table.wall_now_ms - since_ms, 0)], (position,))


def note_steps(
    table: Table, task: TaskRecord, times: Sequence[StepDuration], new_positions: Collection[int]
) -> None:
    """Report when steps ran. Only `new_positions` count, so a retried command reports nothing."""
    now_ms = table.wall_now_ms
    for position, run_ms, ended_ago_ms in times:
        if position in new_positions:
            ended_at_ms = now_ms - ended_ago_ms
            ran = StepRan(position, now_ms, ended_at_ms - run_ms, ended_at_ms)
            table.history_events.append(Timed(task, ran))


def note_children(table: Table, task: TaskRecord, after: int, step: str = "") -> None:
    """Report that a task has started all tasks above the sequence number `after`."""
    children = [table.tasks.get(sequence) for sequence in range(after + 1, table.last_sequence + 1)]
    if children:
        table.history_events.append(Started(task, step, children))
