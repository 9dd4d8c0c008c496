"""Cancel, confirm, edit, bulk actions and settings."""

from msgspec import UNSET, structs
from tests.support.state_machine.model import debounce, moves, task_limits
from tests.support.state_machine.model.lanes import end_reservations
from tests.support.state_machine.model.lines import change, to_back
from tests.support.state_machine.model.moves import end, pass_gates, release, take_out
from tests.support.state_machine.model.world import (
    CANCELLED,
    DEAD,
    DONE,
    EXPIRED,
    FOR_GOOD,
    LEASED,
    READY,
    WAITING,
    SlowTask,
    World,
)

from raftq.protocol import limits
from raftq.protocol.commands import ChosenSweep, Edit, SetQueue, Sweep
from raftq.protocol.fields import SweepAction
from raftq.protocol.options import QueueChanges, QueueSettings, Quota, TaskFilter
from raftq.protocol.replies import Done, Rejected, Settled, SettledTask, Swept

UNKNOWN = SettledTask(None, "unknown_task")


def cancel(world: World, task_id: bytes) -> SettledTask:
    """Cancel a task that waits, is leased or is dead."""
    task = world.find_over(task_id)
    if task is None:
        return UNKNOWN
    if task.state in (DONE, EXPIRED):
        return SettledTask(task.state, "conflict")
    if not task.is_final:
        moves.cancel(world, task)
        moves.notify_children(world)
    return SettledTask(CANCELLED)


def confirm(world: World, task_id: bytes) -> SettledTask:
    task = world.find_over(task_id)
    if task is None:
        return UNKNOWN
    is_confirmed = task.options.confirm_within_ms and not task.is_unconfirmed
    if task.state in (CANCELLED, EXPIRED, DEAD):
        return SettledTask(task.state, "conflict")
    if not is_confirmed and (task.state is DONE or not task.is_unconfirmed):
        return SettledTask(task.state, "conflict")
    loser = moves.loser_of_confirmation(world, task) if task.is_unconfirmed else None
    if task.is_unconfirmed and loser is not task:
        task.is_unconfirmed = False
        if task.lease is None:
            take_out(world, task)
        else:
            release(world, task, "requeue")
        if task.home_queue is not None:
            move(world, task, task.home_queue)
            task.not_before_at_ms = task.home_not_before_at_ms
            task.home_queue = None
        pass_gates(world, task, 2)
    if loser is not None:
        moves.cancel(world, loser)
        moves.notify_children(world)
    return SettledTask(task.state)


def time_is_up(world: World, task: SlowTask) -> None:
    """Handle a task whose expiry or confirmation deadline has been reached."""
    check_queue = task.options.check_queue
    take_out(world, task)
    if check_queue is None or 0 < task.expires_at_ms <= world.wall_now_ms:
        end(world, task, EXPIRED)
        return
    task.home_queue = task.queue
    task.home_not_before_at_ms, task.not_before_at_ms = task.not_before_at_ms, 0
    move(world, task, check_queue)
    pass_gates(world, task, 3)


def move(world: World, task: SlowTask, to_queue: str) -> None:
    """Count a task in another queue from now on."""
    world.queue_made(task.queue).enqueued -= 1
    task.queue = to_queue
    world.queue_made(to_queue).enqueued += 1


def edit(world: World, command: Edit) -> Settled | Rejected:
    """Change the start time or priority of a waiting task."""
    if command.delay_ms is not None and command.not_before_at_ms is not None:
        return Rejected("invalid_request", "")
    if (command.not_before_at_ms or 0) - world.wall_now_ms > limits.DELAY_MS_MAX:
        return Rejected("invalid_request", "")
    task = world.find_over(command.id)
    if task is None:
        return Settled([UNKNOWN], world.index)
    if task.state not in WAITING:
        return Settled([SettledTask(task.state, "conflict")], world.index)
    priority = task.priority if command.priority is None else command.priority
    not_before_at_ms = task.not_before_at_ms
    if command.delay_ms is not None:
        not_before_at_ms = world.wall_now_ms + command.delay_ms
    if command.not_before_at_ms is not None:
        not_before_at_ms = command.not_before_at_ms
    is_put_off = command.delay_ms is not None or command.not_before_at_ms is not None
    if is_put_off and task.home_queue is not None:  # Its check is not postponed.
        task.home_not_before_at_ms = not_before_at_ms
        not_before_at_ms = task.not_before_at_ms
    if (priority, not_before_at_ms) == (task.priority, task.not_before_at_ms):
        return Settled([SettledTask(task.state)], world.index)
    gates = {"unconfirmed": 1, "parents": 2}
    first = gates.get(task.blocked_by or "", 3)
    take_out(world, task)
    task.priority, task.not_before_at_ms = priority, not_before_at_ms
    world.step()
    pass_gates(world, task, first, is_back=True)
    return Settled([SettledTask(task.state)], world.index)


# ---------------------------------------------------------------- many at once


def states_of(task: SlowTask) -> set[str]:
    """Return the states by which a filter selects a task."""
    if task.state in WAITING and task.failures + task.crashes:
        return {str(task.state), "retrying"}
    return (
        {str(task.state), "waiting"} if task.state in WAITING and task.wait else {str(task.state)}
    )


def matches(task: SlowTask, wanted: TaskFilter) -> bool:
    """Return whether a task matches a filter."""
    options = task.options
    newest = task.history[-1].error if task.history else ""
    is_waiting, at_ms = "waiting" in states_of(task), task.finished_at_ms or task.enqueued_at_ms
    return all(
        (
            wanted.is_waiting in (None, is_waiting),
            wanted.signal is None or (is_waiting and wanted.signal in task.wait.signals),
            at_ms >= wanted.since_ms,
            not wanted.until_ms or at_ms <= wanted.until_ms,
            wanted.queue in (None, task.queue),
            not wanted.states or not states_of(task).isdisjoint(wanted.states),
            wanted.unique_key in (None, options.unique_key),
            wanted.order_key in (None, options.order_key),
            wanted.limit_key in (None, options.limit_key),
            wanted.fair_key in (None, options.fair_key),
            wanted.priority in (None, task.priority),
            wanted.name in (None, task.name),
            not wanted.enqueued_before_ms or task.enqueued_at_ms < wanted.enqueued_before_ms,
            not wanted.enqueued_after_ms or task.enqueued_at_ms >= wanted.enqueued_after_ms,
            wanted.error_contains is None or wanted.error_contains in newest,
        )
    )


def sweep(world: World, command: Sweep) -> Swept | Rejected:
    """Apply a bulk action."""
    is_new = command.to_queue is not None and world.queue(command.to_queue) is None
    is_move = command.action is SweepAction.MOVE
    if is_move and (not command.to_queue or (is_new and len(world.queues) >= limits.QUEUES_MAX)):
        return Rejected("invalid_request", "")
    if isinstance(command, ChosenSweep):
        return _sweep_chosen(world, command)
    until = command.until or world.last_number
    changed, looked_at, last = 0, 0, command.after
    page = world.where(lambda each: command.after < each.number <= until)
    for task in [each for each in page if command.filter.queue in (None, each.queue)]:
        looked_at, last = looked_at + 1, task.number
        if matches(task, command.filter):
            changed += _sweep_one(world, task, command)
            moves.notify_children(world)
        if changed == command.tasks_max or looked_at == limits.TASKS_LOOKED_AT_MAX:
            return Swept(changed, last, until, world.index)
    return Swept(changed, None, until, world.index)


def _sweep_chosen(world: World, command: ChosenSweep) -> Swept:
    changed = 0
    for task in world.where(lambda each: each.number in command.sequences):
        if matches(task, command.filter):
            changed += _sweep_one(world, task, command)
            moves.notify_children(world)
    return Swept(changed, command.next_after, command.next_until, world.index)


def _sweep_one(world: World, task: SlowTask, command: Sweep) -> bool:
    match command.action:
        case SweepAction.CANCEL if task.state in (*WAITING, LEASED, DEAD):
            moves.cancel(world, task)
        case SweepAction.CANCEL if task.is_resumable:
            moves.cancel(world, task)
            return False
        case SweepAction.DISCARD if task.state is DEAD:
            moves.cancel(world, task)
        case SweepAction.REDRIVE if task.state is DEAD:
            return redrive(world, task)
        case SweepAction.MOVE if task.state in (*WAITING, DEAD) and task.queue != command.to_queue:
            if task.home_queue is not None and task.state is not DEAD:
                return False
            assert command.to_queue is not None
            _move_waiting(world, task, command.to_queue)
        case _:
            return False
    return True


def _move_waiting(world: World, task: SlowTask, to_queue: str) -> None:
    if task.state is DEAD:
        move(world, task, to_queue)
        world.step()
        return
    was, by = task.state, task.blocked_by
    take_out(world, task)
    move(world, task, to_queue)
    if was is READY or by == "limit_key":
        to_back(world, task)
    else:
        assert was is not None
        change(world, task, was, by)


def _restart(task: SlowTask, name: str) -> None:
    """Drop the records from a name on. A step without a position follows those stored before it."""
    starts = [x.position for x in task.steps + task.failed_steps if x.name == name and x.position]
    for at, step in enumerate(task.steps):
        if step.name == name and not step.position:
            starts.append(1 + max([0, *(each.position for each in task.steps[:at])]))
    first = min(starts)
    dropped = [at for at, x in enumerate(task.steps) if x.name == name or x.position >= first]
    task.steps = [
        step
        for at, step in enumerate(task.steps)
        if at not in dropped and (step.position or not dropped or at < dropped[0])
    ]
    task.failed_steps = [each for each in task.failed_steps if each.position < first]
    task.escaped_wait, task.divergence = None, ""
    task.restarts += 1


def redrive(world: World, task: SlowTask, from_step: str | None = None) -> bool:
    """Retry a dead task and resume its descendants, unless another task holds its unique key."""
    if debounce.replace_dead(world, task):
        return True
    if not moves.take_unique_key_again(world, task):
        return False
    had_request = any(each.signal == "cancel" for each in task.steps)
    if from_step is not None:
        _restart(task, from_step)
    elif task.steps and (last := task.steps[-1]).position:
        if last.name == task.escaped_wait and last.kind != "value":
            task.steps.pop()
            task.failed_steps = [x for x in task.failed_steps if x.position < last.position]
    elif task.steps and task.steps[-1].kind in ("timeout", "tasks"):
        raised = "WaitTimeout" if task.steps[-1].kind == "timeout" else "TaskFailed"
        if task.history[-1].error.split(":")[0].endswith(raised):
            task.steps.pop()
    if request := task.cancellation:
        request.by_ms = world.wall_now_ms + request.grace_ms
        if had_request:
            request.is_delivered = any(each.signal == "cancel" for each in task.steps)
    names = [each.name for each in task.steps]
    task.read_by = {each: name for each, name in task.read_by.items() if name in names}
    world.over.append(task)
    task.failures = task.crashes = task.finished_at_ms = 0
    pass_gates(world, task, 2)
    return True


# ---------------------------------------------------------------- what is set


def set_queue(world: World, command: SetQueue) -> Done | Rejected:
    if world.queue(command.queue) is None and len(world.queues) >= limits.QUEUES_MAX:
        return Rejected("invalid_request", "")
    is_new = world.queue(command.queue) is None or world.queue(command.queue).is_deleted
    queue = world.queue_made(command.queue)
    changes = {
        name: value for name, value in structs.asdict(command.changes).items() if value is not UNSET
    }
    was_recorded = queue.is_recorded
    unused_ms = changes.pop("expires_unused_ms", queue.expires_unused_ms)
    if unused_ms != queue.expires_unused_ms:
        queue.expires_unused_ms, is_new = unused_ms, True
        world.step()
    history_ms = changes.pop("history_ms", queue.history_ms)
    if history_ms != queue.history_ms:
        queue.history_ms, is_new = history_ms, True
        world.step()
    if queue.is_recorded and not was_recorded:
        queue.recorded_since_ms = world.wall_now_ms
    before = queue.settings
    queue.settings = structs.replace(before, **changes)
    if queue.settings != before:
        world.step()
    queue.starts.set_rate(queue.settings.rate, world.wall_now_ms)
    queue.intake.set_rate(queue.settings.enqueue_rate, world.wall_now_ms)
    if queue.settings.paused:
        end_reservations(world, command.queue)
    return Done(is_new or queue.settings != before, world.index)


def delete_queue(world: World, name: str) -> Done | Rejected:
    """Delete a queue that nothing needs."""
    queue = world.queue(name)
    if queue is None or queue.is_deleted:
        return Done(False, world.index)
    needed = [each.queue for each in world.tasks if each.state not in FOR_GOOD]
    if name in needed + [each.schedule.queue for each in world.schedules]:
        return Rejected("conflict", "")
    for task in world.where(lambda each: each.queue == name and each.is_resumable):
        moves.cancel(world, task)
    moves.notify_children(world)
    task_limits.remove_overrides(world, name)
    set_queue(world, SetQueue(name, QueueChanges(**structs.asdict(QueueSettings()))))
    queue.is_deleted = True
    if not queue.is_recorded:
        queue.recorded_since_ms = world.wall_now_ms
    queue.expires_unused_ms = queue.history_ms = None
    world.bindings = {key: each for key, each in world.bindings.items() if each.queue != name}
    world.step()
    return Done(True, world.index)


def set_quota(world: World, quota: Quota) -> Done:
    is_changed = quota != world.quota
    if is_changed:
        world.step()
    world.quota = quota
    world.intake.set_rate(quota.enqueue_rate, world.wall_now_ms)
    return Done(is_changed, world.index)
