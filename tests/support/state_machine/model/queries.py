"""The expected results of queries."""

from msgspec import structs
from tests.support.state_machine.model import gates, lanes, task_limits
from tests.support.state_machine.model.control import states_of
from tests.support.state_machine.model.debounce import replacement
from tests.support.state_machine.model.leases import leasable
from tests.support.state_machine.model.world import DONE, LEASED, WAITING, SlowGate, SlowTask, World

from raftq.protocol.fields import TaskState
from raftq.protocol.options import QueueSettings, TaskOptions
from raftq.protocol.replies import (
    LimitStatus,
    QueueStatus,
    ScheduleList,
    ScheduleStatus,
    Settings,
    TaskStatus,
)
from raftq.protocol.task_limits import UNLIMITED_KEY, Backlog, LimitedTask, Override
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
        options=_shown_options(task),
        name=task.name,
        is_call=task.function is not None,
        leased_at_ms=None if task.lease is None else task.lease.granted_at_ms,
        sequence=task.number,
        is_resumable=task.is_resumable,
        replaced_by=replacement(world, task),
        feed_position=len(task.feed),
        wait=_wait(task),
    )


def _shown_options(task: SlowTask) -> TaskOptions | None:
    if task.options.limit_key == UNLIMITED_KEY:
        options = structs.replace(task.options, limit_key=None)
        return None if options == TaskOptions() else options
    return None if task.name and task.options == TaskOptions(name=task.name) else task.new.options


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
    in_lanes = [x for lane in world.lanes if lane.parked() for x in lane.tasks if x.queue == queue]
    oldest = min(in_lanes, key=lambda each: each.seniority, default=None)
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
        parked=sum(each.blocked_by == "limit_key" for each in live),
        oldest_parked_at_ms=oldest and oldest.ready_at_ms,
    )


def ready_count(world: World, queue: str) -> int:
    """Return how many tasks of a queue could be leased now."""
    return leasable(world, queue, lanes.followers(world, queue))


def settings(world: World) -> Settings:
    """Return the quota and the limit keys that are set or in use."""
    used = [
        gate
        for (queue, _), gate in sorted(world.gates.items())
        if not queue
        and (gate.is_limited or gates.leased(world, gate) or lanes.lanes_of(world, gate))
    ]
    return Settings(world.quota, [_limit_status(world, gate) for gate in used])


def _limit_status(world: World, gate: SlowGate) -> LimitStatus:
    key, leased, parked = gate.id[1], gates.leased(world, gate), _parked(world, gate, None)
    tasks = [
        LimitedTask(queue, name, declared.is_default_queue)
        for (queue, name), declared in sorted(world.declarations.items())
        if declared.key == key and declared.last is None
    ]
    return LimitStatus(key, gate.limit, leased, parked, gate.per_tenant, tasks)


def _parked(world: World, gate: SlowGate, tenant: str | None) -> int:
    parked = world.where(lambda x: x.blocked_by == "limit_key" and tenant in (None, x.fair_key))
    return sum(gate in gates.gates_of(world, task) for task in parked)


def overrides(world: World, queue: str) -> list[Override]:
    """Return the overrides of a queue with their use."""
    listed = []
    for each in task_limits.overrides(world):
        gate, tenant = world.gate(each.queue, each.name), each.fair_key
        if each.queue == queue:
            use = gates.leased(world, gate, tenant), _parked(world, gate, tenant)
            listed.append(Override(each.name, tenant, each.limit, *use, gate.reserved.get(tenant)))
    return listed


def backlogs(world: World, queue: str) -> list[Backlog]:
    """Return the due tasks of each fair key, the largest backlog first."""
    tasks = world.where(lambda each: each.queue == queue)
    ready = [task.fair_key for task in tasks if task.state is TaskState.READY]
    parked = [task.fair_key for task in tasks if task.blocked_by == "limit_key"]
    tenants = sorted({*ready, *parked}, key=lambda x: (-(ready + parked).count(x), x))
    listed = [Backlog(x or None, ready.count(x), parked.count(x)) for x in tenants]
    return listed if any(tenants) else []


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
