"""The outcomes of the tasks that a durable task has started or waits for.

An outcome is copied into the watching task when it appears, because the task may wait for longer
than the result TTL. The copy of a failure follows the retries of its task until a wait *reads* it.
From then on it is frozen, because every replay of that wait must see the same outcome.

A result that does not fit into the copy is *pinned* instead: its task is not evicted until the
watching task has finished, so workers of every version read it like any other result.
"""

from collections.abc import Sequence
from typing import Final

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands.durable_rules import changing
from raftq.core.queries.why import cause_of
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Arrival, Durable
from raftq.core.tasks.outcomes import outcome_bytes
from raftq.core.tasks.spill import read_optional
from raftq.core.tasks.task import CANCELLED, DONE, TaskRecord
from raftq.protocol import limits
from raftq.protocol.commands import OpenWait
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.steps import ChildOutcome, StepKind, Wait
from raftq.protocol.versions import Since
from raftq.protocol.wire.encoded import is_offloaded

_ERROR_CHARACTERS: Final = 1_000
PINNED_TASK_BYTES: Final = 500
"""The memory of a finished task, in addition to its result and errors."""


def watch(
    table: Table,
    task: TaskRecord,
    durable: Durable,
    ids: Sequence[bytes],
    *,
    is_first: bool = False,
) -> None:
    """Copy the outcomes of tasks, now or when they finish. A failed one may have been retried."""
    table.work += 3 * len(ids)
    # Entries before version 8 did not note which outcomes a join had read. A worker leaves those
    # out of a later join, but it cannot leave them out of a wait for the first event.
    keeps_old = is_first and any([each.kind is StepKind.TASKS for each in durable.steps])
    for task_id in ids:
        children = durable.children or {}
        is_kept = keeps_old and durable.arrival(task_id) is None
        may_be_outdated = children.get(task_id) is not None and not is_kept
        if task_id not in children or (may_be_outdated and table.tasks.find(task_id)):
            update(table, task, durable, task_id)


def update(table: Table, task: TaskRecord, durable: Durable, task_id: bytes) -> None:
    """Bring the copy of an outcome up to date, unless it is fixed."""
    child = table.tasks.get_by_id(task_id)
    known, arrival = (durable.children or {}).get(task_id), durable.arrival(task_id)
    state = None if known is None else known.state
    is_fixed = arrival is not None and (arrival.read_by or state is DONE)
    if not is_fixed:
        outcome = _outcome(task_id, child)
        durable.set_child(task_id, outcome)
        if outcome is None or table.entry_version < Since.ARRIVAL_ORDER:
            arrival = None
        elif arrival is None or outcome.state is not state:
            # A tombstone has neither a sequence number nor a finish time.
            at_ms = child.finished_at_ms if child is not None and child.sequence else 0
            arrival = Arrival(at_ms, table.index)
        durable.set_arrival(task_id, arrival)
        table.durable.update_watcher(task.sequence, durable, task_id)
    if arrival is not None and child is not None and child.sequence and child.state is DONE:
        _pin_if_needed(table, task, durable, child)


def _outcome(task_id: bytes, task: TaskRecord | None) -> ChildOutcome | None:
    if task is None:
        return ChildOutcome(task_id, None)
    if task.state not in FINISHED_STATES:
        return None
    error = (
        task.history[-1].error[:_ERROR_CHARACTERS] if task.history and task.result is None else ""
    )
    is_tombstone = not task.sequence
    return ChildOutcome(task_id, task.state, read_optional(task.result), error, is_tombstone)


def _pin_if_needed(table: Table, task: TaskRecord, durable: Durable, child: TaskRecord) -> None:
    """Keep a done `child` from eviction if `task` has no copy of its result, within the limits.

    The copy lacks the result if it was omitted, or is only a reference to an offloaded object that
    is deleted when the child is erased. The copy may also be a failure that a wait read before the
    child was repaired: a retry of `task` may repeat that wait, and then needs the result.
    """
    copy = (durable.children or {})[child.id]
    assert copy is not None
    pins_references = table.entry_version >= Since.PINNED_OFFLOADED_RESULTS
    is_reference = pins_references and is_offloaded(copy.result or b"")
    is_complete = copy.state is DONE and not (copy.is_result_omitted or is_reference)
    if is_complete or child.id in (durable.pinned or ()):
        return
    size_bytes = PINNED_TASK_BYTES + outcome_bytes(child)
    fits_task = durable.pinned_bytes + size_bytes <= limits.PINNED_RESULT_BYTES_MAX
    # Results that nobody may ever join must not use the capacity that steps and enqueues need.
    if fits_task and table.durable.size_bytes + size_bytes <= limits.DURABLE_BYTES_MAX // 2:
        durable.set_pinned(child.id, size_bytes)
        table.durable.pinned_bytes += size_bytes
        table.durable.pins.setdefault(child.id, set()).add(task.sequence)
        table.mix(task.sequence, child.sequence)


def reader_of(table: Table, task_id: bytes) -> TaskRecord | None:
    """Return a task that pins a result and has a recorded wait that has read it.

    For an offloaded result, the current wait counts too. Its copy looks complete, but is useless
    without the object.
    """
    for sequence in sorted(table.durable.pins[task_id]):
        task = table.tasks.objects[sequence]
        assert task.durable is not None and task.durable.children is not None
        copy, arrival = task.durable.children[task_id], task.durable.arrival(task_id)
        if copy is None or copy.state is not DONE or arrival is None:
            continue
        wait, is_reference = task.durable.wait, is_offloaded(copy.result or b"")
        if arrival.read_by or (is_reference and wait is not None and task_id in wait.tasks):
            return task
    return None


def unpin(table: Table, task_id: bytes) -> None:
    """Remove all pins from a task that is about to be erased."""
    for sequence in sorted(table.durable.pins.pop(task_id, ())):
        with changing(table, table.tasks.objects[sequence]) as durable:
            table.durable.pinned_bytes -= (durable.pinned or {})[task_id]
            durable.set_pinned(task_id, 0)


def satisfy(table: Table, task: TaskRecord, durable: Durable, wait: Wait | OpenWait) -> bool:
    """Return whether a wait has the outcomes it needs: any one if `is_first`, otherwise all."""
    if not wait.is_first:
        return bool(wait.tasks) and have_finished(table, task, durable, wait.tasks)
    table.work += len(wait.tasks) // 20
    return any((durable.children or {})[task_id] is not None for task_id in wait.tasks)


def have_finished(table: Table, task: TaskRecord, durable: Durable, ids: Sequence[bytes]) -> bool:
    """Return whether all `ids` have finished, and none was retried earlier in this log entry.

    `children` holds copies of the outcomes, with None for an unfinished task. A copy may not show
    such a retry yet, so the copies are refreshed and checked a second time.
    """
    children = durable.children or {}
    table.work += len(ids) // 20  # The estimated cost in microseconds.
    # Tasks tend to finish in order, so an unfinished one is found sooner from the end.
    if not all(children[child_id] is not None for child_id in reversed(ids)):
        return False
    for task_id in ids:
        _update_if_watched(table, task, durable, task_id)
    return all(children[child_id] is not None for child_id in ids)


def _update_if_watched(table: Table, task: TaskRecord, durable: Durable, task_id: bytes) -> None:
    if durable.is_watching(task_id) and table.tasks.find(task_id):
        table.work += 3
        update(table, task, durable, task_id)


def mark_read(
    table: Table, task: TaskRecord, durable: Durable, ids: Sequence[bytes], wait_name: str
) -> None:
    """Freeze the outcomes that a wait returns, so that every replay sees the same ones.

    Setting `read_by` freezes an outcome. For a cancelled task, this also records which watched task
    caused the cancellation, and freezes the outcome of that task.
    """
    table.work += len(ids) // 2
    causes: dict[int, TaskRecord] = {}
    children = durable.children or {}
    for task_id in ids:
        outcome, arrival = children[task_id], durable.arrival(task_id)
        if outcome is None or arrival is None or arrival.read_by:
            continue
        arrival.read_by = wait_name
        if outcome.state is not CANCELLED:
            continue
        cause_id = outcome.cause_id  # For an evicted child, keep what a dropped wait had found.
        if child := table.tasks.get_stored(task_id):
            table.work += 10
            cause = cause_of(table, child, causes)
            cause_id = None if cause is None else cause.id
        if cause_id is not None and not _freeze_cause(table, task, durable, cause_id, wait_name):
            cause_id = None
        children[task_id] = structs.replace(outcome, cause_id=cause_id)


def _freeze_cause(
    table: Table, task: TaskRecord, durable: Durable, cause_id: bytes, wait_name: str
) -> bool:
    """Freeze the outcome of a cancellation's cause. Return False if `task` has no copy of it."""
    if cause_id not in (durable.children or ()):
        return False
    _update_if_watched(table, task, durable, cause_id)
    if (arrival := durable.arrival(cause_id)) is None:
        return False
    arrival.read_by = arrival.read_by or wait_name  # The first wait to read it freezes it.
    table.mix(crc32c(cause_id))
    return True
