"""Wall time is set back, after wrong clocks had carried it ahead.

No task changes its state or its place in line, and none starts or expires sooner than it would have
without this. An instant that was fixed before the clocks went wrong is right again, and stays. A
wait that began since keeps what is left of it. See docs/decisions/0013-clocks-that-jump.md.
"""

from typing import NamedTuple

from msgspec import structs

from raftq.core.state.table import Table
from raftq.core.tasks.task import SCHEDULED, Extras, Settling, Task
from raftq.protocol.commands import SetTimeBack
from raftq.protocol.replies import Done


class _Step(NamedTuple):
    to_ms: int
    by_ms: int

    def moved(self, at_ms: int) -> int:
        """Return an instant as far from the new time as it was from the old, if it lies ahead."""
        return at_ms if at_ms <= self.to_ms else max(at_ms - self.by_ms, 1)

    def kept(self, at_ms: int) -> int:
        """Return an instant as it is; but one that has come does not lie ahead again."""
        return at_ms if at_ms > self.to_ms + self.by_ms else min(at_ms, self.to_ms)


def set_time_back(table: Table, command: SetTimeBack) -> Done:
    """Set wall time back, with everything that was measured from it."""
    step = _Step(command.to_ms, table.wall_now_ms - command.to_ms)
    if step.by_ms <= 0:
        return Done(False, table.index)
    table.outcomes.set_back(step.to_ms, step.by_ms)
    last_older = 0
    for task in table.tasks:
        if task.enqueued_at_ms <= step.to_ms:
            last_older = task.sequence
        _set_task_back(table, task, step)
        table.work += 8
        table.may_pause()
    table.unique_keys.set_back(step.by_ms, after_sequence=last_older)
    _set_rates_back(table, step.by_ms)
    for kept in table.values.rows():
        if kept.written_at_ms > step.to_ms:
            table.values.put(structs.replace(kept, written_at_ms=step.moved(kept.written_at_ms)))
        table.work += 3
        table.may_pause()
    for name, next_at_ms in command.ticks:
        table.schedules.set_back(name, next_at_ms, table.index)
        table.mix(next_at_ms)
    table.wall_now_ms = step.to_ms
    table.mix(*step)
    return Done(True, table.index)


def _set_task_back(table: Table, task: Task, step: _Step) -> None:
    is_recent = task.enqueued_at_ms > step.to_ms
    failed_at_ms = task.history[-1].ended_at_ms if task.history else 0
    # When a task was given back is not kept. A short pause must not become as long as the step.
    is_pause = failed_at_ms > step.to_ms or task.released_by is Settling.REQUEUE
    start_ms = (step.moved if is_recent or is_pause else step.kept)(task.not_before_at_ms)
    if task.state is SCHEDULED and start_ms != task.not_before_at_ms:
        table.start_timers.remove(task.not_before_at_ms, task.sequence)
        table.start_timers.add(start_ms, task.sequence)
    task.not_before_at_ms = start_ms
    task.enqueued_at_ms = step.moved(task.enqueued_at_ms)
    if task.sequence not in table.tasks.objects:
        table.tasks.rows.write_times(task)
        return
    task.finished_at_ms = step.moved(task.finished_at_ms)
    if task.lease is not None:
        task.lease = structs.replace(task.lease, granted_at_ms=step.moved(task.lease.granted_at_ms))
    if task.history:
        task.history = [
            structs.replace(
                each,
                began_at_ms=step.moved(each.began_at_ms),
                ended_at_ms=step.moved(each.ended_at_ms),
            )
            for each in task.history
        ]
    if task.extras is not None and is_recent:
        _set_extras_back(task.extras, step)
        table.set_wait_timer(task)


def _set_extras_back(extras: Extras, step: _Step) -> None:
    if extras.expires_at_ms != extras.options.expires_at_ms:
        extras.expires_at_ms = step.moved(extras.expires_at_ms)
    extras.confirm_by_ms = step.moved(extras.confirm_by_ms)
    extras.home_not_before_at_ms = step.moved(extras.home_not_before_at_ms)


def _set_rates_back(table: Table, by_ms: int) -> None:
    buckets = [table.quota_bucket]
    for queue in table.queues.values():
        buckets += [queue.bucket, queue.enqueue_bucket]
    for bucket in buckets:
        if bucket is not None:
            bucket.set_back(by_ms)
    for name, at_ms in table.queue_timers.rows():
        table.queue_timers.arm(name, at_ms - by_ms)
    table.limit_keys.set_back(by_ms)
