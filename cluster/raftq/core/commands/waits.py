"""The waits of durable tasks: suspending, and the signals and outcomes that end a wait.

A task can have several waits open, and the first event ends one of them. A wait with `is_first` is
a race between its tasks and signals. A *position* orders the steps and failures of a run.
"""

from typing import Final

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import child_outcomes, open_waits, readiness, settle, steps, timeline
from raftq.core.commands.durable_rules import (
    ALL_FULL,
    NO_STEPS,
    changing,
    is_being_checked,
    is_for_worker,
    is_release,
    limit_rejection,
    note_rejection,
)
from raftq.core.queries.deadlocks import deadlock_of
from raftq.core.state.refined_states import needed_code
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable, Overtaking, shared
from raftq.core.tasks.task import LEASED, SCHEDULED, SettledBy, TaskRecord, is_closed, is_final
from raftq.protocol import limits
from raftq.protocol.commands import (
    WAITING,
    AnyWaitItem,
    EndWait,
    OpenWait,
    Signal,
    SuspendItem,
    WaitItem,
    waits_of,
)
from raftq.protocol.errors import Conflict, InvalidRequest, UnknownTask
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.replies import Done, Rejected, SettledTask
from raftq.protocol.steps import (
    CANCEL_REQUEST,
    RecordedStep,
    StepKind,
    UnreadSignal,
    Wait,
    WaitEnded,
)
from raftq.protocol.versions import Since

_OUTCOME_CHANGES: Final = (*FINISHED_STATES, *WAITING)
"""The states in which a task finishes, or comes back after it has failed."""
_MALFORMED: Final = Rejected(
    InvalidRequest.code,
    "each wait needs its own name and something that can end it, other than the task itself",
)


def suspend(table: Table, item: SuspendItem) -> SettledTask:
    """End a lease without using up an attempt, and start a wait. It may end at once."""
    task = settle.task_of(table, item.token)
    if task is None or task.state is not LEASED:
        return settle.answer_retry(table, task, item.token, SettledBy.REQUEUE)
    if is_being_checked(task):
        return SettledTask(None, InvalidRequest.code)
    known, waits = task.durable or NO_STEPS, waits_of(item)
    if _is_malformed(item):
        return SettledTask(None, _MALFORMED.code, _MALFORMED.message)
    wait = open_waits.union(item.name, waits)
    if isinstance(item, WaitItem) and item.is_backoff:
        wait = structs.replace(wait, is_backoff=True)
    is_new = wait.is_backoff or _recorded(known, waits) is None
    if is_new and (rejection := _rejection(task, wait, waits)):
        message = rejection.message if isinstance(item, AnyWaitItem) else ""
        return SettledTask(None, rejection.code, message)
    checks_deadlocks = table.entry_version >= Since.DEADLOCK_CHECKS
    if is_new and checks_deadlocks and (deadlock := deadlock_of(table, task, waits)):
        return SettledTask(None, Conflict.code, deadlock)
    if is_new:
        timeline.note_suspension(table, task, wait)
    else:
        timeline.note_lease(table, task, "requeued")
    settle.release(table, task, SettledBy.REQUEUE)
    if is_new:
        position = item.position if isinstance(item, WaitItem | AnyWaitItem) else 0
        _start_wait(table, task, wait, waits, position)
    assert task.durable is not None
    task.durable.is_resuming = table.entry_version >= Since.RESUMING_LEASES
    readiness.place(table, task, at_front=True)
    return settle.answer(table, task, item.token, SettledBy.REQUEUE)


def end_wait(table: Table, command: EndWait) -> WaitEnded | Rejected:
    """Record the outcome of a wait that can end at once, without suspending the task.

    The reply has the step that ended it, or None if it cannot end yet. The wait starts and ends as
    in a suspension, which overwrites the task's start time, so that time is restored afterwards.
    """
    if _is_malformed(command):
        return _MALFORMED
    task = steps.leased_task(table, command.token)
    if isinstance(task, Rejected):
        return task
    known, waits, position = task.durable or NO_STEPS, command.waits, command.position
    if (earlier := _recorded(known, waits)) is not None:
        return WaitEnded(earlier)
    union = open_waits.union(command.name, waits)
    if rejection := _rejection(task, union, waits):
        return rejection
    if _is_outdated(known, command) or not open_waits.would_end(table, known, waits):
        return WaitEnded(None)
    timeline.note_wait(table, task, position, table.wall_now_ms)
    saved_start_ms = task.not_before_at_ms
    _start_wait(table, task, union, waits, position)
    assert task.durable is not None and task.not_before_at_ms <= table.wall_now_ms
    readiness.time_out(table, task, task.durable)  # Does nothing if an event has ended the wait.
    task.not_before_at_ms = saved_start_ms
    return WaitEnded(task.durable.steps[-1])


def _is_outdated(known: Durable, command: EndWait) -> bool:
    """Return whether a command is late: its position is taken, or one of its waits is cancelled."""
    position, failures = command.position, known.failures or {}
    has_step = position > 0 and position in [step.position for step in known.steps]
    # A worker records the cancellation of a wait as a failure with the wait's name.
    cancelled = {failure.name for failure in failures.values() if failure.position > position}
    is_cancelled = any([wait.name in cancelled for wait in command.waits])
    return has_step or position in failures or is_cancelled


def _recorded(known: Durable, waits: list[OpenWait]) -> RecordedStep | None:
    names = {each.name for each in waits}
    return next((step for step in known.steps if step.name in names), None)


def _is_malformed(item: SuspendItem) -> bool:
    """Return whether an item with several waits is invalid.

    The waits need unique names, including `item.name`. The item's own event fields must be unset.
    """
    if not isinstance(item, AnyWaitItem):
        return False
    names = {each.name for each in item.waits}
    has_events = bool(item.timeout_ms is not None or item.until_ms or item.signals or item.tasks)
    return has_events or item.name not in names or len(names) < len(item.waits)


def _rejection(task: TaskRecord, union: Wait, waits: list[OpenWait]) -> Rejected | None:
    """Reject new waits that are malformed or exceed a limit. `union` merges all `waits`."""
    if union.is_backoff:  # It records no step, so no limit applies.
        is_valid = union.has_timeout and not (union.signals or union.tasks or union.is_first)
        return None if is_valid else _MALFORMED
    known = task.durable or NO_STEPS
    new_children = len(set(union.tasks) - (known.children or {}).keys())
    step_bytes = max([len(each.name) for each in waits])  # Only the winner is recorded as a step.
    rejection = limit_rejection(known, step_bytes, new_children)
    if rejection := rejection or note_rejection(known, sum([len(each.note) for each in waits])):
        return rejection
    is_endless = not all([each.has_timeout or each.signals or each.tasks for each in waits])
    joins_with_signals = any([each.signals and each.tasks and not each.is_first for each in waits])
    return _MALFORMED if is_endless or joins_with_signals or task.id in union.tasks else None


def _start_wait(
    table: Table, task: TaskRecord, union: Wait, waits: list[OpenWait], position: int
) -> None:
    """Store a task's new waits, and end one if its event has already happened.

    `union` merges the signals and tasks of all `waits`. Usually `first_wait` is the only one, and
    sets the timer. Concurrent waits get timers in `durable.open_waits`, which override it.
    """
    first_wait = waits[0]
    now_ms, latest_ms = table.wall_now_ms, table.wall_now_ms + limits.DELAY_MS_MAX
    if first_wait.has_timeout:
        until_ms = max(now_ms + (first_wait.timeout_ms or 0), first_wait.until_ms)
    else:
        until_ms = latest_ms
    task.not_before_at_ms = min(until_ms, latest_ms)  # The task's start time is the wait's timer.
    with changing(table, task) as durable:
        durable.wait = shared(union)
        # 0 means that the wait ends at a timestamp, which a step of the clock must not move.
        durable.wait_since_ms = 0 if until_ms == first_wait.until_ms else now_ms
        table.mix_string(union.name + "".join((union.value_types or {}).values()))
        if union.is_first or union.is_backoff:
            durable.has_raced_or_backed_off = True
            table.mix(union.is_first, union.is_backoff)
        if union.is_backoff:
            return  # It needs only the timer, and keeps the count of failed attempts.
        task.failures = task.crashes = 0
        durable.wait_position = position
        # A wait that was open together with others before keeps its running timer.
        if len(waits) > 1 or union.name in [each.name for each in durable.open_waits]:
            open_waits.start(table, durable, waits)
            task.not_before_at_ms = durable.wake_at_ms(latest_ms)
        else:
            durable.wait_note = first_wait.note
            is_listening = union.signals and not is_release(table, union.signals[0])
            if is_listening and (durable.lifecycle or first_wait.is_closing):
                # The latest wait for signals decides whether the task stops accepting them.
                durable.note_signal_wait(union.name, is_closing=first_wait.is_closing)
                table.mix(first_wait.is_closing)
        for each in waits:
            child_outcomes.watch(table, task, durable, each.tasks, is_first=each.is_first)
        _end_wait_if_satisfied(table, task, durable)


def signal(table: Table, command: Signal) -> Done | Rejected:
    task = table.tasks.get_by_id(command.id)
    if task is None:
        return Rejected(UnknownTask.code, "there is no such task, or it finished long ago")
    if is_final(task):
        return Rejected(Conflict.code, f"the task is {task.state}, so it cannot receive a signal")
    known = task.durable or NO_STEPS
    is_request = is_for_worker(table, command.name)
    if known.lifecycle is not None and is_closed(task) and not is_request:
        return Rejected(Conflict.code, "the task is ending, because no signal had arrived in time")
    is_awaited = known.wait is not None and command.name in known.wait.signals
    if not is_awaited:
        if len(known.signals) >= limits.SIGNALS_UNREAD_MAX and not is_request:
            text = (
                f"the task has {limits.SIGNALS_UNREAD_MAX} signals that it has not waited for yet"
            )
            return Rejected(Conflict.code, f"{text}, which is the limit; send this one later")
        if table.durable.size_bytes + len(command.value) > limits.DURABLE_BYTES_MAX:
            return ALL_FULL
    with changing(table, task) as durable:
        if is_request and command.name in (names := [each.name for each in durable.signals]):
            durable.take_signal(names.index(command.name))  # Workers ignore an outdated request.
        index = table.index if table.entry_version >= Since.ARRIVAL_ORDER else 0
        durable.signals += (UnreadSignal(command.name, command.value, table.wall_now_ms, index),)
        table.mix(task.sequence, crc32c(command.name.encode()), crc32c(command.value))
        if is_awaited:
            table.take_out(task)
            _end_wait_if_satisfied(table, task, durable)
    if is_awaited:
        readiness.place(table, task)
    elif is_release(table, command.name) and needed_code(task):
        table.take_out(task)
        task.not_before_at_ms = table.wall_now_ms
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
    states = _OUTCOME_CHANGES if table.entry_version >= Since.RETRIED_CHILDREN else FINISHED_STATES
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
    if durable.open_waits and durable.awaited():
        return open_waits.winner(table, task, durable) is not None
    return durable.wait is not None and child_outcomes.satisfy(table, task, durable, durable.wait)


def _end_wait_if_satisfied(table: Table, task: TaskRecord, durable: Durable) -> None:
    """Record what ends the wait of a task without a place, if it has happened.

    The cases are, in order: a cancellation request that no awaited signal precedes, the task that
    wins a race, the oldest awaited signal, and a join whose tasks have all finished.
    """
    if durable.open_waits and durable.awaited():
        won, is_timer = open_waits.winner(table, task, durable) or (None, False)
        if won is None:
            return
        open_waits.narrow(table, task, durable, won)
        if is_timer:  # The caller places the task, which records the timeout.
            task.not_before_at_ms = table.wall_now_ms
            return
    wait, now_ms = durable.wait, table.wall_now_ms
    assert wait is not None
    at = next((at for at, each in enumerate(durable.signals) if each.name in wait.signals), None)
    found = None if at is None else durable.signals[at]
    request = durable.lifecycle and durable.lifecycle.cancellation
    if request and found and is_release(table, found.name):
        request = None  # It is left for one of the task's own waits.
    event = None
    if request and not request.is_delivered and (at is None or at >= request.signals_before):
        request.is_delivered = True
        step = durable.step_of_wait(StepKind.TIMEOUT, now_ms, signal=CANCEL_REQUEST)
    elif wait.is_first and (winner := _winning_task(durable, wait, found)) is not None:
        child_outcomes.mark_read(table, task, durable, [winner], wait.name)
        step = durable.step_of_wait(StepKind.TASKS, now_ms, winner)
        moment = durable.moment(winner)
        event = Overtaking(sum([(x.at_ms, x.index) <= moment for x in durable.signals]))
    elif at is not None and found is not None:
        durable.take_signal(at)
        step = durable.step_of_wait(StepKind.SIGNAL, now_ms, found.value, found.name)
        event = Overtaking(at, found.at_ms, found.index)
    elif child_outcomes.satisfy(table, task, durable, wait):
        child_outcomes.mark_read(table, task, durable, wait.tasks, wait.name)
        step = durable.step_of_wait(StepKind.TASKS, now_ms)
    else:
        return
    table.add_step(task, step, event)
    durable.clear_wait()
    task.not_before_at_ms = now_ms


def _winning_task(durable: Durable, wait: Wait, signal: UnreadSignal | None) -> bytes | None:
    """Return the task that finished first, unless the signal came before it.

    Outcomes are copied at the end of an entry, so a signal of the same entry wins. Among the tasks
    of one entry, the order of the wait's list decides.
    """
    finished = [each for each in wait.tasks if (durable.children or {})[each] is not None]
    first = min(finished, key=durable.moment, default=None)
    if first is None or signal is None:
        return first
    return first if durable.moment(first) < (signal.at_ms, signal.index) else None
