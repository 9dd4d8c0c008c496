"""The expected results of queries."""

from tests.support.state_machine.model.control import states_of
from tests.support.state_machine.model.debounce import replacement
from tests.support.state_machine.model.leases import leasable
from tests.support.state_machine.model.limit_keys import held_slots
from tests.support.state_machine.model.world import DONE, LEASED, WAITING, SlowTask, World

from raftq.protocol.fields import TaskState
from raftq.protocol.options import KeyLimit, QueueSettings, TaskOptions
from raftq.protocol.replies import (
    LimitStatus,
    QueueStatus,
    ScheduleList,
    ScheduleStatus,
    Settings,
    TaskStatus,
)
from raftq.protocol.waiting import TaskWait


def status(world: World, task: SlowTask) -> TaskStatus:
    assert task.state is not None
    attempts_max = task.new.attempts_max or world.settings(task.queue).attempts_max
    was_cancelled = bool(task.history) and task.history[-1].end == "cancelled"
    runs = task.failures + task.crashes + (task.state in (LEASED, DONE) or was_cancelled)
    return TaskStatus(
        id=task.new.id,
        queue=task.queue,
        state=task.state,
        priority=task.priority,
        failures=task.failures,
        crashes=task.crashes,
        attempts=runs,
        attempts_max=attempts_max,
        token=task.token or None,
        result=task.result,
        errors=[each.error for each in task.history if each.error],
        not_before_at_ms=task.not_before_at_ms,
        enqueued_at_ms=task.enqueued_at_ms,
        finished_at_ms=task.finished_at_ms or None,
        history=task.history,
        progress=task.progress,
        worker=None if task.lease is None else task.lease.worker,
        options=None
        if task.name and task.options == TaskOptions(name=task.name)
        else task.new.options,
        name=task.name,
        is_call=task.function is not None,
        leased_at_ms=None if task.lease is None else task.lease.granted_at_ms,
        sequence=task.number,
        is_resumable=task.is_resumable,
        replaced_by=replacement(world, task),
        feed_position=len(task.feed),
        wait=_wait(task),
    )


def _wait(task: SlowTask) -> TaskWait | None:
    if (wait := task.wait) is None or "waiting" not in states_of(task):
        return None
    until_ms = task.not_before_at_ms if wait.has_timeout else None
    kinds = (wait.is_first, wait.is_backoff)
    return TaskWait(wait.name, wait.signals, len(wait.tasks), until_ms, *kinds)


def counts(world: World, queue: str) -> dict[str, int]:
    """Return the counts of a queue's tasks by state, including evicted ones."""
    found = world.queue(queue)
    states = [each.state for each in world.tasks if each.queue == queue and not each.is_recalled]
    states += [] if found is None else found.forgotten
    return {state.value: states.count(state) for state in TaskState}


def queue_status(world: World, queue: str) -> QueueStatus:
    """Return the expected status of a queue, without the age of its first task."""
    found = world.queue(queue)
    if found is not None and found.is_deleted:
        return QueueStatus(queue, 0, {state.value: 0 for state in TaskState})
    live = world.where(lambda each: each.queue == queue and each.is_live)
    return QueueStatus(
        queue,
        0 if found is None else found.enqueued,
        counts(world, queue),
        QueueSettings() if found is None else found.settings,
        sum(len(each.new.payload) for each in live),
        expires_unused_ms=found and found.expires_unused_ms,
        retrying=sum(x.state in WAITING and x.failures + x.crashes > 0 for x in live),
        history_ms=found and found.history_ms,
        waiting=sum("waiting" in states_of(each) for each in live),
    )


def ready_count(world: World, queue: str) -> int:
    """Return how many tasks of a queue could be leased now."""
    return leasable(world, queue)


def settings(world: World) -> Settings:
    """Return the quota and the limit keys that are set or in use."""
    keys = {each.key for each in world.limits}
    keys |= {
        each.limit_key or ""
        for each in world.tasks
        if each.limit_key and (each.lease or each.blocked_by == "limit_key")
    }
    return Settings(world.quota, [_limit_status(world, key) for key in sorted(keys)])


def _limit_status(world: World, key: str) -> LimitStatus:
    found = world.limit(key)
    parked = world.where(lambda each: each.limit_key == key and each.blocked_by == "limit_key")
    limit = KeyLimit() if found is None else found.limit
    return LimitStatus(key, limit, held_slots(world, key), len(parked))


def schedule_list(world: World) -> ScheduleList:
    """Return all schedules, by name."""
    return ScheduleList(
        [
            ScheduleStatus(
                each.name,
                each.schedule,
                each.revision,
                each.next_at_ms or None,
                each.last_tick_at_ms or None,
                each.last_task,
                each.runs,
                each.skipped,
            )
            for each in sorted(world.schedules, key=lambda each: each.name)
        ]
    )
