"""A slow and obvious reference model of the state machine, made of lists and linear scans.

It was written from the manual instead of the code, and shares only the messages and limits with
it. The rules are in `tests/support/state_machine/model`; this module applies entries and advances
time.
"""

from collections.abc import Sequence
from itertools import takewhile
from typing import assert_never

from tests.support.state_machine.model import (
    control,
    enqueues,
    feeds,
    lanes,
    leases,
    lifecycle,
    queries,
    recall,
    records,
    schedules,
    settle,
    steps,
    stored_responses,
    task_limits,
    topics,
)
from tests.support.state_machine.model.moves import (
    notify_children,
    pass_gates,
)
from tests.support.state_machine.model.world import SCHEDULED, WAITING, SlowTask, World

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    Cancel,
    ChosenLease,
    Command,
    Confirm,
    DeleteQueue,
    DeleteSchedule,
    Edit,
    Enqueue,
    EnqueueFollowUps,
    EnqueuePart,
    EnqueueParts,
    EvictOutcomes,
    EvictRecorded,
    Extend,
    Fail,
    FireSchedule,
    FoundCluster,
    FreeSlots,
    Lease,
    Requeue,
    SetQueue,
    SetQuota,
    SetSchedule,
    Sweep,
)
from raftq.protocol.replies import (
    CommandReply,
    Done,
    Founded,
    Leased,
    QueueStatus,
    ScheduleList,
    Settings,
    Settled,
    TaskStatus,
)
from raftq.protocol.steps import Recorded
from raftq.protocol.wire.entries import EntryIdempotencyKey


class SlowModel:
    """Computes the expected state and replies."""

    def __init__(self) -> None:
        self.world = World()

    def apply(
        self,
        lease_advance_ms: int,
        wall_at_ms: int,
        commands: list[Command],
        index: int = 0,
        marks: Sequence[EntryIdempotencyKey] = (),
    ) -> list[CommandReply]:
        """Apply an entry; what it did is in the world's `ready`, `finished` and `events`."""
        world = self.world
        world.index = index
        world.ready, world.finished, world.events = [], [], []
        _pass_time(world, lease_advance_ms, wall_at_ms)
        marked = {mark.place: mark for mark in marks}
        replies = [
            self._once(command, marked[place]) if place in marked else self._whole(command)
            for place, command in enumerate(commands)
        ]
        steps.notify_watchers(world)
        return replies

    def _once(self, command: Command, mark: EntryIdempotencyKey) -> CommandReply:
        """Execute a command with an idempotency key, unless it was already executed."""
        known = stored_responses.of_mark(self.world, mark)
        if known is not None:
            return known
        reply = self._whole(command)
        if not isinstance(reply, Leased | Founded | Recorded):
            stored_responses.keep(self.world, mark.id, reply)
        return reply

    def _whole(self, command: Command) -> CommandReply:
        reply = self._execute(command)
        notify_children(self.world)
        return reply

    def _execute(self, command: Command) -> CommandReply:
        world = self.world
        rules = (
            topics.RULES
            | records.RULES
            | recall.RULES
            | feeds.RULES
            | steps.RULES
            | lifecycle.RULES
            | task_limits.RULES
        )
        if rule := rules.get(type(command)):
            return rule(world, command)
        match command:
            case Enqueue():
                return enqueues.enqueue(world, [EnqueuePart(command.queue, command.tasks)])
            case EnqueueFollowUps():
                return enqueues.enqueue(world, command.parts, has_quotas=False)
            case EnqueueParts():
                return enqueues.enqueue(world, command.parts)
            case EvictOutcomes():
                before = [task.number for task in world.outcomes]
                _forget_outcomes(world, 0)
                _drop_tombstones(world)
                return Done(before != [task.number for task in world.outcomes], world.index)
            case FreeSlots():
                return Done(leases.free_slots(world, command.tokens), world.index)
            case EvictRecorded():
                return Done(
                    _evict_recorded(world, command.after_ms, command.before_ms), world.index
                )
            case ChosenLease():
                return leases.lease(world, command.lease, command.sequences)
            case Lease():
                return leases.lease(world, command)
            case Ack(items=items):
                return Settled([settle.ack(world, item) for item in items], world.index)
            case Fail(items=items):
                return Settled([settle.fail(world, item) for item in items], world.index)
            case Requeue(items=items):
                return Settled([settle.requeue(world, item) for item in items], world.index)
            case Extend(items=items):
                return Settled([settle.extend(world, item) for item in items], world.index)
            case FoundCluster():
                world.cluster_id = world.cluster_id or command.cluster_id
                return Founded(world.cluster_id)
            case _:
                return self._control(command)

    def _control(
        self,
        command: Cancel
        | Confirm
        | Edit
        | Sweep
        | SetQueue
        | DeleteQueue
        | SetQuota
        | SetSchedule
        | DeleteSchedule
        | FireSchedule,
    ) -> CommandReply:
        world = self.world
        match command:
            case Cancel():
                return Settled([control.cancel(world, each) for each in command.ids], world.index)
            case Confirm():
                return Settled([control.confirm(world, each) for each in command.ids], world.index)
            case Edit():
                return control.edit(world, command)
            case Sweep():
                return control.sweep(world, command)
            case SetQueue():
                return control.set_queue(world, command)
            case DeleteQueue():
                return control.delete_queue(world, command.queue)
            case SetQuota():
                return control.set_quota(world, command.quota)
            case SetSchedule():
                return schedules.set_schedule(world, command)
            case DeleteSchedule():
                return schedules.delete_schedule(world, command)
            case FireSchedule():
                return schedules.fire(world, command)
            case _:
                assert_never(command)

    # ------------------------------------------------------------ looking

    def find(self, task_id: bytes) -> SlowTask | None:
        return self.world.find(task_id)

    def status(self, task: SlowTask) -> TaskStatus:
        return queries.status(self.world, task)

    def queue_status(self, queue: str) -> QueueStatus:
        """Return the expected queue status, without the age of the first task."""
        return queries.queue_status(self.world, queue)

    def ready_count(self, queue: str) -> int:
        """Return how many tasks of a queue could be leased now."""
        return queries.ready_count(self.world, queue)

    def settings(self) -> Settings:
        return queries.settings(self.world)

    def schedule_list(self) -> ScheduleList:
        return queries.schedule_list(self.world)

    def next_lease_deadline_ms(self) -> int | None:
        """Return when, in lease time, the next lease runs out."""
        held = self.world.where(lambda each: each.lease is not None)
        return min((_deadline_ms(each) for each in held), default=None)

    def next_wall_due_at_ms(self) -> int | None:
        """Return when, in wall time, something changes that others may wait for."""
        world = self.world
        starts = [each.not_before_at_ms for each in world.tasks if each.state is SCHEDULED]
        ends = [end_of_wait_ms(each) for each in world.tasks if end_of_wait_ms(each)]
        ends += [
            x.cancellation.by_ms for x in world.tasks if x.cancellation and x.cancellation.by_ms
        ]
        return min(
            [*starts, *ends, *leases.tokens_at_ms(world), *lanes.tokens_at_ms(world)],
            default=None,
        )

    def fingerprint(self) -> str:
        """Return the state as text, without the clocks, token buckets and stored lease requests.

        The state hash must change exactly when this does.
        """
        world = self.world
        return repr(
            (
                world.tasks,
                world.tombstones,
                world.cluster_id,
                [
                    (each.name, each.settings, each.forgotten, each.is_deleted)
                    for each in world.queues
                ],
                world.tokens,
                world.steps,
                world.uniques,
                world.quota,
                world.bindings,
                world.values,
                world.released_values,
                world.schedules,
            )
        )


# ---------------------------------------------------------------- time


def _pass_time(world: World, lease_advance_ms: int, wall_at_ms: int) -> None:
    world.lease_now_ms += lease_advance_ms
    world.wall_now_ms = max(world.wall_now_ms, wall_at_ms)
    held = world.where(lambda each: each.lease is not None)
    over = [each for each in held if _deadline_ms(each) <= world.lease_now_ms]
    for task in sorted(over, key=lambda each: (_deadline_ms(each), each.token)):
        settle.run_out(world, task)
    _end_waits(world)
    lifecycle.end_grace_periods(world)
    due = world.where(lambda each: each.state is SCHEDULED)
    due = [each for each in due if each.not_before_at_ms <= world.wall_now_ms]
    for task in sorted(due, key=lambda each: (each.not_before_at_ms, each.number)):
        if task.state is SCHEDULED:
            pass_gates(world, task, 1, is_at_start=True)
    lanes.pass_time(world)
    world.uniques = [each for each in world.uniques if not 0 < each.until_ms <= world.wall_now_ms]
    notify_children(world)
    recall.release_held(world)
    _forget_outcomes(world, limits.RESULTS_KEPT_MAX)
    _drop_tombstones(world)
    _evict_deleted_queues(world)
    oldest_ms = world.lease_now_ms - limits.WORKER_FORGOTTEN_AFTER_MS
    active = {each.worker for each in world.requests if each.at_ms > oldest_ms}
    world.requests = [each for each in world.requests if each.worker in active]
    stored_responses.pass_time(world)
    topics.pass_time(world)


def _deadline_ms(task: SlowTask) -> int:
    assert task.lease is not None
    return task.lease.deadline_ms


def end_of_wait_ms(task: SlowTask) -> int:
    """Return when a task that waits expires or must have been confirmed, or 0."""
    if task.state not in WAITING:
        return 0
    instants = [task.expires_at_ms]
    if task.is_unconfirmed and task.home_queue is None:
        instants.append(
            task.enqueued_at_ms + task.options.confirm_within_ms + task.extra_confirm_ms
        )
    return min((each for each in instants if each), default=0)


def _end_waits(world: World) -> None:
    """Expire what was not started or not confirmed in time, the earliest first."""
    while True:
        due = world.where(lambda each: 0 < end_of_wait_ms(each) <= world.wall_now_ms)
        if not due:
            return
        task = min(due, key=lambda each: (end_of_wait_ms(each), each.number))
        control.time_is_up(world, task)


def forgotten_at_ms(task: SlowTask) -> int:
    """Return when a task's outcome is evicted."""
    return task.finished_at_ms + task.keep_ms


def _forget_outcomes(world: World, kept_max: int) -> None:
    while True:
        kept = world.outcomes
        usual = [each for each in kept if each.keep_ms == limits.RESULT_RETENTION_MS]
        others = [each for each in kept if each.keep_ms != limits.RESULT_RETENTION_MS]
        others.sort(key=lambda each: (forgotten_at_ms(each), each.number))
        if others and forgotten_at_ms(others[0]) <= world.wall_now_ms:
            records.evict(world, others[0])
        elif kept and _is_too_much(world, kept, oldest := [*usual, *others][0], kept_max):
            records.evict(world, oldest)
        else:
            return


def _evict_recorded(world: World, after_ms: int, before_ms: int) -> bool:
    def is_recorded(task: SlowTask) -> bool:
        queue = world.queue(task.queue)
        return queue.is_recorded and task.finished_at_ms > max(after_ms, queue.recorded_since_ms)

    def is_old(task: SlowTask) -> bool:
        age_ms = world.wall_now_ms - task.finished_at_ms
        return age_ms >= limits.RETRY_MEMORY_MS or task.finished_at_ms < before_ms

    recorded = [*filter(is_recorded, world.outcomes)]
    usual = [each for each in recorded if each.keep_ms == limits.RESULT_RETENTION_MS]
    others = [each for each in recorded if each.keep_ms != limits.RESULT_RETENTION_MS]
    others.sort(key=lambda each: (forgotten_at_ms(each), each.number))
    tasks = [*takewhile(is_old, usual), *filter(is_old, others)][: limits.DUE_PER_ENTRY_MAX]
    for task in tasks:
        records.evict(world, task)
    return bool(tasks)


def _is_too_much(world: World, kept: list[SlowTask], oldest: SlowTask, kept_max: int) -> bool:
    kept_bytes = sum(
        len(each.result or b"")
        + len(each.progress or b"")
        + sum(len(attempt.error) for attempt in each.history)
        for each in kept
    )
    age_ms = world.wall_now_ms - oldest.finished_at_ms
    is_excess = len(kept) > kept_max and age_ms >= limits.RETRY_MEMORY_MS
    is_old = forgotten_at_ms(oldest) <= world.wall_now_ms
    return is_old or is_excess or kept_bytes > limits.RESULT_BYTES_KEPT_MAX


def _evict_deleted_queues(world: World) -> None:
    """Evict the deleted queues that no task and no tombstone refers to."""
    named = {name for x in [*world.tasks, *world.tombstones] for name in (x.queue, x.first_queue)}
    named |= {name for x in world.tasks for name in (x.home_queue, x.options.check_queue)}
    kept = [each for each in world.queues if not each.is_deleted or each.name in named]
    if len(kept) < len(world.queues):
        world.queues = kept
        world.step()


def _drop_tombstones(world: World) -> None:
    """Drop the tombstones that have expired, or that exceed the limit and are old enough."""
    while world.tombstones:
        age_ms = world.lease_now_ms - world.tombstones[0].retained_since_ms
        is_one_too_many = len(world.tombstones) > limits.TOMBSTONES_KEPT_MAX
        if age_ms < (limits.TOMBSTONE_MS_MIN if is_one_too_many else limits.TOMBSTONE_MS):
            return
        world.forgotten_ids.append(world.tombstones.pop(0).new.id)
