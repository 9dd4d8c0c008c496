"""Rounds, graceful cancellation, and signals that start a task."""

from dataclasses import replace

from tests.support.state_machine.model import control, enqueues, moves, settle, steps
from tests.support.state_machine.model.world import (
    CANCELLED,
    DEAD,
    FINISHED_STATES,
    SlowCancellation,
    SlowTask,
    World,
)

from raftq.protocol import limits
from raftq.protocol.commands import (
    AgainItem,
    CancelledItem,
    EndRuns,
    RequestCancel,
    Signal,
    SignalWithStart,
)
from raftq.protocol.replies import Enqueued, EnqueuedTask, Rejected, Settled, SettledTask


def _end_run(world: World, item) -> SettledTask:
    if not isinstance(item, AgainItem | CancelledItem):
        return steps.suspend(world, item)
    task = settle.held(world, item.token)
    if task is None:
        return settle.repeated(world, item.token, "requeue")
    if task.state is CANCELLED:
        return settle.stop(world, task)
    if isinstance(item, AgainItem):
        return _again(world, task, item)
    moves.cancel(world, task)
    settle.stop(world, task)
    return settle.store_response(world, item.token, "requeue", task)


def _again(world: World, task: SlowTask, item: AgainItem) -> SettledTask:
    if task.home_queue or sum(len(x.tasks) for x in item.follow_ups) > limits.FOLLOW_UPS_MAX:
        return SettledTask(None, "invalid_request")
    holders = [each.number for each in world.uniques if each.key == task.options.unique_key]
    if task.is_closed and holders not in ([], [task.number]):
        return SettledTask(None, "key_taken")
    try:
        plan = enqueues.planned(world, item.follow_ups, None, limits.QUEUES_RESERVED)
    except enqueues.RejectedError as rejection:
        return SettledTask(None, rejection.code)
    moves.release(world, task, "requeue")
    moves.drop_steps(world, task)
    task.rounds, task.restarts, task.round_payload = (
        task.rounds + 1,
        task.restarts + 1,
        item.payload,
    )
    task.failures = task.crashes = 0
    task.not_before_at_ms, task.has_new_waits = world.wall_now_ms, True
    moves.pass_gates(world, task, 3)
    enqueues.carry_out(world, plan)
    if item.follow_ups:
        moves.notify_children(world)
    if world.where(lambda x: task.new.id in x.predecessors and x.state not in FINISHED_STATES):
        moves.cancel(world, task)
    return settle.store_response(world, item.token, "requeue", task)


def _request_cancel(world: World, command: RequestCancel) -> SettledTask:
    task = world.find_over(command.id)
    if task is not None and task.state is DEAD and task.is_mid_run:
        return SettledTask(DEAD, "conflict")
    if task is None or task.state in FINISHED_STATES or not task.token or task.home_queue:
        return control.cancel(world, command.id)
    by_ms = world.wall_now_ms + command.grace_ms
    request = task.cancellation or SlowCancellation(command.grace_ms, by_ms, len(task.signals))
    grace_ms, by_ms = min(request.grace_ms, command.grace_ms), min(request.by_ms, by_ms)
    task.cancellation, task.has_new_waits = replace(request, grace_ms=grace_ms, by_ms=by_ms), True
    if task.wait is not None and not request.is_delivered:
        steps.wake(world, task)
    return SettledTask(task.state)


def end_grace_periods(world: World) -> None:
    due = world.where(lambda x: x.cancellation and 0 < x.cancellation.by_ms <= world.wall_now_ms)
    for task in sorted(due, key=lambda each: (each.cancellation.by_ms, each.number)):
        task.cancellation.by_ms = 0
        if task.state is not DEAD:
            moves.cancel(world, task)


def _signal_with_start(world: World, command: SignalWithStart) -> Enqueued | Rejected:
    queue, (new,) = command.parts[0].queue, command.parts[0].tasks
    wanted = SlowTask(0, new, "", 0, 0, 0, 0)
    if wanted.options.debounce_key is not None:
        return Rejected("invalid_request", "")
    if (task := world.find_over(new.id)) is not None:
        is_same_queue = queue in (task.queue, task.home_queue, task.first_queue)
        if not is_same_queue or task.name not in (wanted.name, None):
            return Rejected("conflict", "")
        started = Enqueued([EnqueuedTask(new.id, task.state, False)], world.index)
    else:
        before = list(world.uniques)
        if wanted.options.on_conflict == "existing":
            world.uniques = [x for x in before if not _is_succeeded(world, x, wanted)]
        if isinstance(started := enqueues.enqueue(world, command.parts), Rejected):
            world.uniques = before
            return started
        holder = world.find_over(started.tasks[0].id)
        if holder is not None and holder.name not in (wanted.name, None):
            return Rejected("key_taken", "")
    done = steps.signal(world, Signal(started.tasks[0].id, command.name, command.value))
    return done if isinstance(done, Rejected) else started


def _is_succeeded(world: World, unique, wanted: SlowTask) -> bool:
    is_wanted = unique.key == wanted.options.unique_key and not unique.until_ms
    return is_wanted and world.holder(unique).is_closed


RULES = {
    EndRuns: lambda world, x: Settled([_end_run(world, item) for item in x.items], world.index),
    RequestCancel: lambda world, x: Settled([_request_cancel(world, x)], world.index),
    SignalWithStart: _signal_with_start,
}
