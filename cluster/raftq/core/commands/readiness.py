"""Decides whether a waiting task is blocked, scheduled or ready.

A task is ready when it is confirmed, its parents have finished, its start time has been reached and
it holds its order key, checked in this order. Its limit key is checked only when it is about to be
leased. A suspended task stays scheduled until its wait ends, and is checked then.
"""

from raftq.core.commands import open_waits
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable, Overtaking
from raftq.core.tasks.task import SCHEDULED, Blocked, TaskRecord, is_suspended
from raftq.protocol.options import TaskOptions
from raftq.protocol.steps import StepKind, Wait
from raftq.protocol.versions import Since


def place(table: Table, task: TaskRecord, *, at_front: bool = False) -> None:
    """Place a task that is stored as an object and has no place.

    With `at_front`, a ready task counts as returned and goes before the others in its line.
    """
    if task.durable is not None and task.not_before_at_ms <= table.wall_now_ms:
        time_out(table, task, task.durable)
    if (blocked_by := _blocked_by(task)) is not None:
        table.put_blocked(task, blocked_by)
        # A task that waits again may be ahead of its retried parent, which would deadlock both.
        leave_order_key(table, task)
    elif task.not_before_at_ms > table.wall_now_ms:
        table.put_scheduled(task)
    elif _has_order_key(table, task):
        is_after_start = task.state is not None and task.state is not SCHEDULED
        if is_after_start and not at_front and table.entry_version >= Since.READY_TIMES:
            task.ready_at_ms = table.wall_now_ms
            table.mix(task.ready_at_ms)
        table.put_ready(task, at_front=at_front)
    else:
        table.put_blocked(task, Blocked.ORDER_KEY)
    table.set_wait_timer(task)


def time_out(table: Table, task: TaskRecord, durable: Durable) -> None:
    """End a suspended task's wait because its deadline, `task.not_before_at_ms`, has passed.

    A timeout or sleep is recorded as a step, but a step's backoff is not. A wait without a timeout
    gets here after `DELAY_MS_MAX`, and records nothing either, so the replay waits again.
    """
    if durable.wait is None:
        return
    table.durable.size_bytes -= durable.size_bytes  # The new size is added at the end.
    if durable.open_waits and (first_to_expire := durable.next_timer()):
        open_waits.narrow(table, task, durable, first_to_expire)  # It becomes `durable.wait`.
    wait = durable.wait
    if wait.has_timeout and not wait.is_backoff:
        is_sleep = not (wait.signals or wait.tasks)
        kind = StepKind.SLEEP if is_sleep else StepKind.TIMEOUT
        # If a wait for signal A times out while B is unread, newer code that waits for A or B must
        # receive B instead. `Overtaking` counts such signals for `widen_wait`.
        overtaking = Overtaking(_signals_in_time(durable, wait)) if durable.signals else None
        table.add_step(task, durable.step_of_wait(kind, table.wall_now_ms), overtaking)
    durable.clear_wait()
    table.durable.size_bytes += durable.size_bytes


def _signals_in_time(durable: Durable, wait: Wait) -> int:
    """Count the unread signals that would have beaten a wait's timeout, had it listed them.

    No signal can end a sleep or a join. All signals count if the wait was the only one, or if its
    timeout closes the task. Among several open waits, a signal counts if it was logged before the
    wait began, or arrived before the deadline, as in `open_waits.winner`.
    """
    if not (wait.signals or wait.is_first):
        return 0
    timer = next((each for each in durable.open_waits if each.name == wait.name), None)
    if timer is None or (durable.lifecycle and durable.lifecycle.closing_wait == wait.name):
        return len(durable.signals)
    return sum([x.index <= timer.index or not timer.has_expired(x.at_ms) for x in durable.signals])


def is_independent(options: TaskOptions, now_ms: int) -> bool:
    """Return whether a new task is certain to be ready or scheduled, regardless of other tasks."""
    may_block = options.confirm_within_ms or options.depends_on or options.order_key
    return not (may_block or options.debounce_key or 0 < options.expires_at_ms <= now_ms)


def _blocked_by(task: TaskRecord) -> Blocked | None:
    """Return what blocks a task regardless of its start time."""
    extras = task.extras
    if extras is not None and extras.confirm_by_ms:
        return Blocked.UNCONFIRMED
    if extras is not None and extras.waits_for and extras.home.queue is None:
        return None if is_suspended(task) else Blocked.PARENTS
    return None


def _has_order_key(table: Table, task: TaskRecord) -> bool:
    """Queue a task for its order key, if it has one, and return whether it may proceed."""
    extras = task.extras
    if extras is None or extras.options.order_key is None or extras.home.queue is not None:
        return True
    return table.order_keys.enter(extras.options.order_key, task.sequence)


def leave_order_key(table: Table, task: TaskRecord) -> None:
    """Remove a task from the queue of its order key, and unblock the task that acquires the key."""
    key = None if task.extras is None else task.extras.options.order_key
    if key is None or not (sequence := table.order_keys.leave(key, task.sequence)):
        return
    new_holder = table.tasks.objects[sequence]
    if new_holder.extras is not None and new_holder.extras.blocked_by is Blocked.ORDER_KEY:
        new_holder.extras.blocked_by = None
        place(table, new_holder)
