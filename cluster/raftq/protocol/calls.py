"""The requests that a client can send: commands, queries and membership changes."""

from typing import Annotated, ClassVar, Final, TypeAlias, TypeGuard, get_args

from msgspec import Meta, Struct, structs

from raftq.protocol import limits
from raftq.protocol.commands import (
    ControlCommand,
    Enqueue,
    HolderCommand,
    Lease,
    PrefetchCount,
    ReplayLease,
    WorkerLease,
)
from raftq.protocol.feeds import FeedRead
from raftq.protocol.fields import (
    Consistency,
    Index,
    Key,
    LeaseCount,
    LeaseMs,
    MemberId,
    PeerAddress,
    QueueName,
    Queues,
    RequestId,
    ScheduleName,
    TaskId,
    TimeoutMs,
    Token,
    WaitMs,
    WorkerName,
)
from raftq.protocol.groups import AssignGroups, GroupsCall
from raftq.protocol.history import FindingsCall, HistoryCall, HistoryRead
from raftq.protocol.options import TaskFilter, WorkerDescription
from raftq.protocol.stacks import ReportStacks
from raftq.protocol.steps import StepsCall
from raftq.protocol.task_limits import QueueLimitsCall
from raftq.protocol.topics import BindingsCall
from raftq.protocol.values import ValuesCall


class LeaseCall(Struct, array_like=True, frozen=True, tag=102, forbid_unknown_fields=True):
    """Request leases, waiting up to `wait_ms` for a task to become ready."""

    queues: Queues
    count: LeaseCount
    lease_ms: LeaseMs
    worker: WorkerName
    request_id: RequestId
    wait_ms: WaitMs = 0

    def command(self) -> Lease:
        """Return the command that is written to the log when there is a task to grant."""
        return Lease(self.queues, self.count, self.lease_ms, self.worker, self.request_id)


class WorkerLeaseCall(LeaseCall, tag=45, frozen=True):
    """Ask for a `WorkerLease`. A call that only prefetches never waits for a task."""

    _command_type: ClassVar[type[WorkerLease]] = WorkerLease

    prefetch: PrefetchCount = 0
    takes_steps: bool = False
    linger_ms: WaitMs = 0
    """Keep waiting until `count` tasks are ready, or the oldest has been ready for this long."""

    @property
    def start_count(self) -> int:
        """The number of tasks that the worker can start now."""
        return max(self.count - self.prefetch, 0)

    def command(self) -> WorkerLease:
        return self._command_type(
            self.queues,
            self.count,
            self.lease_ms,
            self.worker,
            self.request_id,
            self.prefetch,
            self.takes_steps,
        )

    def without_prefetch(self) -> LeaseCall:
        """Return the call for older nodes: it asks for the tasks to start now, and at least one."""
        count = max(self.start_count, 1)
        return LeaseCall(
            self.queues, count, self.lease_ms, self.worker, self.request_id, self.wait_ms
        )


class ReplayLeaseCall(WorkerLeaseCall, tag=68, frozen=True):
    """Ask for a `ReplayLease`."""

    _command_type: ClassVar[type[WorkerLease]] = ReplayLease

    def without_failures(self) -> WorkerLeaseCall:
        """Return the call for nodes that do not record failures."""
        return WorkerLeaseCall(*structs.astuple(self))


class WatchCall(WorkerLeaseCall, tag=63, frozen=True):
    """Wait until the same lease call could be granted, and grant nothing.

    A worker watches many groups this way without reserving a slot for each.
    """


def is_prefetch_only(call: LeaseCall) -> bool:
    """Return whether the caller has no free slot.

    Such a call must not wait: a ready task that cannot be prefetched would wake it in a loop.
    """
    return isinstance(call, WorkerLeaseCall) and not call.start_count


class TaskCall(Struct, array_like=True, frozen=True, tag=103, forbid_unknown_fields=True):
    task_id: TaskId
    consistency: Consistency = Consistency.LINEARIZABLE
    min_index: Index = 0


class ResultCall(Struct, array_like=True, frozen=True, tag=110, forbid_unknown_fields=True):
    """Read one task, waiting up to `wait_ms` for it to finish.

    `min_index` is a log index from an earlier reply. A stale read waits until the node has applied
    that index, so any node can serve a client's own writes.
    """

    task_id: TaskId
    wait_ms: WaitMs = 0
    consistency: Consistency = Consistency.LINEARIZABLE
    min_index: Index = 0


class TasksCall(Struct, array_like=True, frozen=True, tag=111, forbid_unknown_fields=True):
    """List tasks in enqueue order. A `count_max` of 0 only counts them, for a dry run."""

    filter: TaskFilter
    after: Index = 0
    count_max: Annotated[int, Meta(ge=0, le=limits.TASKS_PER_SWEEP_MAX)] = 100
    consistency: Consistency = Consistency.LINEARIZABLE


class NewestTasksCall(Struct, array_like=True, frozen=True, tag=117, forbid_unknown_fields=True):
    """List tasks, newest first. `before` is 0, or the `next_after` of the previous page."""

    filter: TaskFilter
    before: Index = 0
    count_max: Annotated[int, Meta(ge=0, le=limits.TASKS_PER_SWEEP_MAX)] = 100
    consistency: Consistency = Consistency.LINEARIZABLE


class NamesCall(Struct, array_like=True, frozen=True, tag=118, forbid_unknown_fields=True):
    """Read the statistics by task name."""

    consistency: Consistency = Consistency.LINEARIZABLE


class WorkersCall(Struct, array_like=True, frozen=True, tag=119, forbid_unknown_fields=True):
    """List a page of workers. Only the leader receives their announcements."""

    consistency: Consistency = Consistency.LINEARIZABLE
    after: WorkerName | None = None


class AnnounceWorker(Struct, array_like=True, frozen=True, tag=121, forbid_unknown_fields=True):
    """Report to the leader that a worker is alive or is leaving. This does not write to the log."""

    worker: WorkerName
    about: WorkerDescription = WorkerDescription()
    is_leaving: bool = False


class Restart(Struct, array_like=True, frozen=True, tag=78, forbid_unknown_fields=True):
    """Requeue a task if it is still leased with this fencing token. The log has a `Requeue`."""

    id: TaskId
    token: Token


class WhyCall(Struct, array_like=True, frozen=True, tag=112, forbid_unknown_fields=True):
    """Ask why a task is not running."""

    task_id: TaskId
    consistency: Consistency = Consistency.LINEARIZABLE


class ResumesCall(Struct, array_like=True, frozen=True, tag=90, forbid_unknown_fields=True):
    """Count the cancelled tasks that would resume if some dead tasks were retried.

    Those are the dead ones among `task_ids` or, without ids, the dead tasks that match the filter.
    """

    filter: TaskFilter = TaskFilter()
    task_ids: Annotated[list[TaskId], Meta(max_length=limits.RESUMES_IDS_MAX)] = []
    consistency: Consistency = Consistency.LINEARIZABLE


class PayloadCall(Struct, array_like=True, frozen=True, tag=116, forbid_unknown_fields=True):
    task_id: TaskId
    consistency: Consistency = Consistency.LINEARIZABLE


class QueueCall(Struct, array_like=True, frozen=True, tag=104, forbid_unknown_fields=True):
    queue: QueueName
    consistency: Consistency = Consistency.LINEARIZABLE


class QueuesCall(Struct, array_like=True, frozen=True, tag=113, forbid_unknown_fields=True):
    """List a page of queues."""

    consistency: Consistency = Consistency.LINEARIZABLE
    after: QueueName | None = None


class SettingsCall(Struct, array_like=True, frozen=True, tag=114, forbid_unknown_fields=True):
    """Read the cluster's quota and a page of key limits."""

    consistency: Consistency = Consistency.LINEARIZABLE
    after: Key | None = None


class SchedulesCall(Struct, array_like=True, frozen=True, tag=115, forbid_unknown_fields=True):
    """List a page of schedules, or read one schedule by name."""

    name: ScheduleName | None = None
    consistency: Consistency = Consistency.LINEARIZABLE
    after: ScheduleName | None = None


class ClusterCall(Struct, array_like=True, frozen=True, tag=105, forbid_unknown_fields=True):
    """Read the responding node's view of the cluster."""


ReadCall: TypeAlias = (
    TaskCall
    | ResultCall
    | TasksCall
    | WhyCall
    | PayloadCall
    | QueueCall
    | QueuesCall
    | SettingsCall
    | SchedulesCall
    | NewestTasksCall
    | NamesCall
    | WorkersCall
    | BindingsCall
    | QueueLimitsCall
    | ValuesCall
    | StepsCall
    | ResumesCall
    | GroupsCall
)
"""The queries that a node answers from its state machine."""
WaitingCall: TypeAlias = (
    LeaseCall | WorkerLeaseCall | ReplayLeaseCall | WatchCall | ResultCall | ValuesCall | FeedRead
)
"""The calls that may long-poll in addition to their timeout."""
_WAITING: Final = get_args(WaitingCall)


def may_wait(call: object) -> TypeGuard[WaitingCall]:
    """Return whether a call may long-poll. A failing `isinstance` would take five times as long."""
    return type(call) in _WAITING


class AddMember(Struct, array_like=True, frozen=True, tag=106, forbid_unknown_fields=True):
    """Add a node, which becomes a voter once it has caught up, or update a member's address."""

    id: MemberId
    peer_address: PeerAddress


class RemoveMember(Struct, array_like=True, frozen=True, tag=107, forbid_unknown_fields=True):
    """Remove a member from the cluster. This is idempotent."""

    id: MemberId


class TransferLeadership(Struct, array_like=True, frozen=True, tag=108, forbid_unknown_fields=True):
    """Transfer leadership to the given voter, or to the one with the most complete log."""

    to: MemberId | None = None


class ResetTime(Struct, array_like=True, frozen=True, tag=109, forbid_unknown_fields=True):
    """Set the cluster's time back to its members' clocks, if it is ahead of them."""


class ResolveDispute(Struct, array_like=True, frozen=True, tag=124, forbid_unknown_fields=True):
    """End a dispute about the state: the other nodes rebuild from the member `id`."""

    id: MemberId


class MemberCall(Struct, array_like=True, frozen=True, tag=125, forbid_unknown_fields=True):
    """Read one member's view of the cluster, through any node."""

    id: MemberId


class ChangesCall(Struct, array_like=True, frozen=True, tag=126, forbid_unknown_fields=True):
    """Read one member's audit log after the entry numbered `after`, through any node."""

    id: MemberId
    after: Index = 0


MembersCall: TypeAlias = AddMember | RemoveMember | TransferLeadership | ResetTime
Call: TypeAlias = (
    Enqueue
    | LeaseCall
    | WorkerLeaseCall
    | ReplayLeaseCall
    | WatchCall
    | HolderCommand
    | FeedRead
    | ControlCommand
    | ReadCall
    | ClusterCall
    | MembersCall
    | ResolveDispute
    | AnnounceWorker
    | ReportStacks
    | AssignGroups
    | MemberCall
    | ChangesCall
    | HistoryRead
    | FindingsCall
    | HistoryCall
    | Restart
)


GIVE_UP: Final = "give_up"


class GiveUp(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Cancel calls in progress, which then get no response. The reply is `Done`."""

    timeout_ms: TimeoutMs
    ids: Annotated[
        list[Annotated[int, Meta(ge=0)]], Meta(max_length=limits.NATIVE_CALLS_IN_FLIGHT_MAX)
    ]
    """Request ids on this connection. Ids that already have a response are ignored."""
