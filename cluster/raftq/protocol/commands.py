"""Commands: what changes the queue machine, and is written to the log."""

from collections.abc import Iterator, Mapping
from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import (
    ClusterId,
    Count,
    DelayMs,
    ErrorText,
    Index,
    Instant,
    Key,
    LeaseCount,
    LeaseMs,
    Priority,
    Progress,
    QueueName,
    Queues,
    RequestId,
    ResultBytes,
    ScheduleName,
    SweepAction,
    TaskId,
    TaskIds,
    TaskState,
    Token,
    WorkerName,
)
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, Quota, Schedule, TaskFilter
from raftq.protocol.topics import Bind, Publish, Unbind
from raftq.protocol.values import AddToValue, DeleteValues, SetValue


class EnqueuePart(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Tasks of one queue."""

    queue: QueueName
    tasks: Annotated[list[NewTask], Meta(min_length=1, max_length=limits.TASKS_PER_ENQUEUE_MAX)]


class AckItem(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """One lease to acknowledge, with the result to keep."""

    token: Token
    result: ResultBytes | None = None
    follow_ups: Annotated[list[EnqueuePart], Meta(max_length=limits.BATCHES_MAX)] = []
    """Tasks to enqueue in the same log entry: with the result, or not at all."""


class FailItem(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """One lease whose run failed; the machine decides between retry and dead."""

    token: Token
    error: ErrorText
    delay_ms: DelayMs | None = None
    """The pause before the retry; None means the backoff, of a crash as of a failure."""
    is_final: bool = False
    """Whether no retry can help: the task is dead."""
    is_crash: bool = False
    """Whether the worker's process died of it: counted as a crash, not as a failure."""


class RequeueItem(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """One lease to give back; burns no attempt."""

    token: Token
    delay_ms: DelayMs = 0


class ExtendItem(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """One lease to prolong: its new deadline is `lease_ms` from now."""

    token: Token
    lease_ms: LeaseMs
    progress: Progress | None = None
    """What the worker has to say about how far it is; None leaves it as it is."""


class Enqueue(Struct, array_like=True, frozen=True, tag=1, forbid_unknown_fields=True):
    """Add tasks to a queue, all or none. Ids within one call must differ."""

    queue: QueueName
    tasks: Annotated[list[NewTask], Meta(min_length=1, max_length=limits.TASKS_PER_ENQUEUE_MAX)]


class EnqueueParts(Struct, array_like=True, frozen=True, tag=8, forbid_unknown_fields=True):
    """Add tasks to several queues, all or none; a task may depend on one before it.

    They are answered in the order of the parts and their tasks.
    """

    parts: Annotated[list[EnqueuePart], Meta(min_length=1, max_length=limits.BATCHES_MAX)]


class Lease(Struct, array_like=True, frozen=True, tag=2, forbid_unknown_fields=True):
    """Grant up to `count` leases from the queues, tried in the order given.

    The same (`worker`, `request_id`) again returns the same leases that are still held.
    """

    queues: Queues
    count: LeaseCount
    lease_ms: LeaseMs
    worker: WorkerName
    request_id: RequestId


class Ack(Struct, array_like=True, frozen=True, tag=3, forbid_unknown_fields=True):
    """Record tasks as done. Each item is judged on its own."""

    items: Annotated[list[AckItem], Meta(min_length=1, max_length=limits.SETTLEMENTS_PER_CALL_MAX)]


class Fail(Struct, array_like=True, frozen=True, tag=4, forbid_unknown_fields=True):
    """Record failed runs. Each item is judged on its own."""

    items: Annotated[list[FailItem], Meta(min_length=1, max_length=limits.SETTLEMENTS_PER_CALL_MAX)]


class Requeue(Struct, array_like=True, frozen=True, tag=5, forbid_unknown_fields=True):
    """Give leases back. Each item is judged on its own."""

    items: Annotated[
        list[RequeueItem], Meta(min_length=1, max_length=limits.SETTLEMENTS_PER_CALL_MAX)
    ]


class Extend(Struct, array_like=True, frozen=True, tag=6, forbid_unknown_fields=True):
    """Prolong leases. Each item is judged on its own."""

    items: Annotated[
        list[ExtendItem], Meta(min_length=1, max_length=limits.SETTLEMENTS_PER_CALL_MAX)
    ]


class FoundCluster(Struct, array_like=True, frozen=True, tag=7, forbid_unknown_fields=True):
    """Give the cluster its identity; the first one counts, later ones change nothing.

    Proposed by a leader whose machine has none, so that a data folder can never be mistaken for
    one of another cluster.
    """

    cluster_id: ClusterId


class Cancel(Struct, array_like=True, frozen=True, tag=9, forbid_unknown_fields=True):
    """Cancel tasks, waiting or leased. Each is judged on its own."""

    ids: TaskIds


class Confirm(Struct, array_like=True, frozen=True, tag=10, forbid_unknown_fields=True):
    """Let prepared tasks go on. Each is judged on its own."""

    ids: TaskIds


class Edit(Struct, array_like=True, frozen=True, tag=11, forbid_unknown_fields=True):
    """Change a task that waits.

    At most one of `delay_ms`, counted from now, and `not_before_at_ms` may be given.
    """

    id: TaskId
    delay_ms: DelayMs | None = None
    not_before_at_ms: Instant | None = None
    priority: Priority | None = None


class Sweep(Struct, array_like=True, frozen=True, tag=12, forbid_unknown_fields=True):
    """Do one thing with many tasks; the reply tells where the next sweep goes on.

    `after` is the sequence behind which it begins. Tasks enqueued after `until` (0: all there
    are when it is applied) are left alone, so that a sweep in parts ends.
    """

    action: SweepAction
    filter: TaskFilter
    after: Index = 0
    until: Index = 0
    tasks_max: Annotated[int, Meta(ge=1, le=limits.TASKS_PER_SWEEP_MAX)] = (
        limits.TASKS_PER_SWEEP_MAX
    )
    to_queue: QueueName | None = None
    """Of `move`."""


class SetQueue(Struct, array_like=True, frozen=True, tag=13, forbid_unknown_fields=True):
    """Change settings of a queue, which is created if it is new."""

    queue: QueueName
    changes: QueueChanges


class DeleteQueue(Struct, array_like=True, frozen=True, tag=19, forbid_unknown_fields=True):
    """Take a queue without unfinished tasks from all lists, and drop its settings and bindings.

    It is there again when it is used again.
    """

    queue: QueueName


class SetLimit(Struct, array_like=True, frozen=True, tag=14, forbid_unknown_fields=True):
    """Set what holds for a limit key; a limit of nothing removes it."""

    key: Key
    limit: KeyLimit


class SetQuota(Struct, array_like=True, frozen=True, tag=15, forbid_unknown_fields=True):
    """Set the quota of the cluster."""

    quota: Quota


class SetSchedule(Struct, array_like=True, frozen=True, tag=16, forbid_unknown_fields=True):
    """Create or replace a schedule.

    Setting what is set already changes nothing, so a program may do it at each start.
    `next_at_ms` is the first tick, computed by the leader; a client leaves it 0.
    """

    name: ScheduleName
    schedule: Schedule
    next_at_ms: Instant = 0


class DeleteSchedule(Struct, array_like=True, frozen=True, tag=17, forbid_unknown_fields=True):
    """Delete a schedule; tasks that it enqueued stay."""

    name: ScheduleName


class FireSchedule(Struct, array_like=True, frozen=True, tag=18, forbid_unknown_fields=True):
    """Enqueue the task of a tick. Proposed by the leader; a client cannot.

    It changes nothing unless the schedule has this revision and waits for this tick: that makes
    each tick fire once.
    """

    name: ScheduleName
    revision: Index
    tick_at_ms: Instant
    next_at_ms: Instant
    """The tick after it; 0 if there is none."""
    task: NewTask | None
    """None: the tick is left out."""
    skipped: Count = 0
    """Ticks that are left out between this one and the next."""


class SetTimeBack(Struct, array_like=True, frozen=True, tag=30, forbid_unknown_fields=True):
    """Set wall time back to an instant. Proposed by the leader, alone; a client cannot."""

    to_ms: Instant
    ticks: Annotated[list[tuple[ScheduleName, Instant]], Meta(max_length=limits.SCHEDULES_MAX)] = []
    """Schedules that wait for an earlier tick from now on."""


WAITING: Final = (TaskState.SCHEDULED, TaskState.BLOCKED, TaskState.READY)
"""The states of tasks that have not begun, or wait for another attempt."""
SWEPT_STATES: Final[Mapping[SweepAction, tuple[TaskState, ...]]] = {
    SweepAction.CANCEL: (*WAITING, TaskState.LEASED, TaskState.DEAD),
    SweepAction.REDRIVE: (TaskState.DEAD,),
    SweepAction.DISCARD: (TaskState.DEAD,),
    SweepAction.MOVE: (*WAITING, TaskState.DEAD),
}
"""The states in which each action does anything."""


def swept_states(action: SweepAction, wanted: TaskFilter) -> list[TaskState]:
    """Return the states of the tasks that a sweep would change; none if it would change none."""
    acts_on = SWEPT_STATES[action]
    return [state for state in acts_on if not wanted.states or state in wanted.states]


Settlement: TypeAlias = Ack | Fail | Requeue | Extend
ControlCommand: TypeAlias = (
    EnqueueParts
    | Cancel
    | Confirm
    | Edit
    | Sweep
    | SetQueue
    | DeleteQueue
    | SetLimit
    | SetQuota
    | SetSchedule
    | DeleteSchedule
    | Bind
    | Unbind
    | Publish
    | SetValue
    | AddToValue
    | DeleteValues
)
"""What clients may send beyond the life cycle."""
Command: TypeAlias = (
    Enqueue
    | Lease
    | Ack
    | Fail
    | Requeue
    | Extend
    | FoundCluster
    | ControlCommand
    | FireSchedule
    | SetTimeBack
)


def checked_follow_ups(parts: list[EnqueuePart]) -> list[EnqueuePart]:
    """Return what an acknowledgement enqueues.

    Raises:
        InvalidRequest: It is too much; the machine would refuse it without words.
    """
    count = sum(len(part.tasks) for part in parts)
    if count > limits.FOLLOW_UPS_MAX:
        raise InvalidRequest(
            f"an acknowledgement enqueues at most {limits.FOLLOW_UPS_MAX} tasks, not {count}: let "
            "one of them enqueue the others"
        )
    return parts


def new_tasks(command: Command) -> Iterator[NewTask]:
    """Yield every task that a command may create, or make copies of."""
    match command:
        case Enqueue(tasks=tasks):
            yield from tasks
        case EnqueueParts(parts=parts):
            for part in parts:
                yield from part.tasks
        case Ack(items=items):
            for item in items:
                for part in item.follow_ups:
                    yield from part.tasks
        case FireSchedule(task=task) | Publish(task=task) if task is not None:
            yield task
        case _:
            return
