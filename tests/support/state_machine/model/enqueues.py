"""Enqueues: everything is validated first, and then all tasks are created or none."""

from dataclasses import dataclass

from msgspec import structs
from tests.support.state_machine.model import debounce
from tests.support.state_machine.model.buckets import SlowBucket
from tests.support.state_machine.model.moves import (
    can_resume,
    cancel,
    cancels,
    depends,
    end,
    keeps_waiting,
    notify_children,
    pass_gates,
)
from tests.support.state_machine.model.world import (
    CANCELLED,
    EXPIRED,
    LEASED,
    WAITING,
    SlowTask,
    SlowUnique,
    World,
)

from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.fields import OnConflict
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Enqueued, EnqueuedTask, Rejected


class RejectedError(Exception):
    """The enqueue is rejected."""

    def __init__(self, code: str, retry_after_ms: int = 0) -> None:
        super().__init__(code)
        self.code = code
        self.retry_after_ms = retry_after_ms


@dataclass
class Planned:
    """The plan for one task of an enqueue."""

    queue: str
    new: NewTask
    known: EnqueuedTask | None = None
    """The response for the existing task, if no task is created."""
    same_as: bytes | None = None
    """The id of an earlier task of the same enqueue that has the unique key."""
    shares: SlowTask | None = None
    """The unconfirmed task of an equal call."""

    @property
    def is_created(self) -> bool:
        return self.known is None and self.same_as is None


def enqueue(world: World, parts: list[EnqueuePart], has_quotas: bool = True) -> Enqueued | Rejected:
    """Execute or reject an enqueue."""
    try:
        plan = planned(world, parts, None, 0 if has_quotas else limits.QUEUES_RESERVED)
        if has_quotas:
            _check_quotas(world, plan)
    except RejectedError as rejection:
        return Rejected(rejection.code, "", rejection.retry_after_ms)
    if has_quotas:
        _take_from_rates(world, plan)
    carry_out(world, plan)
    notify_children(world)
    return Enqueued([answer(world, each) for each in plan], world.index)


def answer(world: World, planned: Planned) -> EnqueuedTask:
    if planned.known is not None:
        return planned.known
    task = world.find(planned.same_as or planned.new.id)
    assert task is not None and task.state is not None
    return EnqueuedTask(task.new.id, task.state, planned.is_created)


def carry_out(world: World, plan: list[Planned]) -> None:
    """Create what is planned."""
    for each in plan:
        if (task := each.shares) is not None:
            assert each.new.options is not None
            own_ms = task.enqueued_at_ms + task.options.confirm_within_ms
            wanted_ms = world.wall_now_ms + each.new.options.confirm_within_ms
            task.extra_confirm_ms = max(task.extra_confirm_ms, wanted_ms - own_ms)
            world.step()
    for each in plan:
        if each.is_created:
            _create(world, each)


def planned(
    world: World, parts: list[EnqueuePart], ending: SlowTask | None = None, reserved_queues: int = 0
) -> list[Planned]:
    """Return the plan for each task, and raise if any of them is rejected.

    The unique key of `ending` is available to them.
    """
    names = {part.queue for part in parts} | {
        new.options.check_queue
        for part in parts
        for new in part.tasks
        if new.options is not None and new.options.check_queue
    }
    known = {each.name for each in world.queues}
    if names - known and len(names | known) > limits.QUEUES_MAX + reserved_queues:
        raise RejectedError("invalid_request")
    plan: list[Planned] = []
    for part in parts:
        for new in part.tasks:
            if any(each.new.id == new.id for each in plan):
                raise RejectedError("invalid_request")
            plan.append(_planned_one(world, part.queue, new, plan, ending, reserved_queues > 0))
    return plan


def _planned_one(
    world: World,
    queue: str,
    new: NewTask,
    plan: list[Planned],
    ending: SlowTask | None,
    is_follow_up: bool,
) -> Planned:
    known = world.find_over(new.id)
    if known is not None:
        is_same_queue = queue in (known.queue, known.first_queue, known.home_queue)
        is_same = is_same_queue and (known.takes_any_payload or new.payload == known.new.payload)
        if not is_same or known.state is None:
            raise RejectedError("conflict")
        return Planned(queue, new, EnqueuedTask(new.id, known.state, False))
    if new.not_before_at_ms - world.wall_now_ms > limits.DELAY_MS_MAX:
        raise RejectedError("invalid_request")
    if new.options is None:
        return Planned(queue, new)
    options = new.options
    if options.check_queue and not options.confirm_within_ms:
        raise RejectedError("invalid_request")
    if options.unique_ms and not options.unique_key:
        raise RejectedError("invalid_request")
    has_others = options.unique_key or options.order_key or options.depends_on
    if options.debounce_key and (has_others or options.confirm_within_ms):
        raise RejectedError("invalid_request")
    if options.debounce_max_ms and not options.debounce_key:
        raise RejectedError("invalid_request")
    parents = _parents(world, new.id, options.depends_on, plan)
    new = structs.replace(new, options=structs.replace(options, depends_on=parents))
    return _with_unique_key(world, queue, new, plan, ending, is_follow_up)


def _parents(world: World, child: bytes, named: list[bytes], plan: list[Planned]) -> list[bytes]:
    """Resolve the ids of a child's parents."""
    stands_for = {
        each.new.id: each.known.id if each.known else each.same_as or each.new.id for each in plan
    }
    parents = [stands_for.get(each, each) for each in named]
    if len(set(parents)) < len(parents):
        raise RejectedError("invalid_request")
    created = [each.new.id for each in plan if each.is_created]
    for parent in parents:
        if parent == child:
            raise RejectedError("invalid_request")
        if world.find(parent) is None and parent not in created:
            raise RejectedError("unknown_task")
        if _is_debounced(world, parent, plan):
            raise RejectedError("invalid_request")
        children = [each for each in world.tasks if depends(each, parent)]
        more = [each for each in plan if each.is_created and _names(each.new, parent)]
        if len(children) + len(more) >= limits.CHILDREN_MAX:
            raise RejectedError("invalid_request")
    return parents


def _is_debounced(world: World, task_id: bytes, plan: list[Planned]) -> bool:
    if task := world.find(task_id):
        return task.debounce_key is not None
    return any(x.new.id == task_id and x.new.options and x.new.options.debounce_key for x in plan)


def _names(new: NewTask, parent: bytes) -> bool:
    return new.options is not None and parent in new.options.depends_on


def _with_unique_key(
    world: World,
    queue: str,
    new: NewTask,
    plan: list[Planned],
    ending: SlowTask | None,
    is_follow_up: bool,
) -> Planned:
    """Check the unique key of a task, which an earlier task of the same enqueue may hold."""
    assert new.options is not None
    key, policy = new.options.unique_key, new.options.on_conflict
    if key is None:
        return Planned(queue, new)
    for each in plan:
        was_known = each.known is not None and each.known.id == each.new.id
        options = each.new.options
        if was_known or options is None or options.unique_key != key:
            continue
        if policy is not OnConflict.EXISTING:
            raise RejectedError("key_taken")
        first = None if each.known else each.same_as or each.new.id
        return Planned(queue, new, each.known, first)
    taken = next((each for each in world.uniques if each.key == key), None)
    if taken is None or (ending and taken.number == ending.number and not taken.until_ms):
        return Planned(queue, new)
    holder = world.holder(taken)
    if holder is not None and holder.is_unconfirmed and holder.state is not None:
        is_equal = (holder.queue, holder.new.payload, holder.home_queue) == (
            queue,
            new.payload,
            None,
        )
        if policy is OnConflict.EXISTING and is_equal and new.options.confirm_within_ms:
            return Planned(
                queue, new, EnqueuedTask(taken.task_id, holder.state, False), shares=holder
            )
        if policy is not OnConflict.REJECT or is_follow_up:
            return Planned(queue, new)
    if policy is OnConflict.EXISTING:
        state = taken.ended_as if holder is None else holder.state
        assert state is not None
        return Planned(queue, new, EnqueuedTask(taken.task_id, state, False))
    is_between_steps = holder is not None and holder.state in WAITING and holder.is_mid_run
    if policy is OnConflict.REJECT or is_between_steps or (holder and holder.state is LEASED):
        raise RejectedError("key_taken")
    return Planned(queue, new)


# ---------------------------------------------------------------- quotas


def _check_quotas(world: World, plan: list[Planned]) -> None:
    created = [each for each in plan if each.is_created]
    if not created:
        return
    live = world.where(lambda task: task.is_live)
    quota = world.quota
    _check(live, [each.new for each in created], quota.tasks_max, quota.payload_bytes_max)
    _check_rate(world.intake, len(created), world.wall_now_ms)
    for name in dict.fromkeys(each.queue for each in created):
        settings, queue = world.settings(name), world.queue(name)
        own = [task for task in live if task.queue == name]
        new = [each.new for each in created if each.queue == name]
        _check(own, new, settings.tasks_max, settings.payload_bytes_max)
        if queue is not None:
            _check_rate(queue.intake, len(new), world.wall_now_ms)


def _check(
    live: list[SlowTask], new: list[NewTask], tasks_max: int | None, bytes_max: int | None
) -> None:
    held_bytes = sum(len(task.new.payload) for task in live)
    more_bytes = sum(len(each.payload) for each in new)
    is_full = tasks_max is not None and len(live) + len(new) > tasks_max
    if is_full or (bytes_max is not None and held_bytes + more_bytes > bytes_max):
        raise RejectedError("queue_full", limits.RETRY_AFTER_MS)


def _check_rate(bucket: SlowBucket, count: int, now_ms: int) -> None:
    wait_ms = bucket.wait_ms(count, now_ms)
    if wait_ms:
        raise RejectedError("rate_limited", wait_ms)


def _take_from_rates(world: World, plan: list[Planned]) -> None:
    for each in plan:
        if each.is_created:
            world.intake.take(1, world.wall_now_ms)
            queue = world.queue(each.queue)
            if queue is not None:
                queue.intake.take(1, world.wall_now_ms)


# ---------------------------------------------------------------- creating


def _create(world: World, planned: Planned) -> SlowTask:
    new, now_ms = planned.new, world.wall_now_ms
    queue = world.queue_made(planned.queue)
    queue.enqueued += 1
    world.last_number += 1
    not_before_at_ms = max(now_ms + new.delay_ms, new.not_before_at_ms)
    task = SlowTask(
        world.last_number,
        new,
        planned.queue,
        now_ms,
        not_before_at_ms,
        new.priority,
        _expires_at_ms(world, new),
    )
    task.first_queue = planned.queue
    task.is_unconfirmed = task.options.confirm_within_ms > 0
    if task.options.check_queue:
        world.queue_made(task.options.check_queue)
    _take_unique_key(world, task)  # The previous holder ends before this task exists.
    if task.options.debounce_key and debounce.accept(world, task):
        return task
    world.tasks.append(task)
    parents = [each for each in world.tasks if each.new.id in task.options.depends_on]
    failed = [each for each in parents if cancels(task, each)]
    task.waits_for = [x.new.id for x in parents if keeps_waiting(task, x) or cancels(task, x)]
    if failed:
        task.is_resumable = all(can_resume(task, each) for each in failed)
        task.has_held_parents = task.is_resumable
        end(world, task, CANCELLED)
    elif 0 < task.expires_at_ms <= now_ms:
        end(world, task, EXPIRED)
    else:
        pass_gates(world, task, 1, is_at_start=True)
    return task


def _expires_at_ms(world: World, new: NewTask) -> int:
    if new.options is None:
        return 0
    instants = [new.options.expires_at_ms]
    if new.options.expires_after_ms:
        instants.append(world.wall_now_ms + new.options.expires_after_ms)
    return min((each for each in instants if each), default=0)


def _take_unique_key(world: World, task: SlowTask) -> None:
    key = task.options.unique_key
    if key is None:
        return
    until_ms = world.wall_now_ms + task.options.unique_ms if task.options.unique_ms else 0
    for each in list(world.uniques):
        if each.key == key:
            if task.is_unconfirmed:
                return
            world.uniques.remove(each)
            holder = world.holder(each)
            replaces = task.options.on_conflict is OnConflict.REPLACE
            if replaces and holder is not None and holder.state in (*WAITING, LEASED):
                cancel(world, holder)
    world.uniques.append(SlowUnique(key, task.number, task.new.id, until_ms))
