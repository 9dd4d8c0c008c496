"""What a client can ask for: commands, reads, and changes of the cluster's members."""

from typing import Annotated, Final, TypeAlias, TypeGuard, get_args

from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.commands import Ack, ControlCommand, Enqueue, Extend, Fail, Lease, Requeue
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
    WaitMs,
    WorkerName,
)
from raftq.protocol.options import TaskFilter, WorkerDescription
from raftq.protocol.topics import BindingsCall
from raftq.protocol.values import ValuesCall


class LeaseCall(Struct, array_like=True, frozen=True, tag=102, forbid_unknown_fields=True):
    """Ask for leases, waiting up to `wait_ms` for a task to become ready."""

    queues: Queues
    count: LeaseCount
    lease_ms: LeaseMs
    worker: WorkerName
    request_id: RequestId
    wait_ms: WaitMs = 0

    def command(self) -> Lease:
        """Return what is written to the log when there is something to grant."""
        return Lease(self.queues, self.count, self.lease_ms, self.worker, self.request_id)


class TaskCall(Struct, array_like=True, frozen=True, tag=103, forbid_unknown_fields=True):
    """Read one task."""

    task_id: TaskId
    consistency: Consistency = Consistency.LINEARIZABLE
    min_index: Index = 0
    """See `ResultCall`."""


class ResultCall(Struct, array_like=True, frozen=True, tag=110, forbid_unknown_fields=True):
    """Read one task, waiting up to `wait_ms` for it to be over.

    `min_index` asks for a state at least as new as that of a log index that a reply told;
    it lets any node answer, if `consistency` is stale.
    """

    task_id: TaskId
    wait_ms: WaitMs = 0
    consistency: Consistency = Consistency.LINEARIZABLE
    min_index: Index = 0


class TasksCall(Struct, array_like=True, frozen=True, tag=111, forbid_unknown_fields=True):
    """List tasks in the order of their enqueue.

    With `count_max` 0 they are counted only: a dry run of a sweep.
    """

    filter: TaskFilter
    after: Index = 0
    count_max: Annotated[int, Meta(ge=0, le=limits.TASKS_PER_SWEEP_MAX)] = 100
    consistency: Consistency = Consistency.LINEARIZABLE


class NewestTasksCall(Struct, array_like=True, frozen=True, tag=117, forbid_unknown_fields=True):
    """List tasks, newest first; `before` is 0, or the `next_after` of the page before."""

    filter: TaskFilter
    before: Index = 0
    count_max: Annotated[int, Meta(ge=0, le=limits.TASKS_PER_SWEEP_MAX)] = 100
    consistency: Consistency = Consistency.LINEARIZABLE


class NamesCall(Struct, array_like=True, frozen=True, tag=118, forbid_unknown_fields=True):
    """Read the counts of tasks by their names."""

    consistency: Consistency = Consistency.LINEARIZABLE


class WorkersCall(Struct, array_like=True, frozen=True, tag=119, forbid_unknown_fields=True):
    """Read the workers, or those behind one. Only the leader knows what they announced."""

    consistency: Consistency = Consistency.LINEARIZABLE
    after: WorkerName | None = None


class AnnounceWorker(Struct, array_like=True, frozen=True, tag=121, forbid_unknown_fields=True):
    """Tell the leader that a worker lives, or leaves; nothing is written to the log."""

    worker: WorkerName
    about: WorkerDescription = WorkerDescription()
    is_leaving: bool = False


class WhyCall(Struct, array_like=True, frozen=True, tag=112, forbid_unknown_fields=True):
    """Ask what holds a task back."""

    task_id: TaskId
    consistency: Consistency = Consistency.LINEARIZABLE


class PayloadCall(Struct, array_like=True, frozen=True, tag=116, forbid_unknown_fields=True):
    """Read what a task asks for."""

    task_id: TaskId
    consistency: Consistency = Consistency.LINEARIZABLE


class QueueCall(Struct, array_like=True, frozen=True, tag=104, forbid_unknown_fields=True):
    """Read the counts of one queue."""

    queue: QueueName
    consistency: Consistency = Consistency.LINEARIZABLE


class QueuesCall(Struct, array_like=True, frozen=True, tag=113, forbid_unknown_fields=True):
    """Read all queues, or those behind one."""

    consistency: Consistency = Consistency.LINEARIZABLE
    after: QueueName | None = None


class SettingsCall(Struct, array_like=True, frozen=True, tag=114, forbid_unknown_fields=True):
    """Read the quota of the cluster and all key limits, or those behind one."""

    consistency: Consistency = Consistency.LINEARIZABLE
    after: Key | None = None


class SchedulesCall(Struct, array_like=True, frozen=True, tag=115, forbid_unknown_fields=True):
    """Read all schedules, those behind one, or the one of a name."""

    name: ScheduleName | None = None
    consistency: Consistency = Consistency.LINEARIZABLE
    after: ScheduleName | None = None


class ClusterCall(Struct, array_like=True, frozen=True, tag=105, forbid_unknown_fields=True):
    """Read what the answering node knows about the cluster."""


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
    | ValuesCall
)
"""What a node answers from its machine."""
WaitingCall: TypeAlias = LeaseCall | ResultCall | ValuesCall
"""A call that may wait at its node, on top of its deadline."""
_WAITING: Final = get_args(WaitingCall)


def may_wait(call: object) -> TypeGuard[WaitingCall]:
    """Tell whether a call is one of those; `isinstance` takes five times as long to say no."""
    return type(call) in _WAITING


class AddMember(Struct, array_like=True, frozen=True, tag=106, forbid_unknown_fields=True):
    """Add a node to the cluster; it becomes a voter when it has caught up.

    Of a member, replace the address. Repeating it changes nothing.
    """

    id: MemberId
    peer_address: PeerAddress


class RemoveMember(Struct, array_like=True, frozen=True, tag=107, forbid_unknown_fields=True):
    """Remove a member from the cluster; repeating it changes nothing."""

    id: MemberId


class TransferLeadership(Struct, array_like=True, frozen=True, tag=108, forbid_unknown_fields=True):
    """Hand leadership to a voter, or to the one that is furthest along."""

    to: MemberId | None = None


class ResetTime(Struct, array_like=True, frozen=True, tag=109, forbid_unknown_fields=True):
    """Set the cluster's time back to its members' clocks, if it is ahead of them."""


class MemberCall(Struct, array_like=True, frozen=True, tag=125, forbid_unknown_fields=True):
    """Ask one member, through any node, what it knows about the cluster."""

    id: MemberId


class ChangesCall(Struct, array_like=True, frozen=True, tag=126, forbid_unknown_fields=True):
    """Ask one member, through any node, what its clients changed; behind a change's `number`."""

    id: MemberId
    after: Index = 0


MembersCall: TypeAlias = AddMember | RemoveMember | TransferLeadership | ResetTime
Call: TypeAlias = (
    Enqueue
    | LeaseCall
    | Ack
    | Fail
    | Requeue
    | Extend
    | ControlCommand
    | ReadCall
    | ClusterCall
    | MembersCall
    | AnnounceWorker
    | MemberCall
    | ChangesCall
)


GIVE_UP: Final = "give_up"


class GiveUp(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """End calls that run; `Done` answers, and nothing answers them."""

    timeout_ms: TimeoutMs
    ids: Annotated[
        list[Annotated[int, Meta(ge=0)]], Meta(max_length=limits.NATIVE_CALLS_IN_FLIGHT_MAX)
    ]
    """Of requests on this connection. What is answered already does not matter."""
