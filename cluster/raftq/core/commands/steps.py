"""The commands of durable tasks: recording a step, suspending, and signals."""

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Final

from google_crc32c import value as crc32c

from raftq.core.commands import readiness, settle
from raftq.core.commands.enqueue import enqueue_parts
from raftq.core.commands.enqueue_plan import rejection_of
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable, bytes_of, shared
from raftq.core.tasks.task import CANCELLED, LEASED, SettledBy, TaskRecord, is_final
from raftq.protocol import limits
from raftq.protocol.commands import Checkpoint, Signal, SuspendItem
from raftq.protocol.errors import (
    Conflict,
    InvalidRequest,
    LeaseLost,
    PayloadTooLarge,
    QueueFull,
    TaskCancelled,
    UnknownTask,
)
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.replies import Done, Enqueued, Rejected, SettledTask
from raftq.protocol.steps import ChildOutcome, Recorded, RecordedStep, StepKind, UnreadSignal, Wait

_NO_STEPS: Final = Durable()
_ERROR_CHARACTERS: Final = 1_000
_ALL_FULL: Final = Rejected(
    QueueFull.code,
    "the steps and signals of all tasks have reached their size limit: let some tasks finish, or "
    "discard dead ones",
    limits.RETRY_AFTER_MS,
)


@contextmanager
def _changing(table: Table, task: TaskRecord) -> Generator[Durable]:
    """Yield a task's durable state, and count the change of its size."""
    table.work += 20
    before = 0 if task.durable is None else task.durable.size_bytes
    if task.durable is None:
        table.tasks.own(task)
        task.durable = Durable()
    yield task.durable
    table.durable.size_bytes += task.durable.size_bytes - before


def checkpoint(table: Table, command: Checkpoint) -> Recorded | Rejected:
    """Record a step and enqueue its children. The first value of a name is kept."""
    task = table.by_token.get(command.token)
    if task is not None and task.state is CANCELLED and task.lease is not None:
        return Rejected(TaskCancelled.code, "the task was cancelled, so the step was not recorded")
    if task is None or task.state is not LEASED:
        return Rejected(LeaseLost.code, "the lease has ended, so the step was not recorded")
    if _is_being_checked(task):
        return Rejected(InvalidRequest.code, "the check of a prepared task cannot record steps")
    known = task.durable or _NO_STEPS
    if (earlier := known.step(command.name)) is not None:
        return Recorded(earlier, False)
    step = RecordedStep(command.name, StepKind.VALUE, table.wall_now_ms, command.value)
    children = sum([len(part.tasks) for part in command.follow_ups])
    if rejection := _limit_rejection(known, bytes_of(step), children):
        return rejection
    if table.durable.size_bytes + bytes_of(step) > limits.DURABLE_BYTES_MAX:
        return _ALL_FULL
    if children and (rejection := rejection_of(table, command.follow_ups)):
        return rejection
    with _changing(table, task) as durable:
        table.add_step(task, step)
        task.failures = task.crashes = 0  # Each step has its own attempts.
        if children:
            enqueued = enqueue_parts(table, command.follow_ups, passes_quotas=True)
            assert isinstance(enqueued, Enqueued), "validated children were rejected"
            _watch(table, task, durable, [each.id for each in enqueued.tasks])
    return Recorded(step, True)


def _is_being_checked(task: TaskRecord) -> bool:
    """Return whether a task is in its check queue. Its real run would inherit the check's steps."""
    return task.extras is not None and task.extras.home_queue is not None


def _limit_rejection(durable: Durable, step_bytes: int, children: int) -> Rejected | None:
    advice = "continue in a follow-up task"
    if len(durable.steps) >= limits.STEPS_MAX:
        return Rejected(InvalidRequest.code, f"a task can have {limits.STEPS_MAX} steps: {advice}")
    if len(durable.children or ()) + children > limits.STEP_CHILDREN_MAX:
        text = f"a task can start or wait for {limits.STEP_CHILDREN_MAX} tasks: {advice}"
        return Rejected(InvalidRequest.code, text)
    if durable.step_bytes + step_bytes > limits.STEP_BYTES_MAX:
        text = (
            f"the steps of this task would take {durable.step_bytes + step_bytes} bytes, and the "
            f"limit is {limits.STEP_BYTES_MAX}: store large values elsewhere and return a reference"
        )
        return Rejected(PayloadTooLarge.code, text)
    return None


def suspend(table: Table, item: SuspendItem) -> SettledTask:
    """End a lease without using up an attempt, and start a wait. It may end at once."""
    task = settle.task_of(table, item.token)
    if task is None or task.state is not LEASED:
        return settle.answer_retry(table, task, item.token, SettledBy.REQUEUE)
    if _is_being_checked(task):
        return SettledTask(None, InvalidRequest.code)
    known = task.durable or _NO_STEPS
    is_new = known.step(item.name) is None
    has_timeout = item.timeout_ms is not None or item.until_ms > 0
    if is_new:
        unwatched = len(set(item.tasks) - (known.children or {}).keys())
        if rejection := _limit_rejection(known, len(item.name), unwatched):
            return SettledTask(None, rejection.code)
        is_endless = not (has_timeout or item.signals or item.tasks)
        if is_endless or (item.signals and item.tasks) or task.id in item.tasks:
            return SettledTask(None, InvalidRequest.code)
    settle.release(table, task, SettledBy.REQUEUE)
    if is_new:
        now_ms, latest_ms = table.wall_now_ms, table.wall_now_ms + limits.DELAY_MS_MAX
        until_ms = max(now_ms + (item.timeout_ms or 0), item.until_ms) if has_timeout else latest_ms
        task.not_before_at_ms = min(until_ms, latest_ms)
        task.failures = task.crashes = 0
        with _changing(table, task) as durable:
            durable.wait = shared(Wait(item.name, item.signals, item.tasks, has_timeout))
            durable.wait_since_ms = 0 if until_ms == item.until_ms else now_ms
            table.mix_string(item.name)
            _watch(table, task, durable, item.tasks)
            _end_wait_if_satisfied(table, task, durable)
    readiness.place(table, task, at_front=True)
    return settle.answer(table, task, item.token, SettledBy.REQUEUE)


def signal(table: Table, command: Signal) -> Done | Rejected:
    task = table.tasks.get_by_id(command.id)
    if task is None:
        return Rejected(UnknownTask.code, "there is no such task, or it finished long ago")
    if is_final(task):
        return Rejected(Conflict.code, f"the task is {task.state}, so it cannot receive a signal")
    known = task.durable or _NO_STEPS
    is_awaited = known.wait is not None and command.name in known.wait.signals
    if not is_awaited:
        if len(known.signals) >= limits.SIGNALS_UNREAD_MAX:
            text = (
                f"the task has {limits.SIGNALS_UNREAD_MAX} signals that it has not waited for yet"
            )
            return Rejected(Conflict.code, f"{text}, which is the limit; send this one later")
        if table.durable.size_bytes + len(command.value) > limits.DURABLE_BYTES_MAX:
            return _ALL_FULL
    with _changing(table, task) as durable:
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
            with _changing(table, task) as durable:
                durable.set_child(task_id, outcome)
                table.mix(sequence, crc32c(task_id))
                is_woken = durable.wait is not None and _have_finished(table, durable, durable.wait)
                if is_woken:
                    table.take_out(task)
                    _end_wait_if_satisfied(table, task, durable)
            if is_woken:
                readiness.place(table, task)
            table.may_pause()


def _watch(table: Table, task: TaskRecord, durable: Durable, ids: Sequence[bytes]) -> None:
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
        step = RecordedStep(wait.name, StepKind.SIGNAL, now_ms, found.value, found.name)
    elif _have_finished(table, durable, wait):
        step = RecordedStep(wait.name, StepKind.TASKS, now_ms)
    else:
        return
    table.add_step(task, step)
    durable.wait, task.not_before_at_ms = None, now_ms


def restart_from(table: Table, task: TaskRecord, name: str) -> None:
    """Forget a step of a dead task and all later ones, with the signals that they received."""
    with _changing(table, task) as durable:
        durable.keep_steps([each.name for each in durable.steps].index(name))
        durable.restarts += 1
        table.mix(task.sequence, len(durable.steps))
