"""The commands that change the state machine and are written to the log."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.feeds import Emit
from raftq.protocol.fields import (
    AttemptsMaxOrDefault,
    ClusterId,
    Count,
    DelayMs,
    ErrorText,
    Index,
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
    ShownState,
    SweepAction,
    TaskId,
    TaskIds,
    TaskState,
    Timestamp,
    Token,
    WorkerName,
)
from raftq.protocol.groups import (
    CopySettings,
    JoinGroup,
    PreferLeader,
    PutGroup,
    RetireGroup,
    SpreadQueue,
)
from raftq.protocol.history import Erase, MarkSecrets, ReportAttempts, RetryTask
from raftq.protocol.options import (
    FilterState,
    KeyLimit,
    NewTask,
    QueueChanges,
    Quota,
    Schedule,
    TaskFilter,
    TaskOptions,
)
from raftq.protocol.replies import Attempt, TaskStatus
from raftq.protocol.steps import (
    FailedStep,
    MaskedRepr,
    SignalName,
    SignalValue,
    StepDuration,
    StepError,
    StepName,
    StepNote,
    StepPosition,
    StepValue,
)
from raftq.protocol.task_limits import DeclareLimit, SetOverride, WithdrawLimit
from raftq.protocol.topics import Bind, OverridingPublish, Publish, PublishFollowUp, Unbind
from raftq.protocol.values import AddToValue, DeleteValues, ReleaseResults, SetResult, SetValue

_SETTLEMENT_BOUNDS: Final = Meta(min_length=1, max_length=limits.SETTLEMENTS_PER_CALL_MAX)
PrefetchCount: TypeAlias = Annotated[int, Meta(ge=0, le=limits.LEASES_PER_CALL_MAX)]
StepDurations: TypeAlias = Annotated[
    list[StepDuration], Meta(max_length=limits.STEP_FAILURES_MAX + 1)
]
FailedSteps: TypeAlias = Annotated[list[FailedStep], Meta(max_length=limits.STEP_FAILURES_MAX)]


class EnqueuePart(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    queue: QueueName
    tasks: Annotated[list[NewTask], Meta(min_length=1, max_length=limits.TASKS_PER_ENQUEUE_MAX)]


class AckItem(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    token: Token
    result: ResultBytes | None = None
    follow_ups: Annotated[list[EnqueuePart], Meta(max_length=limits.BATCHES_MAX)] = []
    """Tasks that are enqueued atomically with the ack."""


class FailItem(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """One lease whose attempt failed. The state machine retries the task or makes it dead."""

    token: Token
    error: ErrorText
    delay_ms: DelayMs | None = None
    """The delay before the retry. None means the task's backoff, also after a crash."""
    is_final: bool = False
    """Whether to make the task dead without a retry."""
    is_crash: bool = False
    """Whether the worker's process died, which counts as a crash instead of a failure."""


class RequeueItem(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """One lease to release without using up an attempt."""

    token: Token
    delay_ms: DelayMs = 0


class ExtendItem(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """One lease to extend. Its new deadline is `lease_ms` from now."""

    token: Token
    lease_ms: LeaseMs
    progress: Progress | None = None
    """The task's new progress. None leaves it unchanged."""


class Enqueue(Struct, array_like=True, frozen=True, tag=1, forbid_unknown_fields=True):
    """Add tasks to a queue atomically. Their ids must be distinct."""

    queue: QueueName
    tasks: Annotated[list[NewTask], Meta(min_length=1, max_length=limits.TASKS_PER_ENQUEUE_MAX)]


class EnqueueParts(Struct, array_like=True, frozen=True, tag=8, forbid_unknown_fields=True):
    """Add tasks to several queues atomically. A task may depend on an earlier one."""

    parts: Annotated[list[EnqueuePart], Meta(min_length=1, max_length=limits.BATCHES_MAX)]


class EnqueueFollowUps(EnqueueParts, tag=24, frozen=True):
    """Add tasks that continue accepted work, although no ack carries them (entry version 12).

    Like the follow-ups of an ack, they pass the quotas. It needs no lease, because Celery may ack
    a task before it runs it.
    """


class Lease(Struct, array_like=True, frozen=True, tag=2, forbid_unknown_fields=True):
    """Grant up to `count` leases from the queues, in the given order.

    A retry with the same `worker` and `request_id` returns those of the original leases that are
    still held.
    """

    queues: Queues
    count: LeaseCount
    lease_ms: LeaseMs
    worker: WorkerName
    request_id: RequestId


class WorkerLease(Lease, tag=44, frozen=True):
    """A `Lease` that distinguishes tasks to start now from tasks to prefetch (entry version 6).

    Tasks are granted in the same order. Granting stops before the first task that would be
    prefetched but must not wait, and after the first task whose previous attempt crashed.
    """

    prefetch: PrefetchCount
    """How many of the `count` tasks would wait in the worker for a free slot."""
    takes_steps: bool = False
    """Whether the worker can continue a task that has recorded steps. No other lease gets one."""


class ReplayLease(WorkerLease, tag=64, frozen=True):
    """A `WorkerLease` of a worker that replays failures, backoffs and races (entry version 8).

    No other lease gets a task that depends on one of them.
    """


class ChosenLease(Struct, array_like=True, frozen=True, tag=100, forbid_unknown_fields=True):
    """A lease that takes its tasks from `sequences`, not from the front (entry version 11).

    The leader proposes this while memory is short, so that started tasks pass a backlog that is
    held back. All limits apply as usual, but fair keys are not charged.
    """

    lease: Lease | WorkerLease | ReplayLease
    sequences: list[Index]
    """Tasks that are not ready are skipped. From entry version 12, a task that waits for its limit
    key counts as ready if that key admits a task."""


class Ack(Struct, array_like=True, frozen=True, tag=3, forbid_unknown_fields=True):
    """Record tasks as done. As in all settlements, each item succeeds or fails independently."""

    items: Annotated[list[AckItem], _SETTLEMENT_BOUNDS]


class BackgroundAck(Ack, tag=79, frozen=True):
    """An `Ack` whose sender does not wait for the response, so it may share a later log entry."""


class Fail(Struct, array_like=True, frozen=True, tag=4, forbid_unknown_fields=True):
    """Record failed attempts."""

    items: Annotated[list[FailItem], _SETTLEMENT_BOUNDS]


class Requeue(Struct, array_like=True, frozen=True, tag=5, forbid_unknown_fields=True):
    items: Annotated[list[RequeueItem], _SETTLEMENT_BOUNDS]


class Extend(Struct, array_like=True, frozen=True, tag=6, forbid_unknown_fields=True):
    items: Annotated[list[ExtendItem], _SETTLEMENT_BOUNDS]


class Checkpoint(Struct, array_like=True, frozen=True, tag=51, forbid_unknown_fields=True):
    """Record a step of a leased task, and enqueue its children in the same entry.

    If the task has a step of this name, nothing changes and the reply has that step.
    """

    token: Token
    name: StepName
    value: StepValue
    follow_ups: Annotated[list[EnqueuePart], Meta(max_length=limits.BATCHES_MAX)] = []


class RecordStep(Checkpoint, MaskedRepr, tag=65, frozen=True):
    """A `Checkpoint` with a position, a note and earlier failures (entry version 8).

    The failures are recorded even if the step exists, but not if the command is rejected.
    """

    position: StepPosition = 0
    note: StepNote = b""
    failures: FailedSteps = []


class RecordFailures(Struct, array_like=True, frozen=True, tag=66, forbid_unknown_fields=True):
    """Record failed steps of a leased task (entry version 8).

    A failure replaces the one at its position, unless that would make it replayed again.
    """

    token: Token
    failures: FailedSteps
    escaped_wait: StepName | None = None
    """The wait whose error is about to end the attempt. A manual retry starts it again."""
    divergence: StepError | None = None
    """How this replay differed from the recorded steps. None keeps the earlier text."""


class TimedStep(RecordStep, tag=75, frozen=True):
    """A `RecordStep` with the durations that the history keeps for timelines (entry version 10)."""

    durations: StepDurations = []


class TimedFailures(RecordFailures, tag=76, frozen=True):
    """A `RecordFailures` with the durations of the failed steps (entry version 10)."""

    durations: StepDurations = []


class SuspendItem(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """One lease to end until a time, one of some signals, or the end of some tasks.

    Whichever comes first is recorded as the step `name`, and the task is ready again.
    """

    token: Token
    name: StepName
    timeout_ms: DelayMs | None = None
    until_ms: Timestamp = 0
    signals: Annotated[list[SignalName], Meta(max_length=limits.SIGNALS_PER_WAIT_MAX)] = []
    tasks: Annotated[list[TaskId], Meta(max_length=limits.STEP_CHILDREN_MAX)] = []


class Suspend(Struct, array_like=True, frozen=True, tag=52, forbid_unknown_fields=True):
    """Suspend tasks. An item that exceeds a limit is rejected, and its lease continues."""

    items: Annotated[list[SuspendItem], _SETTLEMENT_BOUNDS]


class WaitItem(SuspendItem, MaskedRepr, frozen=True):
    """A `SuspendItem` whose step gets a position and a note (entry version 8)."""

    position: StepPosition = 0
    note: StepNote = b""
    is_first: bool = False
    """Whether signals and tasks may be combined, so that the earliest of them ends the wait."""
    is_backoff: bool = False
    """Whether this only delays the next try of the failed step `name`. No step is recorded, and
    the counts of attempts are kept."""


class StartWaits(Struct, array_like=True, frozen=True, tag=67, forbid_unknown_fields=True):
    """A `Suspend` for `WaitItem`s (entry version 8)."""

    items: Annotated[list[WaitItem], _SETTLEMENT_BOUNDS]


class AgainItem(Struct, array_like=True, frozen=True, tag=1, forbid_unknown_fields=True):
    """One lease to end so that its task starts a new round, without steps and with this payload."""

    token: Token
    payload: Annotated[bytes, Meta(min_length=1)]
    follow_ups: Annotated[list[EnqueuePart], Meta(max_length=limits.BATCHES_MAX)] = []
    """Tasks that are enqueued atomically with the start of the round."""


class CancelledItem(Struct, array_like=True, frozen=True, tag=2, forbid_unknown_fields=True):
    """One lease whose task has cleaned up after a `RequestCancel`, and is now cancelled."""

    token: Token


class ClosingWaitItem(WaitItem, tag=3, frozen=True):
    """A `WaitItem` after whose timeout the task rejects signals, until it waits for one again."""


class OpenWait(MaskedRepr, Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """One wait of an `AnyWaitItem`, with the fields of a `WaitItem`."""

    name: StepName
    timeout_ms: DelayMs | None = None
    until_ms: Timestamp = 0
    signals: Annotated[list[SignalName], Meta(max_length=limits.SIGNALS_PER_WAIT_MAX)] = []
    tasks: Annotated[list[TaskId], Meta(max_length=limits.STEP_CHILDREN_MAX)] = []
    note: StepNote = b""
    is_first: bool = False
    is_closing: bool = False
    value_type: Annotated[str, Meta(max_length=limits.SIGNAL_TYPE_CHARACTERS_MAX)] = ""
    """The type that the task expects of a signal's value. It is only displayed."""

    @property
    def has_timeout(self) -> bool:
        return self.timeout_ms is not None or self.until_ms > 0


class AnyWaitItem(SuspendItem, tag=4, frozen=True):
    """One lease to end until any of `waits` ends, which is then recorded (entry version 11).

    `name` is the wait that is displayed, and that receives a graceful cancellation. The other
    inherited fields keep their defaults. The timers of the waits that lose keep running.
    """

    position: StepPosition = 0
    waits: Annotated[list[OpenWait], Meta(max_length=limits.STEPS_MAX)] = []


class EndWait(AnyWaitItem, tag=95, frozen=True):
    """End a wait and keep the lease, if the item would end at once. Otherwise nothing changes."""


class WidenWait(Struct, array_like=True, frozen=True, tag=77, forbid_unknown_fields=True):
    """End a leased task's latest wait as if it had also listed `signals` (entry version 11)."""

    token: Token
    name: StepName
    signals: Annotated[list[SignalName], Meta(max_length=limits.SIGNALS_PER_WAIT_MAX)]


RunEnd: TypeAlias = AgainItem | CancelledItem | ClosingWaitItem | AnyWaitItem


class EndRuns(Struct, array_like=True, frozen=True, tag=92, forbid_unknown_fields=True):
    """End leases as entry versions 10 and 11 allow. A rejected item's lease continues."""

    items: Annotated[list[RunEnd], _SETTLEMENT_BOUNDS]


class SignalWithStart(EnqueueParts, tag=93, frozen=True):
    """Send a signal to the only task of `parts`, and enqueue it first unless it exists."""

    name: SignalName
    value: SignalValue


class RequestCancel(Struct, array_like=True, frozen=True, tag=94, forbid_unknown_fields=True):
    """End a task's current or next wait with a request to clean up, and cancel it after `grace_ms`.

    A task that was never leased is cancelled at once.
    """

    id: TaskId
    grace_ms: Annotated[int, Meta(ge=1, le=limits.DELAY_MS_MAX)]


class Signal(Struct, array_like=True, frozen=True, tag=53, forbid_unknown_fields=True):
    """Send a signal to an unfinished or dead task. It is kept until the task waits for it."""

    id: TaskId
    name: SignalName
    value: SignalValue


class KeyedSignal(Signal, tag=96, frozen=True):
    """A `Signal` that succeeds without effect if it was accepted before (entry version 11)."""

    idempotency_key: Key


class KeyedSignalWithStart(SignalWithStart, tag=97, frozen=True):
    """The same for a `SignalWithStart`. A duplicate returns the first receiver."""

    idempotency_key: Key


class FoundCluster(Struct, array_like=True, frozen=True, tag=7, forbid_unknown_fields=True):
    """Assign the cluster its id. Only the first such command has an effect.

    A leader proposes it while its state machine has no id. The id prevents a data directory from
    being used in another cluster.
    """

    cluster_id: ClusterId


class Cancel(Struct, array_like=True, frozen=True, tag=9, forbid_unknown_fields=True):
    """Cancel waiting or leased tasks. Each one succeeds or fails independently."""

    ids: TaskIds


class Confirm(Struct, array_like=True, frozen=True, tag=10, forbid_unknown_fields=True):
    """Confirm prepared tasks. Each one succeeds or fails independently."""

    ids: TaskIds


class Edit(Struct, array_like=True, frozen=True, tag=11, forbid_unknown_fields=True):
    """Change a waiting task. At most one of `delay_ms` and `not_before_at_ms` may be given."""

    id: TaskId
    delay_ms: DelayMs | None = None
    not_before_at_ms: Timestamp | None = None
    priority: Priority | None = None


class Sweep(Struct, array_like=True, frozen=True, tag=12, forbid_unknown_fields=True):
    """Apply a bulk action to one page of tasks. The reply specifies where the next page starts.

    The page starts after the sequence number `after`. Tasks after `until` are skipped, so that the
    action terminates while new tasks arrive; 0 stands for the newest task at this entry.
    """

    action: SweepAction
    filter: TaskFilter
    after: Index = 0
    until: Index = 0
    tasks_max: Annotated[int, Meta(ge=1, le=limits.TASKS_PER_SWEEP_MAX)] = (
        limits.TASKS_PER_SWEEP_MAX
    )
    to_queue: QueueName | None = None
    """The destination of a `move`."""


class SetQueue(Struct, array_like=True, frozen=True, tag=13, forbid_unknown_fields=True):
    """Change the settings of a queue, and create the queue if necessary."""

    queue: QueueName
    changes: QueueChanges


class DeleteQueue(Struct, array_like=True, frozen=True, tag=19, forbid_unknown_fields=True):
    """Delete a queue that has no unfinished tasks, with its settings and bindings.

    Using the name again creates the queue again.
    """

    queue: QueueName


class GroupSweep(Sweep, tag=60, frozen=True):
    """A `Sweep` whose sender knows that it covers only one group's part of a spread queue."""


class ChosenSweep(Sweep, tag=101, frozen=True):
    """A page of a bulk action whose filter had a `text` or an `error_group`.

    Applying an entry reads no payload, and both criteria may match differently in another version.
    The leader therefore evaluates them, and proposes this instead of the client's command.
    """

    sequences: Annotated[list[Index], Meta(max_length=limits.TASKS_PER_SWEEP_MAX)] = []
    next_after: Index | None = None
    next_until: Index = 0
    """The cursor of the next page, for the reply."""
    is_group_sweep: bool = False


class GroupSetQueue(SetQueue, tag=61, frozen=True):
    """A `SetQueue` for the home group, whose sender then copies the settings to the others."""

    revision_min: Index = 0
    """Raises the revision, in case the home group was restored from an older backup."""


class GroupDeleteQueue(DeleteQueue, tag=62, frozen=True):
    """A `DeleteQueue` whose sender deletes a spread queue in every group."""


class SetLimit(Struct, array_like=True, frozen=True, tag=14, forbid_unknown_fields=True):
    """Set the limit of a key. An empty limit removes it."""

    key: Key
    limit: KeyLimit


class SetQuota(Struct, array_like=True, frozen=True, tag=15, forbid_unknown_fields=True):
    quota: Quota


class SetSchedule(Struct, array_like=True, frozen=True, tag=16, forbid_unknown_fields=True):
    """Create or replace a schedule.

    Setting an identical schedule changes nothing, so a program may do it at every start. The leader
    computes the first tick, `next_at_ms`; a client leaves it at 0.
    """

    name: ScheduleName
    schedule: Schedule
    next_at_ms: Timestamp = 0


class DeleteSchedule(Struct, array_like=True, frozen=True, tag=17, forbid_unknown_fields=True):
    """Delete a schedule. Tasks that it has already enqueued remain."""

    name: ScheduleName


class FireSchedule(Struct, array_like=True, frozen=True, tag=18, forbid_unknown_fields=True):
    """Enqueue the task of a tick. Only the leader proposes it.

    It has no effect unless the schedule has this revision and is waiting for this tick, so each
    tick fires exactly once.
    """

    name: ScheduleName
    revision: Index
    tick_at_ms: Timestamp
    next_at_ms: Timestamp
    """The following tick, or 0 if there is none."""
    task: NewTask | None
    """None if the tick is skipped."""
    skipped: Count = 0
    """The number of ticks that are skipped between this one and the next."""


class SetTimeBack(Struct, array_like=True, frozen=True, tag=30, forbid_unknown_fields=True):
    """Set wall time back. Only the leader proposes it, in an entry of its own."""

    to_ms: Timestamp
    ticks: Annotated[
        list[tuple[ScheduleName, Timestamp]], Meta(max_length=limits.SCHEDULES_MAX)
    ] = []
    """The schedules whose next tick moves back, with that tick."""


class StepTime(Struct, array_like=True, frozen=True, tag=40, forbid_unknown_fields=True):
    """Step wall time forward without shortening any duration. Only the leader proposes it."""

    to_ms: Timestamp
    expected_ms: Timestamp = 0
    """The size of a further step that the nodes are holding back."""


class RecalledTask(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The fields of a finished task's `TaskStatus` from which the task can be rebuilt."""

    id: TaskId
    sequence: Index
    queue: QueueName
    state: TaskState
    result: bytes | None = None
    name: str | None = None
    is_call: bool = False
    priority: Priority = limits.PRIORITY_DEFAULT
    attempts_max: AttemptsMaxOrDefault = 0
    failures: Count = 0
    crashes: Count = 0
    token: Index | None = None
    enqueued_at_ms: Index = 0
    not_before_at_ms: Index = 0
    finished_at_ms: Index | None = None
    history: list[Attempt] = []
    progress: bytes | None = None
    options: TaskOptions | None = None
    replaced_by: TaskId | None = None
    feed_position: Count = 0

    @classmethod
    def of(cls, status: TaskStatus) -> RecalledTask:
        return cls(*[getattr(status, name) for name in cls.__struct_fields__])


class RecallTasks(Struct, array_like=True, frozen=True, tag=70, forbid_unknown_fields=True):
    """Keep tasks in memory for `limits.RECALL_MS`, so that a command can use them (version 9).

    Only the leader proposes it, to bring finished tasks back from the history into memory.
    """

    stored: Annotated[list[TaskId], Meta(max_length=limits.PARENTS_PER_CALL_MAX)] = []
    """Tasks that may still be in memory. The others among them are ignored."""
    evicted: list[RecalledTask] = []
    """Tasks that the leader has read from the history."""


class EvictOutcomes(Struct, array_like=True, frozen=True, tag=69, forbid_unknown_fields=True):
    """Evict the oldest outcomes, as if `limits.RESULTS_KEPT_MAX` were 0 (version 11).

    Only the leader proposes it, while its memory is short and `EvictRecorded` is unavailable.
    """


class EvictRecorded(Struct, array_like=True, frozen=True, tag=29, forbid_unknown_fields=True):
    """Evict the oldest outcomes that the history holds, and skip the others (version 12).

    Only the leader proposes it, while its memory is short. Its history may lack the tasks that
    finished up to `after_ms`.
    """

    after_ms: Timestamp
    before_ms: Timestamp = 0
    """Outcomes from before this time leave even if they are younger than `RETRY_MEMORY_MS`."""


class FreeSlots(Struct, array_like=True, frozen=True, tag=28, forbid_unknown_fields=True):
    """Stop counting some leases towards the concurrency of their queues and keys (version 12).

    Only the leader proposes it, for tasks that have returned but whose follow-ups do not fit into
    memory. The tasks that would free that memory may need their slots.
    """

    tokens: list[Token]


WAITING: Final = (TaskState.SCHEDULED, TaskState.BLOCKED, TaskState.READY)
"""The states of tasks that wait for their first or next attempt."""
SWEPT_STATES: Final[Mapping[SweepAction, tuple[TaskState, ...]]] = {
    SweepAction.CANCEL: (*WAITING, TaskState.LEASED, TaskState.DEAD),
    SweepAction.REDRIVE: (TaskState.DEAD,),
    SweepAction.DISCARD: (TaskState.DEAD,),
    SweepAction.MOVE: (*WAITING, TaskState.DEAD),
}
"""The states to which each bulk action applies."""


def swept_states(action: SweepAction, wanted: TaskFilter) -> list[FilterState]:
    """Return the states of the tasks that a bulk action with this filter would change."""
    acts_on: list[FilterState] = [*SWEPT_STATES[action]]
    if wanted.states and TaskState.SCHEDULED in acts_on:
        acts_on += [ShownState.WAITING, ShownState.RETRYING]
    return [state for state in acts_on if not wanted.states or state in wanted.states]


Settlement: TypeAlias = Ack | Fail | Requeue | Extend | Suspend | StartWaits | EndRuns
StepCommand: TypeAlias = (
    Checkpoint | RecordStep | RecordFailures | TimedStep | TimedFailures | EndWait | WidenWait
)
HolderCommand: TypeAlias = Ack | BackgroundAck | Settlement | StepCommand | Emit | MarkSecrets
"""The commands that the holder of a lease sends with its fencing token."""
GroupCommand: TypeAlias = (
    PutGroup | JoinGroup | RetireGroup | SpreadQueue | CopySettings | PreferLeader
)
ControlCommand: TypeAlias = (
    EnqueueParts
    | EnqueueFollowUps
    | Cancel
    | Confirm
    | Edit
    | Sweep
    | SetQueue
    | DeleteQueue
    | SetLimit
    | DeclareLimit
    | WithdrawLimit
    | SetOverride
    | SetQuota
    | SetSchedule
    | DeleteSchedule
    | Bind
    | Unbind
    | Publish
    | PublishFollowUp
    | OverridingPublish
    | SetValue
    | AddToValue
    | DeleteValues
    | SetResult
    | ReportAttempts
    | Erase
    | RetryTask
    | Signal
    | SignalWithStart
    | KeyedSignal
    | KeyedSignalWithStart
    | RequestCancel
    | GroupCommand
    | GroupSweep
    | GroupSetQueue
    | GroupDeleteQueue
)
"""The commands that clients may send in addition to enqueue, lease and the settlements."""
Command: TypeAlias = (
    Enqueue
    | Lease
    | WorkerLease
    | ReplayLease
    | ChosenLease
    | HolderCommand
    | FoundCluster
    | ControlCommand
    | ChosenSweep
    | FireSchedule
    | SetTimeBack
    | StepTime
    | ReleaseResults
    | RecallTasks
    | EvictOutcomes
    | EvictRecorded
    | FreeSlots
)


def checked_follow_ups(parts: list[EnqueuePart]) -> list[EnqueuePart]:
    """Return the follow-ups of an ack, or raise InvalidRequest if there are too many.

    The state machine would also reject them, but only with an error code.
    """
    count = sum(len(part.tasks) for part in parts)
    if count > limits.FOLLOW_UPS_MAX:
        raise InvalidRequest(
            f"an acknowledgement enqueues at most {limits.FOLLOW_UPS_MAX} tasks, not {count}: let "
            "one of them enqueue the others"
        )
    return parts


def fans_out(item: object) -> bool:
    """Return whether a settlement has more than one follow-up, so that the backlog grows."""
    if not isinstance(item, (AckItem, AgainItem)) or not item.follow_ups:
        return False
    return sum([len(part.tasks) for part in item.follow_ups]) > 1


def waits_of(item: SuspendItem) -> list[OpenWait]:
    """Return the waits of any kind of suspension. The older kinds describe exactly one."""
    if isinstance(item, AnyWaitItem):
        return item.waits
    note, is_first = (item.note, item.is_first) if isinstance(item, WaitItem) else (b"", False)
    ends_on = (item.timeout_ms, item.until_ms, item.signals, item.tasks)
    return [OpenWait(item.name, *ends_on, note, is_first, isinstance(item, ClosingWaitItem))]


def follow_ups_of(command: Ack | EndRuns) -> list[EnqueuePart]:
    items: Sequence[AckItem | AgainItem] = (
        command.items
        if isinstance(command, Ack)
        else [item for item in command.items if isinstance(item, AckItem | AgainItem)]
    )
    return [part for item in items for part in item.follow_ups]


def new_tasks(command: Command) -> Sequence[NewTask]:
    """Return every task that a command may create or publish."""
    match command:
        case Enqueue():
            return command.tasks
        case EnqueueParts(parts=parts) | Checkpoint(follow_ups=parts):
            return [task for part in parts for task in part.tasks]
        case Ack() | EndRuns():
            return [task for part in follow_ups_of(command) for task in part.tasks]
        case FireSchedule(task=task) | Publish(task=task) if task is not None:
            return [task]
        case _:
            return []
