"""The waits of durable tasks: suspending, and the signals and outcomes that end a wait."""

from typing import Final

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import child_outcomes, readiness, settle, timeline
from raftq.core.commands.durable_rules import (
    ALL_FULL,
    NO_STEPS,
    changing,
    is_being_checked,
    limit_rejection,
    note_rejection,
)
from raftq.core.queries.deadlocks import deadlock_of
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable, shared
from raftq.core.tasks.task import LEASED, SCHEDULED, SettledBy, TaskRecord, is_closed, is_final
from raftq.protocol import limits
from raftq.protocol.commands import WAITING, ClosingWaitItem, Signal, SuspendItem, WaitItem
from raftq.protocol.errors import (
    Conflict,
    InvalidRequest,
    UnknownTask,
)
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.replies import Done, Rejected, SettledTask
from raftq.protocol.steps import CANCEL_REQUEST, StepKind, UnreadSignal, Wait
from raftq.protocol.versions import ENTRY_VERSION_8

_OUTCOME_CHANGES: Final = (*FINISHED_STATES, *WAITING)
"""The states in which a task finishes, or comes back after it has failed."""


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
    has_new_rules = table.entry_version >= ENTRY_VERSION_8
    if is_new and has_new_rules and (deadlock := deadlock_of(table, task, item)):
        return SettledTask(None, Conflict.code, deadlock)
    if is_new:
        timeline.note_suspension(table, task, item)
    else:
        timeline.note_lease(table, task, "requeued")
    settle.release(table, task, SettledBy.REQUEUE)
    if is_new:
        _start_wait(table, task, item)
    assert task.durable is not None
    task.durable.is_resuming = has_new_rules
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
    is_mixed = item.signals and item.tasks and not item.is_first
    if is_endless or is_mixed or task.id in item.tasks:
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
            if item.signals and (durable.lifecycle or isinstance(item, ClosingWaitItem)):
                durable.note_signal_wait(item.name, is_closing=isinstance(item, ClosingWaitItem))
                table.mix(isinstance(item, ClosingWaitItem))
            child_outcomes.watch(table, task, durable, item.tasks, is_first=item.is_first)
            _end_wait_if_satisfied(table, task, durable)


def signal(table: Table, command: Signal) -> Done | Rejected:
    task = table.tasks.get_by_id(command.id)
    if task is None:
        return Rejected(UnknownTask.code, "there is no such task, or it finished long ago")
    if is_final(task):
        return Rejected(Conflict.code, f"the task is {task.state}, so it cannot receive a signal")
    known = task.durable or NO_STEPS
    if known.lifecycle is not None and is_closed(task):
        return Rejected(Conflict.code, "the task is ending, because no signal had arrived in time")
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
        index = table.index if table.entry_version >= ENTRY_VERSION_8 else 0
        durable.signals += (UnreadSignal(command.name, command.value, table.wall_now_ms, index),)
        table.mix(task.sequence, crc32c(command.name.encode()), crc32c(command.value))
        if is_awaited:
            table.take_out(task)
            _end_wait_if_satisfied(table, task, durable)
    if is_awaited:
        readiness.place(table, task)
    return Done(True, table.index)


def wake_for_cancellation(table: Table, task: TaskRecord) -> None:
    """End a task's wait with its cancellation request. A step's backoff is never interrupted."""
    known = task.durable or NO_STEPS
    if known.wait is None or known.wait.is_backoff or task.state is not SCHEDULED:
        return
    if known.cancellation is not None and not known.cancellation.is_delivered:
        table.take_out(task)
        with changing(table, task) as durable:
            _end_wait_if_satisfied(table, task, durable)
        readiness.place(table, task)


def notify_watchers(table: Table) -> None:
    """Pass the outcomes that the current entry changed to the tasks that watch them."""
    watchers = table.durable.watchers
    states = _OUTCOME_CHANGES if table.entry_version >= ENTRY_VERSION_8 else FINISHED_STATES
    changed = (event.ids for event in table.events if event.state in states)
    for task_id in [each for ids in changed for each in ids if each in watchers]:
        child = table.tasks.get_by_id(task_id)
        is_unfinished = child is not None and child.state not in FINISHED_STATES
        for sequence in sorted(watchers.get(task_id, ())):
            task = table.tasks.objects[sequence]
            assert task.durable is not None and task.durable.children is not None
            table.work += 1
            if not (is_unfinished and task.durable.children[task_id] is None):
                _notify(table, task, task_id)
            table.may_pause()


def _notify(table: Table, task: TaskRecord, child_id: bytes) -> None:
    with changing(table, task) as durable:
        child_outcomes.update(table, task, durable, child_id)
        table.mix(task.sequence, crc32c(child_id))
        is_woken = _is_satisfied(table, task, durable)
        if is_woken:
            table.take_out(task)
            _end_wait_if_satisfied(table, task, durable)
    if is_woken:
        readiness.place(table, task)


def _is_satisfied(table: Table, task: TaskRecord, durable: Durable) -> bool:
    """Return whether the outcomes of tasks end the current wait."""
    wait = durable.wait
    if wait is None or not wait.tasks:
        return False
    if not wait.is_first:
        return child_outcomes.have_finished(table, task, durable, wait.tasks)
    table.work += len(wait.tasks) // 20
    return any((durable.children or {})[each] is not None for each in wait.tasks)


def _end_wait_if_satisfied(table: Table, task: TaskRecord, durable: Durable) -> None:
    """Record what ends the wait of a task without a place, if it has happened."""
    wait, now_ms = durable.wait, table.wall_now_ms
    assert wait is not None
    at = next((at for at, each in enumerate(durable.signals) if each.name in wait.signals), None)
    found = None if at is None else durable.signals[at]
    request = durable.lifecycle and durable.lifecycle.cancellation
    if request and not request.is_delivered and (at is None or at >= request.signals_before):
        request.is_delivered = True
        step = durable.step_of_wait(StepKind.TIMEOUT, now_ms, signal=CANCEL_REQUEST)
    elif wait.is_first and (winner := _winning_task(durable, wait, found)) is not None:
        child_outcomes.mark_read(table, task, durable, [winner], wait.name)
        step = durable.step_of_wait(StepKind.TASKS, now_ms, winner)
    elif at is not None and found is not None:
        durable.take_signal(at)
        step = durable.step_of_wait(StepKind.SIGNAL, now_ms, found.value, found.name)
    elif _is_satisfied(table, task, durable):
        child_outcomes.mark_read(table, task, durable, wait.tasks, wait.name)
        step = durable.step_of_wait(StepKind.TASKS, now_ms)
    else:
        return
    table.add_step(task, step)
    durable.clear_wait()
    task.not_before_at_ms = now_ms


def _winning_task(durable: Durable, wait: Wait, signal: UnreadSignal | None) -> bytes | None:
    """Return the task that finished first, unless the signal came before it.

    Outcomes are copied at the end of an entry, so a signal of the same entry wins. Among the tasks
    of one entry, the order of the wait's list decides.
    """

    def moment(task_id: bytes) -> tuple[int, int]:
        arrival = durable.arrival(task_id)
        return (0, 0) if arrival is None else (arrival.at_ms, arrival.index)

    finished = [each for each in wait.tasks if (durable.children or {})[each] is not None]
    first = min(finished, key=moment, default=None)
    if first is None or (signal is not None and (signal.at_ms, signal.index) <= moment(first)):
        return None
    return first
