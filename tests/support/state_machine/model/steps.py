"""Steps, waits and signals."""

from msgspec.structs import astuple, replace
from tests.support.state_machine.model import children, settle
from tests.support.state_machine.model.enqueues import RejectedError, answer, carry_out, planned
from tests.support.state_machine.model.moves import notify_children, pass_gates, release, take_out
from tests.support.state_machine.model.world import CANCELLED, LEASED, SlowTask, World

from raftq.protocol import limits
from raftq.protocol.commands import (
    Checkpoint,
    ClosingWaitItem,
    RecordFailures,
    RecordStep,
    Signal,
    StartWaits,
    Suspend,
    SuspendItem,
    TimedFailures,
    TimedStep,
    WaitItem,
)
from raftq.protocol.replies import Done, Rejected, Settled, SettledTask
from raftq.protocol.steps import (
    FailedStep,
    PendingWait,
    Recorded,
    RecordedStep,
    StepKind,
    StepList,
    UnreadSignal,
    Wait,
)


def _step(task: SlowTask, name: str) -> RecordedStep | None:
    return next((each for each in task.steps if each.name == name), None)


def _exceeded(task: SlowTask, step_bytes: int, watched: int) -> str | None:
    """Return the error code if one more step would exceed a limit."""
    if len(task.steps) >= limits.STEPS_MAX or watched > limits.STEP_CHILDREN_MAX:
        return "invalid_request"
    step_bytes += sum(len(each.name) + len(each.value) for each in task.steps)
    return "payload_too_large" if step_bytes > limits.STEP_BYTES_MAX else None


def _recording(world: World, token: int) -> SlowTask | Rejected:
    """Return the task whose records a token may change. Only the holder of the lease can."""
    task = settle.held(world, token)
    if task is None or task.state is CANCELLED:
        return Rejected("lease_lost" if task is None else "cancelled", "")
    return task if task.home_queue is None else Rejected("invalid_request", "")


def _with_failures(world: World, task: SlowTask, new: list[FailedStep]) -> list[FailedStep]:
    """Return a task's failures after a command that records some."""
    failures, written = list(task.failed_steps), set()
    for failure in new:
        same = [each for each in failures if each.position == failure.position]
        if not same or same[0].is_replayed or not failure.is_replayed:
            at_ms = same[0].at_ms if same else world.wall_now_ms
            failures = [*(x for x in failures if x not in same), replace(failure, at_ms=at_ms)]
            written.add(failure.position)
    names = [each.name for each in new if not (each.is_replayed or each.note)]
    failures = [
        each
        for each in failures
        if each.is_replayed or each.note or each.name not in names or each.position in written
    ]
    return sorted(failures, key=lambda each: each.position)


def _notes_exceeded(task: SlowTask, failures: list[FailedStep], note: bytes) -> str | None:
    if len(failures) > limits.STEP_FAILURES_MAX:
        return "invalid_request"
    size_bytes = len(note) + sum(len(each.note) for each in task.steps + failures)
    size_bytes += sum(len((each.name + each.error).encode()) for each in failures)
    return "payload_too_large" if size_bytes > limits.STEP_NOTES_BYTES_MAX else None


def record_failures(world: World, command: RecordFailures) -> Done | Rejected:
    task = _recording(world, command.token)
    if isinstance(task, Rejected):
        return task
    failures = _with_failures(world, task, command.failures)
    if code := _notes_exceeded(task, failures, b""):
        return Rejected(code, "")
    before = (task.failed_steps, task.escaped_wait, task.divergence)
    task.failed_steps, task.escaped_wait = failures, command.escaped_wait or task.escaped_wait
    if command.divergence is not None:
        task.divergence = command.divergence
    return Done((task.failed_steps, task.escaped_wait, task.divergence) != before, world.index)


def checkpoint(world: World, command: RecordStep) -> Recorded | Rejected:
    """Record a step with its children and failures, or none of them."""
    task = _recording(world, command.token)
    if isinstance(task, Rejected):
        return task
    if earlier := _step(task, command.name):
        reply = record_failures(world, RecordFailures(command.token, command.failures))
        return reply if isinstance(reply, Rejected) else Recorded(earlier, False)
    spawned = sum(len(part.tasks) for part in command.follow_ups)
    if code := _exceeded(task, len(command.name) + len(command.value), len(task.watched) + spawned):
        return Rejected(code, "")
    failures = _with_failures(world, task, command.failures)
    if code := _notes_exceeded(task, failures, command.note):
        return Rejected(code, "")
    if spawned > limits.FOLLOW_UPS_MAX:
        return Rejected("invalid_request", "")
    try:
        plan = planned(world, command.follow_ups, None, limits.QUEUES_RESERVED)
    except RejectedError as rejection:
        return Rejected(rejection.code, "")
    step = RecordedStep(command.name, StepKind.VALUE, world.wall_now_ms, command.value)
    step = replace(step, position=command.position, note=command.note)
    task.steps.append(step)
    task.failed_steps = failures
    task.failures = task.crashes = 0
    carry_out(world, plan)
    notify_children(world)
    children.watch(world, task, [answer(world, each).id for each in plan])
    return Recorded(step, True)


def suspend(world: World, item: WaitItem) -> SettledTask:
    task = settle.held(world, item.token)
    if task is None:
        return settle.repeated(world, item.token, "requeue")
    if task.state is CANCELLED:
        return settle.stop(world, task)
    is_new = item.is_backoff or _step(task, item.name) is None
    if code := "invalid_request" if task.home_queue else is_new and _wait_error(task, item):
        return SettledTask(None, code)
    if is_new and children.is_deadlock(world, task, item):
        return SettledTask(None, "conflict")
    release(world, task, "requeue")
    task.is_resuming = True
    if is_new:
        now_ms, has_timeout = world.wall_now_ms, _has_timeout(item)
        task.not_before_at_ms = now_ms + limits.DELAY_MS_MAX
        if has_timeout:
            task.not_before_at_ms = max(now_ms + (item.timeout_ms or 0), item.until_ms)
        task.wait = Wait(
            item.name, item.signals, item.tasks, has_timeout, item.is_first, item.is_backoff
        )
        task.wait_fields = (item.position, item.note)
        task.has_new_waits |= item.is_first or item.is_backoff
        if not item.is_backoff:
            task.failures = task.crashes = 0
        if item.signals and not item.is_backoff:
            task.closing_wait = item.name if isinstance(item, ClosingWaitItem) else ""
            task.has_new_waits |= bool(task.closing_wait)
        children.watch(world, task, item.tasks)
        if step := _arrived(world, task):
            _end_wait(world, task, step)
    pass_gates(world, task, 3, is_back=True)
    return settle.store_response(world, item.token, "requeue", task)


def _has_timeout(item: SuspendItem) -> bool:
    return item.timeout_ms is not None or item.until_ms > 0


def _wait_error(task: SlowTask, item: WaitItem) -> str | None:
    if item.is_backoff:
        is_delay = _has_timeout(item) and not (item.signals or item.tasks or item.is_first)
        return None if is_delay else "invalid_request"
    can_end = (_has_timeout(item) or item.signals or item.tasks) and task.new.id not in item.tasks
    is_valid = can_end and (item.is_first or not (item.signals and item.tasks))
    exceeded = _exceeded(task, len(item.name), len({*task.watched, *item.tasks}))
    exceeded = exceeded or _notes_exceeded(task, task.failed_steps, item.note)
    return exceeded or (None if is_valid else "invalid_request")


def _arrived(world: World, task: SlowTask) -> RecordedStep | None:
    """Return the step that ends a task's wait before its timeout, and consume its signal."""
    wait, now_ms = task.wait, world.wall_now_ms
    events = [((x.at_ms, x.index), x) for x in task.signals if x.name in wait.signals][:1]
    request = task.cancellation
    is_signal_earlier = (
        request and events and task.signals.index(events[0][1]) < request.signals_before
    )
    if request and not (request.is_delivered or is_signal_earlier or wait.is_backoff):
        request.is_delivered = True
        return RecordedStep(wait.name, StepKind.TIMEOUT, now_ms, b"", "cancel")
    if wait.is_first:
        events += [(task.arrivals[each], each) for each in wait.tasks if task.watched[each]]
    _, first = min(events, key=lambda event: event[0], default=(None, None))
    if isinstance(first, UnreadSignal):
        if is_signal_earlier:
            request.signals_before -= 1
        task.signals.remove(first)
        return RecordedStep(wait.name, StepKind.SIGNAL, now_ms, first.value, first.name)
    if first:
        children.read(world, task, [first])
        return RecordedStep(wait.name, StepKind.TASKS, now_ms, first)
    if not wait.tasks or not all(task.watched[each] for each in wait.tasks):
        return None
    for each in wait.tasks:
        children.refresh(world, task, each)
    if not all(task.watched[each] for each in wait.tasks):
        return None
    children.read(world, task, wait.tasks)
    return RecordedStep(wait.name, StepKind.TASKS, now_ms)


def _end_wait(world: World, task: SlowTask, step: RecordedStep) -> None:
    position, note = task.wait_fields
    task.steps.append(replace(step, position=position, note=note))
    task.wait, task.not_before_at_ms = None, world.wall_now_ms


def wake(world: World, task: SlowTask) -> None:
    if task.wait is not None and (step := _arrived(world, task)):
        take_out(world, task)
        _end_wait(world, task, step)
        pass_gates(world, task, 3, is_at_start=True)


def signal(world: World, command: Signal) -> Done | Rejected:
    task = world.find_over(command.id)
    if task is None:
        return Rejected("unknown_task", "")
    is_awaited = task.wait is not None and command.name in task.wait.signals
    is_full = len(task.signals) >= limits.SIGNALS_UNREAD_MAX and not is_awaited
    if task.is_final or task.is_closed or is_full:
        return Rejected("conflict", "")
    task.signals.append(UnreadSignal(command.name, command.value, world.wall_now_ms, world.index))
    if is_awaited:
        wake(world, task)
    return Done(True, world.index)


def notify_watchers(world: World) -> None:
    """Pass on the outcomes that an entry has changed. This runs at its end."""
    for state, _, child_id in list(world.events):
        for task in world.tasks:
            if state is not LEASED and children.may_change(task, child_id):
                was_unfinished = task.watched[child_id] is None
                children.update(world, task, child_id)
                if task.watched[child_id] or not was_unfinished:
                    wake(world, task)


def listed(task: SlowTask) -> StepList:
    until_ms = task.not_before_at_ms if task.wait and task.wait.has_timeout else None
    finished = children.listed(task)
    is_open = task.wait is not None and not task.wait.is_backoff
    position, note = task.wait_fields if is_open else (0, b"")
    return StepList(
        task.new.id,
        task.steps,
        task.wait,
        until_ms,
        task.signals,
        finished,
        task.restarts,
        task.failed_steps,
        task.divergence,
        task.rounds,
        task.is_closed,
        task.cancellation is not None,
        (task.cancellation and task.cancellation.by_ms) or None,
        [PendingWait(*astuple(task.wait)[:4], note)] if is_open else [],
        position,
    )


def _suspend_all(world: World, command: Suspend | StartWaits) -> Settled:
    items = [WaitItem(*astuple(each)) for each in command.items]
    return Settled([suspend(world, each) for each in items], world.index)


RULES = {
    Checkpoint: lambda world, command: checkpoint(world, RecordStep(*astuple(command))),
    RecordStep: checkpoint,
    RecordFailures: record_failures,
    TimedStep: checkpoint,
    TimedFailures: record_failures,
    Suspend: _suspend_all,
    StartWaits: _suspend_all,
    Signal: signal,
}
