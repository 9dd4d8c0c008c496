"""The gates that a waiting task passes, and the ways in which it finishes."""

from google_crc32c import value as crc32c
from tests.support.state_machine.model import lanes
from tests.support.state_machine.model.lines import change, hide, to_back, to_front
from tests.support.state_machine.model.world import (
    BLOCKED,
    CANCELLED,
    DEAD,
    DONE,
    EXPIRED,
    FINISHED_STATES,
    LEASED,
    READY,
    SCHEDULED,
    WAITING,
    SlowTask,
    SlowUnique,
    World,
)

from raftq.protocol import limits
from raftq.protocol.fields import BackoffKind, OnConflict, OnParentFailure, TaskState
from raftq.protocol.options import Backoff
from raftq.protocol.replies import Attempt
from raftq.protocol.steps import RecordedStep, StepKind

# ---------------------------------------------------------------- gates


def pass_gates(
    world: World, task: SlowTask, first: int, *, is_back: bool = False, is_at_start: bool = False
) -> None:
    """Pass a task through the gates, starting at the given one, until one of them stops it.

    A returned task goes before the others. `is_at_start` means that the task is new, or that its
    start time has come. The parents are always checked, because one may have come back.
    """
    if task.wait is not None and task.not_before_at_ms <= world.wall_now_ms:
        _time_out(world, task)
    if first <= 1 and task.is_unconfirmed and task.home_queue is None:
        change(world, task, BLOCKED, "unconfirmed")
    elif task.waits_for and task.home_queue is None and task.wait is None:
        change(world, task, BLOCKED, "parents")
        give_up_order_key(world, task)
    elif task.not_before_at_ms > world.wall_now_ms:
        change(world, task, SCHEDULED)
    elif not has_order_key(world, task):
        change(world, task, BLOCKED, "order_key")
    elif is_back:
        to_front(world, task)
    else:
        task.became_ready_at_ms = 0 if is_at_start else world.wall_now_ms
        to_back(world, task)


def _time_out(world: World, task: SlowTask) -> None:
    """End a wait by time. A wait without a timeout was edited, and the task starts it again."""
    wait, task.wait = task.wait, None
    if wait.has_timeout and not wait.is_backoff:
        kind = StepKind.TIMEOUT if wait.signals or wait.tasks else StepKind.SLEEP
        task.steps.append(
            RecordedStep(wait.name, kind, world.wall_now_ms, b"", "", *task.wait_fields)
        )


def has_order_key(world: World, task: SlowTask) -> bool:
    """Queue a task for its order key, and return whether it holds the key."""
    key = task.options.order_key
    if key is None or task.home_queue is not None:
        return True
    line = world.order_lines.setdefault(key, [])
    if task.number not in line:
        line.append(task.number)
    return line[0] == task.number


def give_up_order_key(world: World, task: SlowTask) -> None:
    """Remove a task from the queue of its order key, and unblock the next one."""
    key = task.options.order_key
    line = world.order_lines.get(key or "", [])
    if key is None or task.number not in line:
        return
    was_holder = line[0] == task.number
    line.remove(task.number)
    if not line:
        del world.order_lines[key]
    elif was_holder:
        heir = world.numbered(line[0])
        if heir.blocked_by == "order_key":
            pass_gates(world, heir, 3)


# ---------------------------------------------------------------- ends


def end(world: World, task: SlowTask, state: TaskState) -> None:
    """Finish a task, and unblock the tasks that waited for it."""
    change(world, task, state)
    task.finished_at_ms, task.finished_number = world.wall_now_ms, world.step()
    world.finished.append(task.new.id)
    _give_up_unique_key(world, task)
    _pass_on(world, task)


def _pass_on(world: World, task: SlowTask) -> None:
    if task.is_final:
        task.signals, task.restarts, task.rounds = [], 0, 0
        task.round_payload, task.cancellation = b"", None
        drop_steps(world, task)
    world.over.append(task)
    if task.lease is None:
        leave(world, task)


def drop_steps(world: World, task: SlowTask) -> None:
    """Drop what a task has recorded, because it has finished or begins a new round."""
    task.steps, task.wait, task.watched, task.closing_wait = [], None, {}, ""
    task.failed_steps, task.has_new_waits, task.divergence = [], False, ""
    pinned, task.pinned, task.read_by, task.is_resuming = task.pinned, {}, {}, False
    task.feed_notes = {}
    task.escaped_wait = None
    for child in map(world.find, pinned):
        if child not in world.outcomes and child.new.id not in task.parents:
            keep_outcome(world, child)


def take_unique_key_again(world: World, task: SlowTask) -> bool:
    """Return the unique key to a task that comes back, unless another task holds it."""
    key = task.options.unique_key
    holders = [each.number for each in world.uniques if each.key == key]
    if key is not None and not holders:
        world.uniques.append(SlowUnique(key, task.number, task.new.id, 0))
    return holders in ([], [task.number])


def loser_of_confirmation(
    world: World, task: SlowTask, ended: SlowTask | None = None
) -> SlowTask | None:
    """Give a task that is being confirmed its unique key. Return the task to cancel."""
    key, options = task.options.unique_key, task.options
    until_ms = options.unique_ms and task.enqueued_at_ms + options.unique_ms
    if key is None or 0 < until_ms <= world.wall_now_ms:
        return None
    loser = None
    for taken in [each for each in world.uniques if each.key == key]:
        holder = world.holder(taken)
        if holder is task:
            return None
        live = holder if holder and holder.state in (*WAITING, LEASED) else None
        is_duplicate = (
            live is not None
            and not live.is_unconfirmed
            and live.queue == (task.home_queue or task.queue)
            and live.options.on_conflict is not OnConflict.REPLACE
        )
        continues = ended and (
            ended.state is DONE and live.enqueued_at_ms == ended.finished_at_ms
            if live
            else holder is ended
        )
        if options.on_conflict is OnConflict.REPLACE and (
            taken.number < task.number or is_duplicate or continues
        ):
            if not live or live.is_unconfirmed or not (live.state is LEASED or live.is_mid_run):
                loser = live
            elif live.new.id not in options.depends_on:
                task.predecessors += (live.new.id,)
                task.waits_for.append(live.new.id)
                return None
        elif live is None or not live.is_unconfirmed:
            return task
        world.uniques.remove(taken)
    world.uniques.append(SlowUnique(key, task.number, task.new.id, until_ms))
    return loser


def _give_up_unique_key(world: World, task: SlowTask) -> None:
    for each in list(world.uniques):
        if each.number == task.number:
            each.ended_as = task.state
            if not each.until_ms or task.is_unconfirmed:
                world.uniques.remove(each)


def leave(world: World, task: SlowTask) -> None:
    """Release what a finished task held, once no worker is running it."""
    give_up_order_key(world, task)
    if not task.is_final:
        return
    for parent in world.where(lambda each: each.new.id in task.parents):
        if task.has_held_parents and parent.is_gone and parent not in world.outcomes:
            keep_outcome(world, parent)
    keep_outcome(world, task)


def depends(child: SlowTask, parent: bytes) -> bool:
    """Return whether a child that may still run depends on a parent."""
    return parent in child.parents and not child.is_gone


def keep_outcome(world: World, task: SlowTask) -> None:
    """Keep an outcome for its time, unless a child may still read it."""
    if not any(depends(each, task.new.id) for each in world.tasks):
        ttl_ms = task.options.result_ttl_ms or world.settings(task.queue).result_ttl_ms
        task.keep_ms = max(ttl_ms, limits.RETRY_MEMORY_MS)
        task.retained_since_ms = world.lease_now_ms
        world.outcomes.append(task)


def notify_children(world: World) -> None:
    """Notify the children of finished tasks. This runs after each command."""
    while world.over:
        parent = world.over.pop(0)
        for child in list(world.tasks):
            if parent.new.id in child.waits_for and not child.is_final:
                _notify_child(world, child, parent)
            elif parent.new.id in child.parents and not child.is_final:
                _take_back_release(world, child, parent)


def _take_back_release(world: World, child: SlowTask, parent: SlowTask) -> None:
    """Let a released child wait again if its parent has come back."""
    if parent.state in FINISHED_STATES:
        return
    child.waits_for.append(parent.new.id)
    is_past_parents = child.state is READY or child.blocked_by in ("order_key", "limit_key")
    is_delayed = child.state is SCHEDULED and child.wait is None
    if (is_past_parents or is_delayed) and child.home_queue is None:
        take_out(world, child)
        pass_gates(world, child, 2)


def _notify_child(world: World, child: SlowTask, parent: SlowTask) -> None:
    """Notify a child that a parent has finished, or has come back."""
    if cancels(child, parent):
        if not can_resume(child, parent):
            cancel(world, child)
        elif not child.is_resumable:
            child.is_resumable = True
            take_out(world, child)
            end(world, child, CANCELLED)
        return
    if not keeps_waiting(child, parent):
        child.waits_for.remove(parent.new.id)
        if parent.new.id in child.predecessors and child.state in WAITING:
            if loser := loser_of_confirmation(world, child, parent):
                cancel(world, loser)
            if loser is child:
                return
    if child.is_resumable:
        if not any(cancels(child, world.find(each)) for each in child.waits_for):
            _resume(world, child)
    elif not child.waits_for and child.blocked_by == "parents":
        pass_gates(world, child, 3)


def can_resume(child: SlowTask, parent: SlowTask) -> bool:
    """Return whether a retry can undo the cancellation of a child by a parent."""
    return (parent.state is DEAD or parent.is_resumable) and not child.is_unconfirmed


def _resume(world: World, task: SlowTask) -> None:
    if not take_unique_key_again(world, task):
        cancel(world, task)
        return
    task.is_resumable, task.finished_at_ms = False, 0
    pass_gates(world, task, 2)
    world.over.append(task)


def keeps_waiting(child: SlowTask, parent: SlowTask) -> bool:
    """Return whether a child waits for a parent."""
    is_redrivable = parent.state is DEAD and parent.new.id not in child.predecessors
    waits = child.options.on_parent_failure is OnParentFailure.WAIT
    return parent.state not in FINISHED_STATES or (is_redrivable and waits)


def cancels(child: SlowTask, parent: SlowTask) -> bool:
    """Return whether a finished parent cancels its child."""
    is_failed = (
        parent.state in (DEAD, CANCELLED, EXPIRED) and parent.new.id not in child.predecessors
    )
    runs_anyway = child.options.on_parent_failure is OnParentFailure.RUN
    return is_failed and not runs_anyway and not keeps_waiting(child, parent)


def cancel(world: World, task: SlowTask) -> None:
    """Cancel a task permanently. A leased task keeps its lease."""
    if task.is_resumable:
        task.is_resumable = False
        _pass_on(world, task)
        return
    if task.state is LEASED:
        note(world, task, "cancelled", "")
    elif task.state is not DEAD:
        take_out(world, task)
    end(world, task, CANCELLED)


def finish(world: World, task: SlowTask, result: bytes | None) -> None:
    """Record a leased task as done."""
    release(world, task, "ack")
    task.result = result
    end(world, task, DONE)


def release(world: World, task: SlowTask, by: str) -> None:
    """End the lease of a task, and free its slots."""
    had_slot, task.lease, task.ended_by = task.lease.has_slot, None, by
    if had_slot:
        lanes.release(world, task)


def take_out(world: World, task: SlowTask) -> None:
    """Take a waiting task from its place, to give it another."""
    hide(world, task)
    lanes.leave(world, task)


# ---------------------------------------------------------------- failures


def note(world: World, task: SlowTask, how: str, error: str) -> None:
    """Add an unsuccessful attempt to the history, while its lease is still held."""
    assert task.lease is not None
    attempt = Attempt(
        task.failures + task.crashes + 1,
        task.lease.worker,
        task.lease.granted_at_ms,
        world.wall_now_ms,
        how,
        error,
    )
    task.history = [*task.history, attempt][-limits.ERRORS_KEPT_PER_TASK :]


def is_spent(world: World, task: SlowTask) -> bool:
    """Return whether a task has failed or crashed too often."""
    settings = world.settings(task.queue)
    attempts_max = task.new.attempts_max or settings.attempts_max
    crashes_max = task.options.crashes_max or settings.crashes_max
    return task.failures >= attempts_max or task.crashes >= crashes_max


def retry(world: World, task: SlowTask, pause_ms: int) -> None:
    """Retry a task after a backoff, during which it keeps its order key."""
    if pause_ms:
        task.not_before_at_ms = world.wall_now_ms + pause_ms
    pass_gates(world, task, 3)


def pause_of(backoff: Backoff, task_id: bytes, number: int) -> int:
    """Return the backoff after the given number of failures or crashes."""
    match backoff.kind:
        case BackoffKind.FIXED:
            full_ms = backoff.base_ms
        case BackoffKind.LINEAR:
            full_ms = backoff.base_ms * number
        case BackoffKind.EXPONENTIAL:
            full_ms = backoff.base_ms * 2 ** (number - 1)
    full_ms = min(full_ms, backoff.max_ms)
    away_max_ms = full_ms * backoff.jitter_percent // 100
    return full_ms - crc32c(task_id + number.to_bytes(4)) % (away_max_ms + 1)
