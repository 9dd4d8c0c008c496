"""The steps of durable tasks: recording values and failures, and restarting from a step."""

from collections.abc import Sequence
from typing import TypeAlias

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import child_outcomes, timeline
from raftq.core.commands.durable_rules import (
    ALL_FULL,
    NO_STEPS,
    begin_change,
    changing,
    is_being_checked,
    limit_rejection,
    note_rejection,
)
from raftq.core.commands.enqueue import enqueue_parts
from raftq.core.commands.enqueue_plan import rejection_of
from raftq.core.state.table import Table
from raftq.core.tasks.durable import ITEM_BYTES, Durable, bytes_of, failure_bytes
from raftq.core.tasks.task import CANCELLED, LEASED, TaskRecord
from raftq.protocol import limits
from raftq.protocol.commands import Checkpoint, RecordFailures, RecordStep, TimedFailures, TimedStep
from raftq.protocol.errors import InvalidRequest, LeaseLost, TaskCancelled
from raftq.protocol.replies import Done, Enqueued, Rejected
from raftq.protocol.steps import FailedStep, Recorded, RecordedStep, StepKind

_FailureChanges: TypeAlias = dict[int, FailedStep | None]
"""The failures to store by position, with None for one to remove."""


def checkpoint(table: Table, command: Checkpoint) -> Recorded | Rejected:
    """Record a step and enqueue its children. The first value of a name is kept."""
    task = leased_task(table, command.token)
    if isinstance(task, Rejected):
        return task
    known = task.durable or NO_STEPS
    position, note = 0, b""
    changes: _FailureChanges = {}
    if isinstance(command, RecordStep):
        position, note = command.position, command.note
        if command.failures:
            changes = _failure_changes(table, known, command.failures)
    if (earlier := known.step(command.name)) is not None:
        return _record_failures(table, task, changes) or Recorded(earlier, False)
    now_ms = table.wall_now_ms
    step = RecordedStep(command.name, StepKind.VALUE, now_ms, command.value, "", position, note)
    step_bytes = bytes_of(step)
    children = sum([len(part.tasks) for part in command.follow_ups]) if command.follow_ups else 0
    if rejection := limit_rejection(known, step_bytes, children):
        return rejection
    if rejection := _size_rejection(table, known, changes, step_bytes, len(note)):
        return rejection
    if children and (rejection := rejection_of(table, command.follow_ups)):
        return rejection
    if type(command) is TimedStep:
        timeline.note_steps(table, task, command.durations, {position, *changes})
    durable, before_bytes = begin_change(table, task)
    if changes:
        _store_failures(table, task, durable, changes)
    table.add_step(task, step)
    task.failures = task.crashes = 0  # Each step has its own attempts.
    if children:
        before = table.last_sequence
        enqueued = enqueue_parts(table, command.follow_ups, passes_quotas=True)
        assert isinstance(enqueued, Enqueued), "validated children were rejected"
        timeline.note_children(table, task, before, command.name)
        child_outcomes.watch(table, task, durable, [each.id for each in enqueued.tasks])
    table.durable.size_bytes += durable.size_bytes - before_bytes
    return Recorded(step, True)


def record_failures(table: Table, command: RecordFailures) -> Done | Rejected:
    """Record failed steps, the wait whose error ends the attempt, and how a replay diverged.

    Unlike a step's value, a failure does not restart the count of attempts.
    """
    task = leased_task(table, command.token)
    if isinstance(task, Rejected):
        return task
    known = task.durable or NO_STEPS
    changes = _failure_changes(table, known, command.failures)
    if rejection := _record_failures(table, task, changes):
        return rejection
    if type(command) is TimedFailures:
        timeline.note_steps(table, task, command.durations, changes)
    escaped_wait = command.escaped_wait or known.escaped_wait
    divergence = known.divergence if command.divergence is None else command.divergence
    if (escaped_wait, divergence) == (known.escaped_wait, known.divergence):
        return Done(bool(changes), table.index)
    with changing(table, task) as durable:
        durable.escaped_wait, durable.divergence = escaped_wait, divergence
        table.mix(task.sequence, crc32c(f"{escaped_wait} {divergence}".encode()))
    return Done(is_changed=True, index=table.index)


def leased_task(table: Table, token: int) -> TaskRecord | Rejected:
    """Return the task whose steps the holder of a token may record."""
    task = table.by_token.get(token)
    if task is not None and task.state is CANCELLED and task.lease is not None:
        return Rejected(TaskCancelled.code, "the task was cancelled, so the step was not recorded")
    if task is None or task.state is not LEASED:
        return Rejected(LeaseLost.code, "the lease has ended, so the step was not recorded")
    if is_being_checked(task):
        return Rejected(InvalidRequest.code, "the check of a prepared task cannot record steps")
    return task


def _failure_changes(
    table: Table, known: Durable, failures: Sequence[FailedStep]
) -> _FailureChanges:
    """Return the failures to store, by position. None deletes the failure at its position.

    A replay raises a failure again if it `is_replayed`, and otherwise runs the step again. A worker
    withdraws a failure by writing it again without `is_replayed`, and a delayed duplicate of the
    first write must not set the flag again. An informational failure, which only operators read,
    replaces earlier informational failures of its step, so that retries do not accumulate them.
    """
    stored = known.failures or {}
    table.work += 3 * len(failures)
    changes: _FailureChanges = {}
    for failure in failures:
        earlier = changes.get(failure.position) or stored.get(failure.position)
        if earlier is None:
            changes[failure.position] = structs.replace(failure, at_ms=table.wall_now_ms)
        elif earlier.is_replayed or not failure.is_replayed:  # This undoes no withdrawal.
            changes[failure.position] = structs.replace(failure, at_ms=earlier.at_ms)
    if names := {each.name for each in failures if _is_informational(each)}:
        table.work += len(stored) // 20
        for position, failure in stored.items():
            if failure.name in names and _is_informational(failure):
                changes.setdefault(position, None)
    return {at: failure for at, failure in changes.items() if failure != stored.get(at)}


def _is_informational(failure: FailedStep) -> bool:
    return not failure.is_replayed and not failure.note


def _size_rejection(
    table: Table, known: Durable, changes: _FailureChanges, step_bytes: int, note_bytes: int
) -> Rejected | None:
    """Reject changed failures, plus the bytes of a step and its note, if they exceed a limit.

    Failures count towards the size limit of notes. A change that adds nothing always passes.
    """
    stored, added_count = known.failures or {}, 0
    for position, failure in changes.items():
        if (earlier := stored.get(position)) is not None:
            added_count, note_bytes = added_count - 1, note_bytes - failure_bytes(earlier)
        if failure is not None:
            added_count, note_bytes = added_count + 1, note_bytes + failure_bytes(failure)
    if len(stored) + added_count > limits.STEP_FAILURES_MAX:
        text = f"a task can have {limits.STEP_FAILURES_MAX} failed steps"
        return Rejected(InvalidRequest.code, f"{text}: continue in a follow-up task")
    growth_bytes = step_bytes + note_bytes + ITEM_BYTES * added_count
    if rejection := note_rejection(known, note_bytes):
        return rejection
    if growth_bytes > 0 and table.durable.size_bytes + growth_bytes > limits.DURABLE_BYTES_MAX:
        return ALL_FULL
    return None


def _record_failures(table: Table, task: TaskRecord, changes: _FailureChanges) -> Rejected | None:
    if not changes:
        return None
    known = task.durable or NO_STEPS
    if rejection := _size_rejection(table, known, changes, step_bytes=0, note_bytes=0):
        return rejection
    with changing(table, task) as durable:
        _store_failures(table, task, durable, changes)
    return None


def _store_failures(
    table: Table, task: TaskRecord, durable: Durable, changes: _FailureChanges
) -> None:
    """Apply changes to a task's failures, and fold them into the state hash."""
    for position, failure in changes.items():
        durable.set_failure(position, failure)
        table.mix(task.sequence, position)
        if failure is not None:
            text = f"{failure.name} {failure.error}"
            table.mix(failure.is_replayed, crc32c(text.encode()), crc32c(failure.note))


def has_record(task: TaskRecord, name: str) -> bool:
    """Return whether a task has a step or a failure of this name."""
    known = task.durable or NO_STEPS
    failures = (known.failures or {}).values()
    return known.step(name) is not None or any(each.name == name for each in failures)


def restart_from(table: Table, task: TaskRecord, name: str) -> None:
    """Drop a dead task's records from the first one of a name on, with the signals of its waits.

    Positions decide what is later, because concurrent steps are not stored in their order. A step
    of an older worker has no position, and is later than the steps that were stored before it.
    """
    with changing(table, task) as durable:
        steps = durable.steps
        records: list[RecordedStep | FailedStep] = [*steps, *(durable.failures or {}).values()]
        table.work += len(records) // 5
        positions = [each.position for each in records if each.name == name and each.position]
        if (step := durable.step(name)) is not None and not step.position:
            before = steps[: steps.index(step)]
            positions.append(max([each.position for each in before], default=0) + 1)
        first = min(positions)
        kept: list[RecordedStep] = []
        has_dropped = False
        for each in steps:
            is_later = each.position >= first if each.position else has_dropped or each is step
            has_dropped = has_dropped or is_later
            if not is_later:
                kept.append(each)
        durable.keep_steps(kept)
        durable.drop_failures_from(first)
        durable.escaped_wait, durable.divergence = None, ""
        durable.open_waits = ()
        durable.restarts += 1
        table.mix(task.sequence, len(durable.steps))
