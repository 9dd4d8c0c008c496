"""The unique keys of two-phase tasks.

An unconfirmed task may belong to a transaction that rolls back, so it neither replaces another call
nor stands in for one. It takes a free key provisionally, and its confirmation resolves conflicts.

A holder that is in the middle of a run by then keeps its key, and becomes the *predecessor* of its
replacement: an undeclared parent, at whose end the conflict is resolved again.
"""

from google_crc32c import value as crc32c

from raftq.core.state.table import Table
from raftq.core.state.unique_keys import Holder
from raftq.core.tasks.task import DONE, LEASED, TaskRecord, has_progressed, is_predecessor
from raftq.protocol.commands import WAITING
from raftq.protocol.fields import OnConflict
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.versions import Since


def defers_conflict(table: Table, options: TaskOptions) -> bool:
    """Return whether a new task leaves the holder of its key alone until it is confirmed."""
    return options.confirm_within_ms > 0 and table.entry_version >= Since.UNCONFIRMED_KEYS


def has_provisional_key(table: Table, task: TaskRecord) -> bool:
    """Return whether a task with a unique key is unconfirmed."""
    extras = task.extras
    is_unconfirmed = extras is not None and bool(extras.confirm_by_ms or extras.home.queue)
    return is_unconfirmed and table.entry_version >= Since.UNCONFIRMED_KEYS


def is_mid_run(task: TaskRecord) -> bool:
    return task.state is LEASED or (task.state in WAITING and has_progressed(task))


def has_replacement(table: Table, task: TaskRecord) -> bool:
    """Return whether a confirmed replacement waits for a task."""
    table.work += len(task.children or ()) // 5
    return any(
        child.state in WAITING and child.extras and is_predecessor(task, child.extras.options)
        for child in map(table.tasks.objects.__getitem__, sorted(task.children or ()))
    )


def unfinished_task(table: Table, holder: Holder) -> TaskRecord | None:
    return table.tasks.objects.get(holder.sequence) if holder.state is None else None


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


def resolve_conflict(
    table: Table, task: TaskRecord, options: TaskOptions, predecessor: TaskRecord | None = None
) -> TaskRecord | None:
    """Assign a task's key at its confirmation or its predecessor's end. Return a task to cancel."""
    key = options.unique_key
    until_ms = task.enqueued_at_ms + options.unique_ms if options.unique_ms else 0
    if key is None or not defers_conflict(table, options) or 0 < until_ms <= table.wall_now_ms:
        return None
    replaced = None
    if (holder := table.unique_keys.get(key)) is not None:
        if holder.sequence == task.sequence:
            return None
        held = unfinished_task(table, holder)
        is_provisional = held is not None and has_provisional_key(table, held)
        outranks = holder.sequence < task.sequence or (not is_provisional and _yields(held, task))
        outranks = outranks or _continues(holder, held, predecessor)
        if options.on_conflict is OnConflict.REPLACE and outranks:
            if held is None or is_provisional or not is_mid_run(held):
                replaced = held
            elif is_predecessor(held, options):  # A declared parent finishes first anyway.
                _link(table, task, held)
                return None
        elif not is_provisional:
            return task
    table.unique_keys.take(key, Holder(task.sequence, task.id, until_ms))
    return replaced


def _link(table: Table, task: TaskRecord, held: TaskRecord) -> None:
    assert task.extras is not None
    held.children = {*(held.children or ()), task.sequence}
    task.extras.parents = sorted({*task.extras.parents, held.sequence}, reverse=True)
    task.extras.wait_for([held.sequence])
    table.mix(task.sequence, held.sequence)


def _continues(holder: Holder, held: TaskRecord | None, predecessor: TaskRecord | None) -> bool:
    """Return whether a key is still the predecessor's, or has passed to a follow-up in its ack."""
    if predecessor is None:
        return False
    if held is None:
        return holder.sequence == predecessor.sequence
    return predecessor.state is DONE and held.enqueued_at_ms == predecessor.finished_at_ms


def _yields(newer: TaskRecord | None, task: TaskRecord) -> bool:
    """Return whether a newer holder exists only because `task` was unconfirmed at the time.

    It must be in the same queue, because a token for some queues may not cancel tasks in others.
    """
    if newer is None or newer.extras is None or task.extras is None:
        return False
    is_same_queue = newer.queue == (task.extras.home.queue or task.queue)
    return is_same_queue and newer.extras.options.on_conflict is not OnConflict.REPLACE
