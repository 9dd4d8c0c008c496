"""Ack, fail, requeue and extend."""

from tests.support.state_machine.model import debounce, stored_responses
from tests.support.state_machine.model.enqueues import RejectedError, carry_out, planned
from tests.support.state_machine.model.moves import (
    end,
    finish,
    is_spent,
    leave,
    note,
    notify_children,
    pass_gates,
    pause_of,
    release,
    retry,
)
from tests.support.state_machine.model.world import CANCELLED, DEAD, DONE, LEASED, SlowTask, World

from raftq.protocol import limits
from raftq.protocol.commands import AckItem, ExtendItem, FailItem, RequeueItem
from raftq.protocol.replies import SettledTask

LOST = SettledTask(None, "lease_lost")
STOP = SettledTask(CANCELLED, "cancelled")


def held(world: World, token: int) -> SlowTask | None:
    """Return the task whose newest lease has a token and is held, cancelled or not."""
    found = world.where(lambda each: each.token == token and each.lease is not None)
    return found[0] if found else None


def _ended(world: World, token: int, by: str = "no report") -> SettledTask:
    """Respond to a request for an ended lease. A retried ack gets the same response."""
    for task in [*world.tasks, *world.tombstones]:
        if task.token == token and task.ended_by == by:
            return SettledTask(task.state)
        if task.token == token and task.ended_by == "cancel":
            return STOP
    return LOST


def repeated(world: World, token: int, by: str) -> SettledTask:
    """Respond to a settlement of an ended lease, which may be a retry."""
    known = stored_responses.of_end(world, token, by)
    if known is not None:
        return known
    ends = [each.ended_by for each in [*world.tasks, *world.tombstones] if each.token == token]
    is_known = any(end not in (None, "time") for end in ends)
    if not is_known and token <= world.lost_token:
        return SettledTask(None, "outcome_unknown")
    return _ended(world, token, by)


def store_response(world: World, token: int, by: str, task: SlowTask) -> SettledTask:
    """Store and return the response to a settlement."""
    reply = SettledTask(task.state)
    stored_responses.keep(world, (token, by), reply)
    return reply


def stop(world: World, task: SlowTask) -> SettledTask:
    """End the lease of a cancelled task whose worker has stopped."""
    release(world, task, "cancel")
    leave(world, task)
    return STOP


def ack(world: World, item: AckItem) -> SettledTask:
    """Record a task as done, and enqueue its follow-ups."""
    task = held(world, item.token)
    if task is None:
        return _ended(world, item.token, "ack")
    if task.state is CANCELLED:
        return stop(world, task)
    if sum(len(part.tasks) for part in item.follow_ups) > limits.FOLLOW_UPS_MAX:
        return SettledTask(None, "invalid_request")
    try:
        plan = planned(world, item.follow_ups, task, limits.QUEUES_RESERVED)
    except RejectedError as rejection:
        return SettledTask(None, rejection.code)
    unread = tuple(each.name for each in task.signals)
    finish(world, task, item.result)
    carry_out(world, plan)
    if item.follow_ups:
        notify_children(world)
    return SettledTask(DONE, unread_signals=unread)


def fail(world: World, item: FailItem) -> SettledTask:
    """Record a failure or crash. The task is retried or becomes dead."""
    task = held(world, item.token)
    if task is None:
        return repeated(world, item.token, "fail")
    if task.state is CANCELLED:
        return stop(world, task)
    note(world, task, "crashed" if item.is_crash else "failed", item.error)
    if item.is_crash:
        task.crashes += 1
    else:
        task.failures += 1
    release(world, task, "fail")
    if debounce.replace_retry(world, task):
        return store_response(world, item.token, "fail", task)
    if item.is_final or is_spent(world, task):
        end(world, task, DEAD)
        return store_response(world, item.token, "fail", task)
    backoff = task.options.backoff or world.settings(task.queue).backoff
    pause_ms = item.delay_ms
    if pause_ms is None:
        number = task.crashes if item.is_crash else task.failures
        pause_ms = pause_of(backoff, task.new.id, number)
    if item.is_crash and item.delay_ms == 0:
        pass_gates(world, task, 3, is_back=True)
    else:
        retry(world, task, pause_ms)
    return store_response(world, item.token, "fail", task)


def requeue(world: World, item: RequeueItem) -> SettledTask:
    """Requeue a task without using up an attempt."""
    task = held(world, item.token)
    if task is None:
        return repeated(world, item.token, "requeue")
    if task.state is CANCELLED:
        return stop(world, task)
    release(world, task, "requeue")
    if item.delay_ms and debounce.replace_retry(world, task):
        return store_response(world, item.token, "requeue", task)
    if item.delay_ms:
        task.not_before_at_ms = world.wall_now_ms + item.delay_ms
    pass_gates(world, task, 3, is_back=True)
    return store_response(world, item.token, "requeue", task)


def extend(world: World, item: ExtendItem) -> SettledTask:
    task = held(world, item.token)
    if task is None:
        return _ended(world, item.token)
    if task.state is CANCELLED:
        return STOP
    assert task.lease is not None
    deadline_ms = world.lease_now_ms + item.lease_ms
    progress = task.progress if item.progress is None else item.progress
    if (deadline_ms, progress) != (task.lease.deadline_ms, task.progress):
        world.step()
    task.lease.deadline_ms, task.progress = deadline_ms, progress
    return SettledTask(LEASED)


def run_out(world: World, task: SlowTask) -> None:
    """End an expired lease."""
    assert task.lease is not None
    if task.state is CANCELLED:
        release(world, task, "time")
        leave(world, task)
        return
    note(world, task, "lease ran out", f"lease ran out (worker {task.lease.worker})")
    task.crashes += 1
    release(world, task, "time")
    if debounce.replace_retry(world, task):
        return
    if is_spent(world, task):
        end(world, task, DEAD)
    else:
        pass_gates(world, task, 3, is_back=True)
