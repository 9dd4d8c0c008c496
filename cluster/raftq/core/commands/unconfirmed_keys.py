"""The unique keys of two-phase tasks.

An unconfirmed task may belong to a transaction that rolls back, so it neither replaces another call
nor stands in for one. It takes a free key provisionally, and its confirmation resolves conflicts.
If the holder has started by then, it becomes the replacement's *predecessor*: an undeclared parent.
"""

from google_crc32c import value as crc32c

from raftq.core.commands import task_end
from raftq.core.state.table import Table
from raftq.core.state.unique_keys import Holder
from raftq.core.tasks.task import LEASED, TaskRecord, has_progressed, is_predecessor
from raftq.protocol.commands import WAITING
from raftq.protocol.fields import FINISHED_STATES, OnConflict
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.versions import Since


def defers_conflict(table: Table, options: TaskOptions) -> bool:
    """Return whether a new task leaves the holder of its key alone until it is confirmed."""
    return options.confirm_within_ms > 0 and table.entry_version >= Since.UNCONFIRMED_KEYS


def unfinished_task(table: Table, holder: Holder) -> TaskRecord | None:
    return table.tasks.objects.get(holder.sequence) if holder.state is None else None


def run_in_progress(table: Table, held: TaskRecord) -> TaskRecord | None:
    """Return the holder of a key if it has started, or else its unfinished predecessor."""
    if held.state is LEASED or (held.state in WAITING and has_progressed(held)):
        return held
    extras = held.extras
    if held.state in WAITING and extras is not None and extras.options.confirm_within_ms:
        table.work += len(extras.waits_for)
        for parent in map(table.tasks.objects.__getitem__, sorted(extras.waits_for)):
            if parent.state not in FINISHED_STATES and is_predecessor(parent, extras.options):
                return parent
    return None


def can_share(held: TaskRecord, queue: str, new: NewTask) -> bool:
    """Return whether a two-phase call equals an unconfirmed one, so either caller may confirm."""
    assert held.extras is not None and new.options is not None
    return (
        new.options.on_conflict is OnConflict.EXISTING
        and new.options.confirm_within_ms > 0
        and held.extras.confirm_by_ms > 0  # Otherwise its check may already have decided.
        and (held.queue, held.payload_crc) == (queue, crc32c(new.payload))
    )


def extend_deadline(table: Table, task: TaskRecord, within_ms: int) -> None:
    """Give a further caller of a shared task its full time to confirm."""
    assert task.extras is not None
    task.extras.confirm_by_ms = max(task.extras.confirm_by_ms, table.wall_now_ms + within_ms)
    table.set_wait_timer(task)
    table.mix(task.extras.confirm_by_ms)


def resolve_conflict(table: Table, task: TaskRecord, options: TaskOptions) -> TaskRecord | None:
    """Assign the key of a task that is being confirmed, and return the task to cancel, if any."""
    key = options.unique_key
    until_ms = task.enqueued_at_ms + options.unique_ms if options.unique_ms else 0
    if key is None or not defers_conflict(table, options) or 0 < until_ms <= table.wall_now_ms:
        return None
    replaced = None
    if (holder := table.unique_keys.get(key)) is not None:
        if holder.sequence == task.sequence:
            return None
        held = unfinished_task(table, holder)
        is_provisional = held is not None and task_end.has_provisional_key(table, held)
        outranks = holder.sequence < task.sequence or (not is_provisional and _yields(held, task))
        if options.on_conflict is OnConflict.REPLACE and outranks:
            replaced = held if held is None or is_provisional else _succeed(table, task, held)
        elif not is_provisional:
            return task
    table.unique_keys.take(key, Holder(task.sequence, task.id, until_ms))
    return replaced


def _succeed(table: Table, task: TaskRecord, held: TaskRecord) -> TaskRecord | None:
    """Make a replacement wait for a run in progress. Return the holder if it has not started."""
    assert task.extras is not None
    if (running := run_in_progress(table, held)) is not None:
        running.children = {*(running.children or ()), task.sequence}
        task.extras.parents = sorted({*task.extras.parents, running.sequence}, reverse=True)
        task.extras.wait_for([running.sequence])
        table.mix(task.sequence, running.sequence)
    return None if running is held else held


def _yields(newer: TaskRecord | None, task: TaskRecord) -> bool:
    """Return whether a newer holder exists only because `task` was unconfirmed at the time.

    It must be in the same queue, because a token for some queues may not cancel tasks in others.
    """
    if newer is None or newer.extras is None or task.extras is None:
        return False
    is_same_queue = newer.queue == (task.extras.home.queue or task.queue)
    return is_same_queue and newer.extras.options.on_conflict is not OnConflict.REPLACE
