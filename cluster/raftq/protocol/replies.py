"""What calls are answered; `operations` says which by what.

The docstrings of the types are also what the OpenAPI document says of the answers over HTTP.
"""

from typing import TypeAlias

from msgspec import Struct

from raftq.protocol.errors import RaftqError, error_from_code
from raftq.protocol.fields import QueueName, TaskId, TaskState
from raftq.protocol.options import (
    KeyLimit,
    QueueSettings,
    Quota,
    Schedule,
    TaskOptions,
    WorkerDescription,
)
from raftq.protocol.readable import TimeOf, UuidOf
from raftq.protocol.topics import BindingList, Published
from raftq.protocol.values import Sum, ValueList


class EnqueuedTask(Struct, array_like=True, frozen=True, gc=False):
    """A task after enqueue; `created` is false if it existed under this id."""

    id: TaskId
    state: TaskState
    created: bool

    uuid = UuidOf("id")


class LeasedTask(Struct, array_like=True, frozen=True, gc=False):
    """A granted lease; `attempt` counts from 1."""

    task_id: TaskId
    queue: QueueName
    token: int
    attempt: int
    payload: bytes
    lease_ms: int
    """From the grant."""
    must_begin: bool = True
    """It may have an expiry, which its lease ends, or bear few crashes: lease none like it ahead.
    Older nodes do not tell, so it holds unless a node says otherwise."""

    uuid = UuidOf("task_id")


class SettledTask(Struct, array_like=True, frozen=True, gc=False):
    """The outcome of one item: the task's state, or the error code that refused it."""

    state: TaskState | None
    error_code: str = ""


class Enqueued(Struct, array_like=True, frozen=True, tag=1):
    """Answers an enqueue, in the order of its tasks; `index` is that of the log entry."""

    tasks: list[EnqueuedTask]
    index: int = 0
    """The log index of the entry; a read that gives it as `min_index` sees these tasks."""


class Leased(Struct, array_like=True, frozen=True, tag=2):
    """Answers a lease call; empty if no task became ready in time."""

    leases: list[LeasedTask]
    is_repeat: bool = False
    """The request was granted before: these are the leases of it that are still held, if any."""


class Settled(Struct, array_like=True, frozen=True, tag=3):
    """What became of each item of a call, in their order."""

    items: list[SettledTask]
    index: int = 0


class Rejected(Struct, array_like=True, frozen=True, tag=4):
    """The whole command was refused and changed nothing; `code` is one of `errors`."""

    code: str
    message: str
    retry_after_ms: int = 0
    """When another try may succeed; 0 if none can tell."""

    def error(self) -> RaftqError:
        """Return it as the error that the command's caller gets."""
        facts = {"retry_after_ms": self.retry_after_ms} if self.retry_after_ms else {}
        return error_from_code(self.code, self.message, facts)


class Founded(Struct, array_like=True, frozen=True, tag=7):
    """The identity of the cluster that counts."""

    cluster_id: str


class Done(Struct, array_like=True, frozen=True, tag=8):
    """Whether something was set that was not so before, and the log index of that."""

    is_changed: bool
    index: int = 0
    """The log index of the entry."""


class Swept(Struct, array_like=True, frozen=True, tag=9):
    """What a sweep changed, or would change, and how it goes on; `next_after` is null at its end.

    `until` and `index` are null for a dry run.
    """

    tasks: int
    next_after: int | None
    until: int
    """What the next one must give as `until`."""
    index: int = 0


class Attempt(Struct, array_like=True, frozen=True, gc=False):
    """One run that did not succeed."""

    number: int
    worker: str
    began_at_ms: int
    ended_at_ms: int
    end: str
    """`failed`, `crashed`, `lease ran out` or `cancelled`."""
    error: str


class Cause(Struct, array_like=True, frozen=True):
    """The task whose end had others cancelled that waited for it."""

    id: TaskId
    queue: QueueName
    state: TaskState
    error: str = ""
    """Its newest reason of failure."""


class TaskStatus(Struct, array_like=True, frozen=True, tag=103):
    """One task; `result` and `progress` are null if there is none, or if it is not UTF-8 text.

    `lag_ms` tells how old a stale answer may be; it is null in others. `cause` is there for a task
    that was cancelled because another did not succeed: the one with which it began. If `is_call`,
    `result_value` and `progress_value` are what an App's function returned and reported.
    """

    id: TaskId
    queue: QueueName
    state: TaskState
    priority: int
    failures: int
    """Runs that ended with `fail`."""
    crashes: int
    """Leases that ran out."""
    attempts: int
    """Runs begun, without those that were given back."""
    attempts_max: int
    token: int | None
    """The newest lease's fencing token; None before the first lease."""
    result: bytes | None
    errors: list[str]
    """The newest reasons of failure, oldest first."""
    not_before_at_ms: int
    enqueued_at_ms: int
    finished_at_ms: int | None
    history: list[Attempt] = []
    """The newest attempts that did not succeed, oldest first."""
    progress: bytes | None = None
    """What the newest lease told last."""
    worker: str | None = None
    """Who runs it, or ran it last, if that is known."""
    options: TaskOptions | None = None
    sequence: int = 0
    """Its place among all tasks of the cluster, from 1."""
    applied_index: int = 0
    """The log index of the state that this was read from."""
    lag_ms: int | None = None
    """Of a stale read: how long ago this node last heard that it was up to date, at most; None if
    the read is not stale."""
    cause: Cause | None = None
    """Of a task that was cancelled because another did not succeed: the one that began it."""
    name: str | None = None
    leased_at_ms: int | None = None
    """Since when `worker` has it."""
    is_call: bool = False
    """Whether it is an App's call whose result and progress are MessagePack."""

    uuid = UuidOf("id")
    enqueued_at = TimeOf("enqueued_at_ms")
    not_before = TimeOf("not_before_at_ms")
    leased_at = TimeOf("leased_at_ms")
    finished_at = TimeOf("finished_at_ms")


class TaskPayload(Struct, array_like=True, frozen=True, tag=116):
    """What a task asks for."""

    id: TaskId
    payload: bytes | None
    """None if the task is over for good: then it is not kept."""


class TaskPage(Struct, array_like=True, frozen=True, tag=111):
    """Tasks in the order of their enqueue; `next_after` is null when all were looked at."""

    tasks: list[TaskStatus]
    matched: int
    """How many of those looked at match; more than `tasks` if only counted."""
    next_after: int | None
    """What the next call must give as `after`; None if all were looked at."""


class Reason(Struct, array_like=True, frozen=True):
    """One rule that holds a task back."""

    rule: str
    """`not_before`, `parents`, `order_key`, `limit_key`, `unconfirmed`, `priority`, `behind`,
    `paused`, `queue_concurrency`, `queue_rate`, `given_back`, `leased`, `over` or `nothing`."""
    text: str
    facts: dict[str, int | str | list[str]]


class Why(Struct, array_like=True, frozen=True, tag=112):
    """What holds a task back; the first reason is the one that must go first."""

    id: TaskId
    state: TaskState
    reasons: list[Reason]


class QueueStatus(Struct, array_like=True, frozen=True, tag=104):
    """Tasks of a queue for each state; of its settings those that are not the defaults."""

    queue: QueueName
    enqueued: int
    counts: dict[str, int]
    settings: QueueSettings = QueueSettings()
    payload_bytes: int = 0
    """Of unfinished tasks."""
    oldest_ready_at_ms: int | None = None
    """When the task that is given out next became ready."""
    expires_unused_ms: int | None = None


class QueueList(Struct, array_like=True, frozen=True, tag=113):
    """Queues, oldest first; `next_after` is null when these are the last."""

    queues: list[QueueStatus]
    next_after: str | None = None
    """What the next call must give as `after`; None if these are the last."""


class LimitStatus(Struct, array_like=True, frozen=True):
    """A limit key that is set or in use; `parked` tasks wait for it."""

    key: str
    limit: KeyLimit
    leased: int
    parked: int
    """Tasks that wait for the key."""


class Settings(Struct, array_like=True, frozen=True, tag=114):
    """Limit keys, in their order; `next_after` is null when these are the last."""

    quota: Quota
    limits: list[LimitStatus]
    next_after: str | None = None
    """What the next call must give as `after`; None if these are the last."""


class ScheduleStatus(Struct, array_like=True, frozen=True):
    """One schedule and where it stands."""

    name: str
    schedule: Schedule
    revision: int
    next_at_ms: int | None
    last_tick_at_ms: int | None
    last_task: TaskId | None
    runs: int
    skipped: int
    """Ticks that were left out: missed, or because of an overlap."""


class ScheduleList(Struct, array_like=True, frozen=True, tag=115):
    """Schedules, by name; `next_after` is null when these are the last."""

    schedules: list[ScheduleStatus]
    next_after: str | None = None
    """What the next call must give as `after`; None if these are the last."""


class NameStatus(Struct, array_like=True, frozen=True):
    """The tasks of one name: `unfinished` (`dead` among them) now, the rest since it is known.

    `runs` have ended, `failures` of them by an error or a crash. `wait_ms` is how long all of them
    together were due before their leases, `run_ms` how long these lasted.
    """

    name: str
    enqueued: int
    unfinished: int
    dead: int
    runs: int
    failures: int
    wait_ms: int
    run_ms: int


class NameList(Struct, array_like=True, frozen=True, tag=118):
    """The names of tasks, in their order."""

    names: list[NameStatus]


class HeldTask(Struct, array_like=True, frozen=True, gc=False):
    """A task that a worker has leased."""

    id: TaskId
    queue: QueueName
    name: str | None
    leased_at_ms: int


class WorkerStatus(Struct, array_like=True, frozen=True):
    """One worker, and the oldest of the tasks that it has `leased`.

    `about` and `silent_ms` are null for one that holds leases and does not announce itself.
    """

    worker: str
    about: WorkerDescription | None
    silent_ms: int | None
    leased: int
    tasks: list[HeldTask]


class WorkerList(Struct, array_like=True, frozen=True, tag=119):
    """Workers, by name; `next_after` is null when these are the last."""

    workers: list[WorkerStatus]
    next_after: str | None = None


class NodeStatus(Struct, array_like=True, frozen=True):
    """One member as the answering node sees it."""

    id: str
    native_address: str
    http_address: str
    peer_address: str
    role: str
    """`leader`, `follower`, `candidate` or, for a member out of reach, `unknown`."""
    reachable: bool
    is_voter: bool = True
    """False for a learner: it gets the log, and counts in no majority until it has caught up."""
    trouble: str = ""
    """What is wrong with it, in words; empty if nothing is known to be."""
    version: str = ""
    """Of its raftq; empty if it has not told."""


class Finding(Struct, array_like=True, frozen=True):
    """Something that an operator should know, and what to do; a note need not be a fault."""

    code: str
    text: str
    advice: str
    is_note: bool = False


class ClusterStatus(Struct, array_like=True, frozen=True, tag=105):
    """What the answering node knows about the cluster."""

    cluster_id: str
    node: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    state_hash: str
    nodes: list[NodeStatus]
    time_ahead_ms: int = 0
    """How far the cluster's time is ahead of its members' clocks; only the leader knows."""
    findings: list[Finding] = []
    """Of the answering node."""
    disk_free_bytes: int | None = None


class Change(Struct, array_like=True, frozen=True):
    """Who changed what, when, from where; `outcome` is `ok` or `outcome_unknown`."""

    number: int
    at_ms: int
    who: str
    host: str
    operation: str
    what: str
    outcome: str


class ChangeList(Struct, array_like=True, frozen=True, tag=126):
    """The newest changes through one node since its start, oldest first."""

    changes: list[Change]


KeptReply: TypeAlias = Enqueued | Settled | Rejected | Done | Swept | Published | Sum
"""What is kept for the repetitions of a call."""
CommandReply: TypeAlias = KeptReply | Leased | Founded
ReadReply: TypeAlias = (
    TaskStatus
    | QueueStatus
    | TaskPage
    | QueueList
    | Why
    | TaskPayload
    | Settings
    | ScheduleList
    | NameList
    | WorkerList
    | BindingList
    | ValueList
)
Reply: TypeAlias = CommandReply | ReadReply | ClusterStatus | ChangeList


class HelloReply(Struct, array_like=True, frozen=True):
    """What a node answers to `hello`: who it is and where the others are."""

    version: int
    node: str
    cluster_id: str
    leader: str | None
    nodes: list[NodeStatus]
    takes_marks: bool = False
    """Whether a request may have a mark; nodes before it was known refuse one."""
    takes_give_up: bool = False
    """Whether there is the method `give_up`."""
