"""Selects the next tasks, applies the limits, and grants leases."""

from tests.support.state_machine.model import gates, lanes
from tests.support.state_machine.model.debounce import outdate_dead
from tests.support.state_machine.model.lines import change, charge, first_ready, to_front
from tests.support.state_machine.model.moves import end, notify_children, take_out
from tests.support.state_machine.model.world import (
    EXPIRED,
    LEASED,
    READY,
    SCHEDULED,
    SlowLease,
    SlowRequest,
    SlowTask,
    World,
)

from raftq.protocol import limits
from raftq.protocol.commands import Lease, ReplayLease, WorkerLease
from raftq.protocol.replies import Leased, LeasedTask


def room(world: World, queue: str) -> int | None:
    """Return how many tasks the queue's own limits admit now, or None for any number."""
    settings = world.settings(queue)
    if settings.paused:
        return 0
    rooms: list[int] = []
    if settings.concurrency is not None:
        held = world.where(lambda each: each.queue == queue and each.lease and each.lease.has_slot)
        rooms.append(max(0, settings.concurrency - len(held)))
    found = world.queue(queue)
    starts = None if found is None else found.starts.whole(world.wall_now_ms)
    if starts is not None:
        rooms.append(max(0, starts) + len(_resuming(world, queue)))
    return min(rooms, default=None)


def _resuming(world: World, queue: str) -> list[SlowTask]:
    return world.where(lambda each: (each.state, each.queue) == (READY, queue) and each.is_resuming)


def _has_no_token(world: World, queue: str) -> bool:
    found = world.queue(queue)
    return found is not None and found.starts.whole(world.wall_now_ms) == 0


def leasable(world: World, queue: str, coming: int) -> int:
    """Return how many tasks of a queue could be leased if more were ready, but for task limits."""
    count = len(world.where(lambda each: (each.state, each.queue) == (READY, queue))) + coming
    its_room = room(world, queue)
    return count if its_room is None else min(count, its_room)


def tokens_at_ms(world: World) -> list[int]:
    """Return the times at which rate-limited queues with ready tasks get a token."""
    now_ms = world.wall_now_ms
    instants: list[int] = []
    for queue in world.queues:
        is_waited_for = any(each.state is READY for each in world.tasks if each.queue == queue.name)
        wait_ms = queue.starts.wait_ms(1, now_ms)
        if is_waited_for and wait_ms and not queue.settings.paused:
            instants.append(now_ms + wait_ms)
    return instants


# ---------------------------------------------------------------- granting


def lease(world: World, command: Lease, chosen: list[int] | None = None) -> Leased:
    for request in world.requests:
        if (request.worker, request.request_id) == (command.worker, command.request_id):
            found = [holder(world, token) for token in request.tokens]
            return Leased([_leased(world, each) for each in found if each], is_repeat=True)
    granted: list[SlowTask] = []
    for queue in command.queues:
        may_continue = _lease_from(world, queue, command, granted, chosen)
        notify_children(world)
        if not may_continue:
            break
    if granted:
        _remember(world, command, [task.token for task in granted])
    return Leased([_leased(world, task) for task in granted])


def _lease_from(world: World, queue: str, command: Lease, granted: list[SlowTask], chosen) -> bool:
    """Grant tasks of one queue, and return whether later queues may be tried."""
    wanted = command.count - len(granted)
    if first_ready(world, queue) is None or not wanted:
        return True
    has_lanes = any(lane.line[0] == queue for lane in world.lanes)
    count = len(granted) + min(wanted, leasable(world, queue, wanted if has_lanes else 0))
    start_count = command.count - (command.prefetch if isinstance(command, WorkerLease) else 0)
    if count > max(start_count, len(granted)) and _queue_forbids_prefetch(world, queue):
        _lease_up_to(world, queue, command, granted, chosen, start_count)
        return False
    return _lease_up_to(world, queue, command, granted, chosen, count)


def _lease_up_to(world, queue, command, granted, chosen, count) -> bool:
    passed_over = parked_in_a_row = 0
    numbers, delegate, in_turn = iter(chosen or ()), None, None
    while len(granted) < count and passed_over < limits.PARKED_PER_COMMAND_MAX:
        task, is_front = _next_task(world, queue, None if chosen is None else numbers, delegate)
        if task is None:
            return True
        is_worker = isinstance(command, WorkerLease)
        is_prefetch = is_worker and len(granted) >= command.count - command.prefetch
        in_turn = None if _has_no_token(world, queue) else task if is_front else in_turn
        delegate = None
        if _passes_over(world, task, command):
            passed_over += 1
            continue
        if lanes.park_if_limited(world, task, None if is_prefetch else in_turn, is_front=is_front):
            passed_over, parked_in_a_row = passed_over + 1, parked_in_a_row + 1
            if parked_in_a_row % limits.PARKED_PER_TURN == 0:
                delegate = lanes.delegate_ahead_of(world, task)
            delegate = lanes.reserving_delegate(world, task) or delegate
            continue
        crashed = task.crashes > 0 and task.history[-1].end in ("crashed", "lease ran out")
        if is_prefetch and (crashed or _task_forbids_prefetch(world, task)):
            return False
        payload_bytes = sum(len(each.leased_payload) for each in [*granted, task])
        if granted and payload_bytes > limits.LEASE_REPLY_BYTES_MAX:
            return True
        if is_front:
            charge(world, task)
        _grant(world, task, command)
        granted.append(task)
        parked_in_a_row = 0
        if is_worker and crashed:
            return False
    return True


def _next_task(world, queue, numbers, delegate) -> tuple[SlowTask | None, bool]:
    """Return the next task to consider, and whether it is taken from the front of the queue."""
    if (front := first_ready(world, queue)) is None:
        return None, False
    if _has_no_token(world, queue):
        return min(_resuming(world, queue), key=lambda each: each.priority, default=None), False
    if numbers is None:
        return (delegate, False) if delegate else (front, True)
    ready = {x.number: x for x in world.tasks if x.queue == queue and _may_be_chosen(world, x)}
    task = next(filter(None, map(ready.get, numbers)), None)
    if task and task.state is not READY:
        take_out(world, task)
        to_front(world, task)
    return task, False


def _may_be_chosen(world: World, task: SlowTask) -> bool:
    return task.state is READY or (task.blocked_by == "limit_key" and gates.admits(world, task))


def _passes_over(world: World, task: SlowTask, command: Lease) -> bool:
    """Take a task from its line if this lease must not get it, and return whether it must not."""
    takes_steps = isinstance(command, WorkerLease) and command.takes_steps
    is_capable = takes_steps and (isinstance(command, ReplayLease) or not task.needs_replay_lease)
    sends_markers = takes_steps and isinstance(command, ReplayLease)
    if (task.is_mid_run and not is_capable) or (task.feed_notes and not sends_markers):
        take_out(world, task)
        task.not_before_at_ms = world.wall_now_ms + limits.PASSED_OVER_MS
        change(world, task, SCHEDULED)
    elif 0 < task.expires_at_ms <= world.wall_now_ms:  # It has resumed too late.
        take_out(world, task)
        end(world, task, EXPIRED)
    else:
        return False
    return True


def _queue_forbids_prefetch(world: World, queue: str) -> bool:
    settings = world.settings(queue)
    is_limited = (settings.rate, settings.concurrency) != (None, None)
    return is_limited or settings.crashes_max < limits.CRASHES_MAX


def _task_forbids_prefetch(world: World, task: SlowTask) -> bool:
    options = task.options
    has_deadline = options.expires_at_ms or options.expires_after_ms
    parents = world.where(lambda each: each.new.id in task.parents)
    if options.on_parent_failure == "run" and not all(each.is_final for each in parents):
        return True
    return bool(has_deadline or options.crashes_max or gates.is_limited(world, task))


def _grant(world: World, task: SlowTask, command: Lease) -> None:
    passes = lanes.before_start(world, task)
    tokens, task.is_resuming = 0 if task.is_resuming else 1, False
    change(world, task, LEASED)
    outdate_dead(world, task)
    world.tokens += 1
    task.escaped_wait = None
    task.token, task.ended_by, task.worker = world.tokens, None, command.worker
    deadline_ms = world.lease_now_ms + command.lease_ms
    task.lease = SlowLease(command.worker, deadline_ms, world.wall_now_ms)
    if task.home_queue is None:  # Otherwise the lease is only for its check.
        task.expires_at_ms = 0
    lanes.start(world, task, needs_token=tokens > 0, passes=passes)
    world.queue_made(task.queue).starts.take(tokens, world.wall_now_ms)


def free_slots(world: World, tokens: list[int]) -> bool:
    is_changed = False
    for task in [holder(world, token) for token in tokens]:
        if task and task.lease.has_slot:
            task.lease.has_slot, is_changed = False, True
            lanes.release(world, task)
    return is_changed


def holder(world: World, token: int) -> SlowTask | None:
    """Return the task that is leased under a token right now."""
    held = world.where(lambda each: each.token == token and each.lease is not None)
    return next((each for each in held if each.state is LEASED), None)


def _leased(world: World, task: SlowTask) -> LeasedTask:
    assert task.lease is not None
    return LeasedTask(
        task.new.id,
        task.queue,
        task.token,
        task.failures + task.crashes + 1,
        task.leased_payload,
        task.lease.deadline_ms - world.lease_now_ms,
    )


def _remember(world: World, command: Lease, tokens: list[int]) -> None:
    requests = world.requests
    requests.append(SlowRequest(command.worker, command.request_id, tokens, world.lease_now_ms))
    own = [each for each in requests if each.worker == command.worker]
    if len(own) > limits.LEASE_REQUESTS_KEPT_PER_WORKER:
        requests.remove(own[0])
    while (
        len(world.requests) > limits.LEASE_REQUESTS_KEPT_MAX
        or sum(len(each.tokens) for each in world.requests) > limits.LEASE_TOKENS_KEPT_MAX
    ):
        newest_first = [each.worker for each in reversed(world.requests)]
        silent = max(set(newest_first), key=newest_first.index)
        world.requests = [each for each in world.requests if each.worker != silent]
