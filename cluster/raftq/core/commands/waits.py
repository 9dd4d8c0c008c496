"""The waits of durable tasks: suspending, signals, and watching other tasks."""

from collections.abc import Sequence
from typing import Final

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import readiness, settle
from raftq.core.commands.durable_rules import (
    ALL_FULL,
    NO_STEPS,
    changing,
    is_being_checked,
    limit_rejection,
    note_rejection,
)
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable, shared
from raftq.core.tasks.task import LEASED, SettledBy, TaskRecord, is_final
from raftq.protocol import limits
from raftq.protocol.commands import Signal, SuspendItem, WaitItem
from raftq.protocol.errors import (
    Conflict,
    InvalidRequest,
    UnknownTask,
)
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.replies import Done, Rejected, SettledTask
from raftq.protocol.steps import ChildOutcome, StepKind, UnreadSignal, Wait

_ERROR_CHARACTERS: Final = 1_000


def suspend(table: Table, item: SuspendItem) -> SettledTask:
    """End a lease without using up an attempt, and start a wait. It may end at once."""
    task = settle.task_of(table, item.token)
    if task is None or task.state is not LEASED:
        return settle.answer_retry(table, task, item.token, SettledBy.REQUEUE)
    if is_being_checked(task):
        return SettledTask(None, InvalidRequest.code)
    if not isinstance(item, WaitItem):
        item = WaitItem(*structs.astuple(item))
    known = task.durable or NO_STEPS
    is_new = item.is_backoff or known.step(item.name) is None
    if is_new and (code := _error_code(task, known, item)):
        return SettledTask(None, code)
    settle.release(table, task, SettledBy.REQUEUE)
    if is_new:
        _start_wait(table, task, item)
    readiness.place(table, task, at_front=True)
    return settle.answer(table, task, item.token, SettledBy.REQUEUE)


def _has_timeout(item: WaitItem) -> bool:
    return item.timeout_ms is not None or item.until_ms > 0


def _error_code(task: TaskRecord, known: Durable, item: WaitItem) -> str:
    """Return the code of the error that rejects a new wait, or an empty string."""
    if item.is_backoff:  # It records no step, so no limit applies.
        is_valid = _has_timeout(item) and not (item.signals or item.tasks or item.is_first)
        return "" if is_valid else InvalidRequest.code
    unwatched = len(set(item.tasks) - (known.children or {}).keys())
    rejection = limit_rejection(known, len(item.name), unwatched)
    if rejection := rejection or note_rejection(known, len(item.note)):
        return rejection.code
    is_endless = not (_has_timeout(item) or item.signals or item.tasks)
    if is_endless or (item.signals and item.tasks) or task.id in item.tasks:
        return InvalidRequest.code
    return ""


def _start_wait(table: Table, task: TaskRecord, item: WaitItem) -> None:
    has_timeout = _has_timeout(item)
    now_ms, latest_ms = table.wall_now_ms, table.wall_now_ms + limits.DELAY_MS_MAX
    until_ms = max(now_ms + (item.timeout_ms or 0), item.until_ms) if has_timeout else latest_ms
    task.not_before_at_ms = min(until_ms, latest_ms)
    wait = Wait(item.name, item.signals, item.tasks, has_timeout, item.is_first, item.is_backoff)
    with changing(table, task) as durable:
        durable.wait = shared(wait)
        durable.wait_since_ms = 0 if until_ms == item.until_ms else now_ms
        table.mix_string(item.name)
        if item.is_first or item.is_backoff:
            durable.has_raced_or_backed_off = True
            table.mix(item.is_first, item.is_backoff)
        if not item.is_backoff:
            task.failures = task.crashes = 0
            durable.wait_position, durable.wait_note = item.position, item.note
            watch(table, task, durable, item.tasks)
            _end_wait_if_satisfied(table, task, durable)


def signal(table: Table, command: Signal) -> Done | Rejected:
    task = table.tasks.get_by_id(command.id)
    if task is None:
        return Rejected(UnknownTask.code, "there is no such task, or it finished long ago")
    if is_final(task):
        return Rejected(Conflict.code, f"the task is {task.state}, so it cannot receive a signal")
    known = task.durable or NO_STEPS
    is_awaited = known.wait is not None and command.name in known.wait.signals
    if not is_awaited:
        if len(known.signals) >= limits.SIGNALS_UNREAD_MAX:
            text = (
                f"the task has {limits.SIGNALS_UNREAD_MAX} signals that it has not waited for yet"
            )
            return Rejected(Conflict.code, f"{text}, which is the limit; send this one later")
        if table.durable.size_bytes + len(command.value) > limits.DURABLE_BYTES_MAX:
            return ALL_FULL
    with changing(table, task) as durable:
        durable.signals += (UnreadSignal(command.name, command.value, table.wall_now_ms),)
        table.mix(task.sequence, crc32c(command.name.encode()), crc32c(command.value))
        if is_awaited:
            table.take_out(task)
            _end_wait_if_satisfied(table, task, durable)
    if is_awaited:
        readiness.place(table, task)
    return Done(True, table.index)


def notify_watchers(table: Table) -> None:
    """Pass the outcomes of the tasks that the current entry finished to those that watch them."""
    watchers = table.durable.watchers
    finished = (event.ids for event in table.events if event.state in FINISHED_STATES)
    for task_id in [each for ids in finished for each in ids if each in watchers]:
        if (outcome := _outcome(table, task_id)) is None:
            continue  # It was dead, and has been retried.
        for sequence in sorted(watchers.pop(task_id, ())):
            task = table.tasks.objects[sequence]
            with changing(table, task) as durable:
                durable.set_child(task_id, outcome)
                table.mix(sequence, crc32c(task_id))
                is_woken = durable.wait is not None and _have_finished(table, durable, durable.wait)
                if is_woken:
                    table.take_out(task)
                    _end_wait_if_satisfied(table, task, durable)
            if is_woken:
                readiness.place(table, task)
            table.may_pause()


def watch(table: Table, task: TaskRecord, durable: Durable, ids: Sequence[bytes]) -> None:
    """Copy the outcomes of tasks, now or when they finish. A failed one may have been retried."""
    table.work += 3 * len(ids)
    for task_id in ids:
        known = (durable.children or {}).get(task_id)
        if known is not None and not table.tasks.find(task_id):
            continue
        if task_id in (durable.children or ()) and known is None:
            continue
        outcome = _outcome(table, task_id)
        durable.set_child(task_id, outcome)
        if outcome is None:
            table.durable.watchers.setdefault(task_id, set()).add(task.sequence)


def _outcome(table: Table, task_id: bytes) -> ChildOutcome | None:
    task = table.tasks.get_by_id(task_id)
    if task is None:
        return ChildOutcome(task_id, None)
    if task.state not in FINISHED_STATES:
        return None
    error = (
        task.history[-1].error[:_ERROR_CHARACTERS] if task.history and task.result is None else ""
    )
    is_tombstone = not task.sequence
    return ChildOutcome(task_id, task.state, task.result, error, is_tombstone)


def _have_finished(table: Table, durable: Durable, wait: Wait) -> bool:
    children = durable.children or {}
    table.work += len(wait.tasks) // 20
    # Tasks tend to finish in order, so an unfinished one is found sooner from the end.
    return bool(wait.tasks) and all(children[each] is not None for each in reversed(wait.tasks))


def _end_wait_if_satisfied(table: Table, task: TaskRecord, durable: Durable) -> None:
    """Record the signal or the tasks for which a task without a place waits, if they are there."""
    wait, now_ms = durable.wait, table.wall_now_ms
    assert wait is not None
    at = next((at for at, each in enumerate(durable.signals) if each.name in wait.signals), None)
    if at is not None:
        found = durable.signals[at]
        durable.signals = durable.signals[:at] + durable.signals[at + 1 :]
        step = durable.step_of_wait(StepKind.SIGNAL, now_ms, found.value, found.name)
    elif _have_finished(table, durable, wait):
        step = durable.step_of_wait(StepKind.TASKS, now_ms)
    else:
        return
    table.add_step(task, step)
    durable.clear_wait()
    task.not_before_at_ms = now_ms
