"""Debouncing: a new call of a key replaces the calls that are still waiting.

Runs of one key never overlap, because the key is also the tasks' order key. A call that is running
stays, and is replaced instead of retried if it fails. A task that has recorded steps is in the
middle of its run even while it waits, so it is never replaced.
"""

from msgspec import structs

from raftq.core.commands import task_end
from raftq.core.state.table import Table
from raftq.core.tasks.task import CANCELLED, Debounce, TaskRecord, has_progressed
from raftq.protocol.commands import WAITING
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.options import DEBOUNCE_PREFIX, NewTask


def supersede(table: Table, new: NewTask) -> tuple[NewTask, Debounce]:
    """Cancel the waiting calls that the next task replaces, and return that task as it is stored.

    The stored options have no debounce fields, because released clients could not read them.
    """
    options, now_ms = new.options, table.wall_now_ms
    assert options is not None and options.debounce_key is not None
    key = DEBOUNCE_PREFIX + options.debounce_key
    deadlines = [now_ms + options.debounce_max_ms] if options.debounce_max_ms else []
    has_expired = 0 < options.expires_at_ms <= now_ms
    for sequence in [] if has_expired else sorted(table.debounced.get(key, ()), reverse=True):
        task = table.tasks.objects[sequence]
        if task.state in WAITING and not has_progressed(task):
            debounce = _debounce_of(task)
            if debounce.start_by_ms and not (task.failures or task.crashes):
                deadlines.append(debounce.start_by_ms)
            table.take_out(task)
            _replace(table, task, new.id)
    start_ms = min([max(now_ms + new.delay_ms, new.not_before_at_ms), *deadlines])
    stored = structs.replace(options, order_key=key, debounce_key=None, debounce_max_ms=0)
    new = structs.replace(
        new, delay_ms=max(start_ms - now_ms, 0), not_before_at_ms=0, options=stored
    )
    return new, Debounce(min(deadlines, default=0))


def start(table: Table, task: TaskRecord, debounce: Debounce) -> None:
    """Register the task that was created from the result of `supersede`."""
    assert task.extras is not None
    task.extras.debounce = debounce
    table.mix(debounce.start_by_ms)
    if task.state not in FINISHED_STATES:
        table.add_debounced(task)


def replace_if_superseded(table: Table, task: TaskRecord) -> bool:
    """Cancel a task that would run again later if a newer call waits. Return whether one does."""
    extras = task.extras
    if extras is None or extras.debounce is None or has_progressed(task):
        return False
    newest = max(table.debounced[extras.options.order_key or ""])
    if newest != task.sequence:
        _replace(table, task, table.tasks.objects[newest].id)
    return newest != task.sequence


def _debounce_of(task: TaskRecord) -> Debounce:
    assert task.extras is not None and task.extras.debounce is not None
    return task.extras.debounce


def _replace(table: Table, task: TaskRecord, by: bytes) -> None:
    _debounce_of(task).replaced_by = by
    task_end.end(table, task, CANCELLED)
