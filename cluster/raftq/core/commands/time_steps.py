"""Steps wall time forward or back. See docs/decisions/cluster-time.md."""

from collections.abc import Callable
from typing import NamedTuple

from msgspec import structs

from raftq.core.state.table import Table
from raftq.core.tasks.task import (
    SCHEDULED,
    SettledBy,
    TaskExtras,
    TaskRecord,
    cancellation_of,
    is_untouched,
)
from raftq.protocol import limits
from raftq.protocol.commands import WAITING, SetTimeBack, StepTime
from raftq.protocol.replies import Done
from raftq.protocol.versions import Since


def note_start(table: Table, sequence: int, *, is_timestamp: bool) -> None:
    """Record whether the start of a task was specified as a timestamp or as a delay."""

    def is_waiting(earlier: int) -> bool:
        table.work += 1
        task = table.tasks.get_if_kept(earlier)
        return task is not None and task.state in WAITING

    if not is_timestamp:
        table.fixed_starts.discard(sequence)
    elif table.entry_version >= Since.CLOCK_STEPS:
        table.fixed_starts.add(sequence, is_waiting)


def step_time(table: Table, command: StepTime) -> Done:
    """Step wall time forward, and record the step that is still expected.

    This happens when clocks that were behind have been corrected. No time passes in a step, so
    every duration (a delay, a backoff, a TTL) keeps what is left of it. A timestamp that a caller
    specified stays, and so do the ticks of schedules.
    """
    by_ms = max(command.to_ms - table.wall_now_ms, 0)
    if not by_ms and command.expected_ms == table.expected_step_ms:
        return Done(False, table.index)
    if by_ms:
        _shift_all(table, by_ms)
    table.expected_step_ms = command.expected_ms
    table.mix(by_ms, command.expected_ms)
    return Done(True, table.index)


def _shift_all(table: Table, by_ms: int) -> None:
    for task in table.tasks:
        _shift_task(table, task, by_ms)
        table.work += 8
        table.may_pause()
    for queue in table.queues.values():
        queue.invalidate_front()
    table.shift_rates(by_ms)
    table.outcomes.set_back(0, -by_ms)
    table.recorded_since_ms = {x: at_ms + by_ms for x, at_ms in table.recorded_since_ms.items()}
    table.shift_holds(by_ms)
    table.unique_keys.set_back(-by_ms, after_sequence=0)
    # Reads may run during the pauses. Values move before the time does, so none appears expired.
    for kept in list(table.values.rows()):
        table.values.shift(kept, kept.written_at_ms + by_ms)
        table.work += 3
        table.may_pause()
    _move_released_results(table, lambda at_ms: at_ms + by_ms)
    table.wall_now_ms += by_ms


def _move_released_results(table: Table, moved: Callable[[int], int]) -> None:
    released = table.values.released
    for bucket, rows in list(released.buckets.items()):
        released.move_times(bucket, table.wall_now_ms, moved)
        table.work += len(rows) // 50
        table.may_pause()


def _shift_task(table: Table, task: TaskRecord, by_ms: int) -> None:
    has_timestamp = task.sequence in table.fixed_starts

    def shifted_start(at_ms: int, *, is_fixed: bool) -> int:
        return at_ms if is_fixed and at_ms > table.wall_now_ms else _shifted(at_ms, by_ms)

    # The start of a task that has been leased is treated as a backoff or a requeue delay.
    is_fixed = has_timestamp and not task.token
    if task.durable is not None and task.durable.wait is not None:
        is_fixed = not task.durable.wait_since_ms
        task.durable.wait_since_ms = _shifted(task.durable.wait_since_ms, by_ms)
    if task.durable is not None and (request := task.durable.cancellation) and request.by_ms:
        table.set_grace_timer(task, request.by_ms + by_ms, may_extend=True)
    start_ms = shifted_start(task.not_before_at_ms, is_fixed=is_fixed)
    if task.durable is not None:
        for wait in task.durable.open_waits:
            wait.since_ms += by_ms
            if wait.until_ms and not (wait.is_timestamp or wait.has_expired(table.wall_now_ms)):
                wait.until_ms += by_ms
        start_ms = task.durable.wake_at_ms(start_ms)
    if task.state is SCHEDULED and start_ms != task.not_before_at_ms:
        table.start_timers.remove(task.not_before_at_ms, task.sequence)
        table.start_timers.add(start_ms, task.sequence)
    was_delayed = task.not_before_at_ms >= task.enqueued_at_ms
    task.not_before_at_ms = start_ms
    task.enqueued_at_ms += by_ms
    if was_delayed:  # A row stores the start as a non-negative offset from the enqueue.
        task.enqueued_at_ms = min(task.enqueued_at_ms, start_ms)
    _move_past_times(table, task, lambda at_ms: _shifted(at_ms, by_ms))
    if (extras := task.extras) is not None:
        home_ms = extras.home.not_before_at_ms
        extras.set_home_start(shifted_start(home_ms, is_fixed=has_timestamp))
        _shift_deadlines(extras, by_ms)
        table.set_wait_timer(task)


def _move_past_times(table: Table, task: TaskRecord, moved: Callable[[int], int]) -> None:
    """Move the times of a task's past events. A packed task is then written back to its row."""
    task.finished_at_ms = moved(task.finished_at_ms)
    if task.sequence not in table.tasks.objects:  # A packed row has none of the fields below.
        table.tasks.write_times(task)
        return
    task.ready_at_ms = moved(task.ready_at_ms)
    if task.lease is not None:
        task.lease = structs.replace(task.lease, granted_at_ms=moved(task.lease.granted_at_ms))
    if task.history:
        task.history = [
            structs.replace(
                each,
                began_at_ms=moved(each.began_at_ms),
                ended_at_ms=moved(each.ended_at_ms),
            )
            for each in task.history
        ]


def _shift_deadlines(extras: TaskExtras, by_ms: int) -> None:
    if extras.debounce is not None:
        extras.debounce.start_by_ms = _shifted(extras.debounce.start_by_ms, by_ms)
    extras.confirm_by_ms = _shifted(extras.confirm_by_ms, by_ms)
    extras.expires_at_ms = _shifted(extras.expires_at_ms, by_ms)
    if timestamp_ms := extras.options.expires_at_ms:
        extras.expires_at_ms = min(extras.expires_at_ms, timestamp_ms)


def _shifted(at_ms: int, by_ms: int) -> int:
    """Return a time after the step; 0 means that the time is not set."""
    return at_ms + by_ms if at_ms else 0


class _StepBack(NamedTuple):
    to_ms: int
    by_ms: int

    def moved(self, at_ms: int) -> int:
        """Shift a timestamp back with the clock if it is later than the new time."""
        return at_ms if at_ms <= self.to_ms else max(at_ms - self.by_ms, 1)

    def kept(self, at_ms: int) -> int:
        """Keep a timestamp, but clamp one that was already reached so that it stays in the past."""
        return at_ms if at_ms > self.to_ms + self.by_ms else min(at_ms, self.to_ms)


def set_time_back(table: Table, command: SetTimeBack) -> Done:
    """Set wall time back, together with everything that was measured from it.

    This happens after incorrect clocks moved it into the future. No task changes its state or its
    position in line, and none starts or expires sooner than it would have otherwise. A timestamp
    that was set before the clocks went wrong is correct again, so it stays. A wait that started
    since then keeps its remaining duration.
    """
    step = _StepBack(command.to_ms, table.wall_now_ms - command.to_ms)
    if step.by_ms <= 0:
        return Done(False, table.index)
    table.outcomes.set_back(step.to_ms, step.by_ms)
    table.recorded_since_ms = {x: step.moved(at_ms) for x, at_ms in table.recorded_since_ms.items()}
    table.shift_holds(-step.by_ms)
    last_older = 0
    for task in table.tasks:
        if task.enqueued_at_ms <= step.to_ms:
            last_older = task.sequence
        _set_task_back(table, task, step)
        table.work += 8
        table.may_pause()
    # Older entries keep the stale cache, so that a stored log replays to the same leases.
    if table.entry_version >= Since.TIME_RESET:
        for queue in table.queues.values():
            queue.invalidate_front()
    table.unique_keys.set_back(step.by_ms, after_sequence=last_older)
    table.shift_rates(-step.by_ms)
    for name, at_ms in table.queue_timers.rows():
        table.queue_timers.arm(name, at_ms - step.by_ms)
    for kept in table.values.rows():
        if kept.written_at_ms > step.to_ms:
            table.values.shift(kept, step.moved(kept.written_at_ms))
        table.work += 3
        table.may_pause()
    _move_released_results(table, step.moved)
    for name, next_at_ms in command.ticks:
        table.schedules.set_back(name, next_at_ms, table.index)
        table.mix(next_at_ms)
    table.wall_now_ms = step.to_ms
    table.mix(*step)
    return Done(True, table.index)


def _set_task_back(table: Table, task: TaskRecord, step: _StepBack) -> None:
    is_recent = task.enqueued_at_ms > step.to_ms
    failed_at_ms = task.history[-1].ended_at_ms if task.history else 0
    # The time of a requeue is not stored. A short delay must not grow by the size of the step.
    is_backoff = failed_at_ms > step.to_ms or task.released_by is SettledBy.REQUEUE
    is_timestamp = not task.token and task.sequence in table.fixed_starts
    is_duration = (is_recent or is_backoff) and not is_timestamp
    if task.durable is not None and task.durable.wait is not None:
        is_duration = task.durable.wait_since_ms > step.to_ms
        task.durable.wait_since_ms = step.moved(task.durable.wait_since_ms)
    request = cancellation_of(task)
    if request is not None and request.by_ms - request.grace_ms > step.to_ms:
        table.set_grace_timer(task, step.moved(request.by_ms))
    start_ms = (step.moved if is_duration else step.kept)(task.not_before_at_ms)
    if task.durable is not None:
        for wait in task.durable.open_waits:
            is_moved = wait.since_ms > step.to_ms and not wait.is_timestamp
            wait.until_ms = wait.until_ms and (step.moved if is_moved else step.kept)(wait.until_ms)
            wait.since_ms = step.moved(wait.since_ms)
        start_ms = task.durable.wake_at_ms(start_ms)
    if task.state is SCHEDULED and start_ms != task.not_before_at_ms:
        table.start_timers.remove(task.not_before_at_ms, task.sequence)
        table.start_timers.add(start_ms, task.sequence)
    enqueued_at_ms = step.moved(task.enqueued_at_ms)
    if is_timestamp and is_untouched(task):
        # A packed row stores the start as a bounded offset from the enqueue.
        enqueued_at_ms = max(enqueued_at_ms, start_ms - limits.DELAY_MS_MAX)
    task.not_before_at_ms, task.enqueued_at_ms = start_ms, enqueued_at_ms
    _move_past_times(table, task, step.moved)
    if task.extras is not None and is_recent:
        _set_extras_back(task.extras, step)
        table.set_wait_timer(task)


def _set_extras_back(extras: TaskExtras, step: _StepBack) -> None:
    if extras.expires_at_ms != extras.options.expires_at_ms:
        extras.expires_at_ms = step.moved(extras.expires_at_ms)
    if extras.debounce is not None:
        extras.debounce.start_by_ms = step.moved(extras.debounce.start_by_ms)
    extras.confirm_by_ms = step.moved(extras.confirm_by_ms)
    extras.set_home_start(step.moved(extras.home.not_before_at_ms))
