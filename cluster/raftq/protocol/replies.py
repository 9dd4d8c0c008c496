"""The replies to calls. Their class docstrings also appear in the OpenAPI document."""

from typing import Final, TypeAlias

from msgspec import Struct

from raftq.protocol.errors import RaftqError, error_from_code
from raftq.protocol.feeds import FeedReply, LatestValue
from raftq.protocol.fields import QueueName, TaskId, TaskState, TimeOf, UuidOf
from raftq.protocol.groups import AssignedGroups, GroupTable
from raftq.protocol.history import HistoryReply
from raftq.protocol.options import (
    KeyLimit,
    QueueSettings,
    Quota,
    Schedule,
    TaskOptions,
    WorkerDescription,
)
from raftq.protocol.stacks import LiveStack
from raftq.protocol.steps import FailedStep, Recorded, RecordedStep, StepList, TaskCode, WaitEnded
from raftq.protocol.task_limits import NO_LIMIT, LimitedTask, QueueLimits
from raftq.protocol.topics import BindingList, Published
from raftq.protocol.values import Sum, ValueList
from raftq.protocol.waiting import ShownStateOf, TaskWait, with_waiting


class EnqueuedTask(Struct, array_like=True, frozen=True, gc=False):
    """An enqueued task. `created` is false if a task with this id already existed."""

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
    """The duration of the lease, counted from when it was granted."""
    must_begin: bool = True
    """Whether its expiry, crash limit, rate or concurrency limit rules out prefetching it. The
    oldest nodes do not send this field, so the default is the safe value."""
    crashes: int = 0
    """How many of the earlier attempts crashed. Only `worker_lease` sets the crash fields."""
    needs_isolation: bool = False
    """Whether the previous attempt crashed, so that the task should run on its own."""
    dies_on_crash: bool = False
    """Whether one more crash makes the task dead."""
    has_steps: bool = False
    """Whether the task has recorded steps, which the worker must read before it runs one."""
    keeps_failures: bool = False
    """Whether the cluster records the positions, notes and failures of steps."""
    has_failures: bool = False
    """Whether the task has recorded failures, which a worker that records any must read too. It is
    separate because an older worker takes `has_steps` without any step for a finished task."""
    keeps_feeds: bool = False
    """Whether the cluster accepts `Emit`."""
    feed_position: int = 0
    """The last position of the task's feed, or 0 if it has emitted nothing."""
    combines_waits: bool = False
    """Whether the cluster accepts `AnyWaitItem`, `EndWait` and `BackgroundAck`."""

    uuid = UuidOf("task_id")


class SettledTask(Struct, array_like=True, frozen=True, gc=False):
    """The result of one item: the task's new state, or the code of the error that rejected it."""

    state: TaskState | None
    error_code: str = ""
    error_message: str = ""
    """What was wrong, if the code alone does not explain it."""
    unread_signals: tuple[str, ...] = ()
    """The names of the signals that an ack discarded, because the task never waited for them."""


ACKED: Final = SettledTask(TaskState.DONE)
"""The result of nearly every ack. All of them share this object, whose encoding is cached."""


class Enqueued(Struct, array_like=True, frozen=True, tag=1):
    """The enqueued tasks, in the order of the request. `index` is the index of the log entry."""

    tasks: list[EnqueuedTask]
    index: int = 0
    """A read with this `min_index` sees these tasks."""


class Leased(Struct, array_like=True, frozen=True, tag=2):
    """The granted leases. The list is empty if no task became ready in time."""

    leases: list[LeasedTask]
    is_repeat: bool = False
    """Whether this was a retry, so that these are the original leases that are still held."""


class Settled(Struct, array_like=True, frozen=True, tag=3):
    """The result of each item, in the order of the request."""

    items: list[SettledTask]
    index: int = 0


class Rejected(Struct, array_like=True, frozen=True, tag=4):
    """The command was rejected and changed nothing. `code` identifies a class in `errors`."""

    code: str
    message: str
    retry_after_ms: int = 0
    """The delay after which a retry may succeed, or 0 if that is unknown."""

    def error(self) -> RaftqError:
        details = {"retry_after_ms": self.retry_after_ms} if self.retry_after_ms else {}
        return error_from_code(self.code, self.message, details)


class Founded(Struct, array_like=True, frozen=True, tag=7):
    """The id that the cluster has been assigned."""

    cluster_id: str


class Done(Struct, array_like=True, frozen=True, tag=8):
    """Whether the command changed anything, and the index of its log entry."""

    is_changed: bool
    index: int = 0


class Swept(Struct, array_like=True, frozen=True, tag=9):
    """How many tasks one page of a bulk action changed, or would change in a dry run.

    `next_after` is null after the last page. `until` and `index` are null in a dry run.
    """

    tasks: int
    next_after: int | None
    until: int
    """Pass this as `until` for the next page."""
    index: int = 0


class Attempt(Struct, array_like=True, frozen=True, gc=False):
    """An attempt that did not succeed."""

    number: int
    worker: str
    began_at_ms: int
    ended_at_ms: int
    end: str
    """`failed`, `crashed`, `lease ran out` or `cancelled`."""
    error: str


class Cause(Struct, array_like=True, frozen=True):
    """The task whose failure caused its descendants to be cancelled."""

    id: TaskId
    queue: QueueName
    state: TaskState
    error: str = ""

    uuid = UuidOf("id")


class TaskStatus(Struct, array_like=True, frozen=True, tag=103):
    """The status of a task. `result` and `progress` are null if they are absent or not UTF-8.

    `lag_ms` is the maximum age of a stale read, and null for other reads. `cause` is present if the
    task was cancelled because an ancestor did not succeed. If `is_call` is true, `result_value` and
    `progress_value` hold the decoded values of an App's function.
    """

    id: TaskId
    queue: QueueName
    state: TaskState
    priority: int
    failures: int
    """The number of attempts that failed."""
    crashes: int
    """The number of attempts whose worker died or whose lease expired."""
    attempts: int
    """The number of attempts that were started, excluding requeued ones."""
    attempts_max: int
    token: int | None
    """The newest lease's fencing token; None before the first lease."""
    result: bytes | None
    errors: list[str]
    """The latest errors, oldest first."""
    not_before_at_ms: int
    enqueued_at_ms: int
    finished_at_ms: int | None
    history: list[Attempt] = []
    """The latest unsuccessful attempts, oldest first."""
    progress: bytes | None = None
    worker: str | None = None
    """The worker that runs the task or ran it last, if known."""
    options: TaskOptions | None = None
    sequence: int = 0
    """The task's position among all tasks of the cluster, from 1."""
    applied_index: int = 0
    """The log index of the state from which this status was read."""
    lag_ms: int | None = None
    cause: Cause | None = None
    name: str | None = None
    leased_at_ms: int | None = None
    is_call: bool = False
    """Whether it is an App's call whose result and progress are MessagePack."""
    is_resumable: bool = False
    """Whether it was cancelled by the death of an ancestor, and resumes if that is retried."""
    replaced_by: TaskId | None = None
    """If it was cancelled by debouncing, a newer call whose outcome stands for this one's."""
    steps: list[RecordedStep] = []
    failed_steps: list[FailedStep] = []
    divergence: str = ""
    """Only the history stores these three fields. Replies leave them empty; see `StepsCall`."""
    feed_position: int = 0
    """The last position of the task's feed, or 0 if it has emitted nothing."""
    feed_latest: list[LatestValue] = []
    """Only the history stores this. Replies leave it empty; see `FeedHeadCall`."""
    wait: TaskWait | None = None
    """Set if the task is waiting. Its `state` is then `scheduled`."""
    code: TaskCode | None = None
    """Only the history stores this. Replies leave it empty; see `TaskReport`."""

    uuid = UuidOf("id")
    shown_state = ShownStateOf()
    enqueued_at = TimeOf("enqueued_at_ms")
    not_before = TimeOf("not_before_at_ms")
    leased_at = TimeOf("leased_at_ms")
    finished_at = TimeOf("finished_at_ms")


class TaskPayload(Struct, array_like=True, frozen=True, tag=116):
    """The payload of a task."""

    id: TaskId
    payload: bytes | None
    """None if the task is done, cancelled or expired, because the payload is then deleted."""

    uuid = UuidOf("id")


class TaskPage(Struct, array_like=True, frozen=True, tag=111):
    """A page of tasks in enqueue order. `next_after` is null on the last page."""

    tasks: list[TaskStatus]
    matched: int
    """How many of the scanned tasks match. It exceeds `len(tasks)` if they were only counted."""
    next_after: int | None


class Reason(Struct, array_like=True, frozen=True):
    """One reason why a task is not running."""

    rule: str
    """`not_before`, `sleep`, `backoff`, `signal`, `tasks`, `first`, `parents`, `order_key`,
    `limit_key`, `fair_key_limit`, `override`, `unconfirmed`, `behind`, `paused`,
    `queue_concurrency`, `queue_rate`, `given_back`, `memory`, `leased`, `over` or `nothing`.
    `diverged` may follow any of them."""
    text: str
    facts: dict[str, int | str | list[str]]


class Why(Struct, array_like=True, frozen=True, tag=112):
    """The reasons why a task is not running. The first one must be resolved first."""

    id: TaskId
    state: TaskState
    reasons: list[Reason]
    stack: LiveStack | None = None
    """Where a task is that has been running for several seconds. Only the leader has it."""

    uuid = UuidOf("id")


class Resumes(Struct, array_like=True, frozen=True, tag=90):
    """How many dead tasks a retry would cover, and how many of their descendants would resume."""

    dead: int
    descendants: int
    resumable: int = 0
    """The descendants that a discard would cancel permanently. This includes those that another
    dead task keeps cancelled, such as a join with two dead parents."""


class QueueStatus(Struct, array_like=True, frozen=True, tag=104):
    """A queue's number of tasks in each state, and the settings that differ from the defaults."""

    queue: QueueName
    enqueued: int
    counts: dict[str, int]
    settings: QueueSettings = QueueSettings()
    payload_bytes: int = 0
    """The payload bytes of unfinished tasks."""
    oldest_ready_at_ms: int | None = None
    """When the next task to be leased became ready."""
    expires_unused_ms: int | None = None
    retrying: int = 0
    """How many of the scheduled, blocked and ready tasks have had a failed attempt."""
    history_ms: int | None = None
    waiting: int = 0
    """How many of the scheduled tasks are waiting for a signal, other tasks or a sleep."""
    parked: int = 0
    """How many of the blocked tasks wait for a limit."""
    oldest_parked_at_ms: int | None = None
    """When the oldest of those became ready."""

    @property
    def shown_counts(self) -> dict[str, int]:
        """The counts with `waiting` separate from `scheduled`."""
        return with_waiting(self.counts, self.waiting)


class QueueList(Struct, array_like=True, frozen=True, tag=113):
    """A page of queues, oldest first. `next_after` is null on the last page."""

    queues: list[QueueStatus]
    next_after: str | None = None


class LimitStatus(Struct, array_like=True, frozen=True):
    """A limit key that has a limit or is in use. `parked` counts the tasks that it blocks."""

    key: str
    limit: KeyLimit
    leased: int
    parked: int
    per_fair_key: KeyLimit = NO_LIMIT
    tasks: list[LimitedTask] = []
    """The tasks whose calls count against it even if they have no limit key."""


class Settings(Struct, array_like=True, frozen=True, tag=114):
    """A page of limit keys, sorted by key. `next_after` is null on the last page."""

    quota: Quota
    limits: list[LimitStatus]
    next_after: str | None = None


class ScheduleStatus(Struct, array_like=True, frozen=True):
    """A schedule with its next tick and its counters."""

    name: str
    schedule: Schedule
    revision: int
    next_at_ms: int | None
    last_tick_at_ms: int | None
    last_task: TaskId | None
    runs: int
    skipped: int
    """The number of ticks that were missed or skipped because of an overlap."""


class ScheduleList(Struct, array_like=True, frozen=True, tag=115):
    """A page of schedules, sorted by name. `next_after` is null on the last page."""

    schedules: list[ScheduleStatus]
    next_after: str | None = None


class NameStatus(Struct, array_like=True, frozen=True):
    """The statistics of one task name.

    `unfinished` and `dead` are current counts, and `unfinished` includes `dead`. The others are
    totals: `runs` counts completed attempts, `failures` those that failed or crashed, `wait_ms` the
    time that they waited while due, and `run_ms` the time that they were leased.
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
    """The statistics of all task names, sorted by name."""

    names: list[NameStatus]


class HeldTask(Struct, array_like=True, frozen=True, gc=False):
    """A task that a worker has leased."""

    id: TaskId
    queue: QueueName
    name: str | None
    leased_at_ms: int

    uuid = UuidOf("id")


class WorkerStatus(Struct, array_like=True, frozen=True):
    """A worker and the oldest of the tasks that it has leased.

    `about` and `silent_ms` are null for a worker that holds leases but does not announce itself.
    """

    worker: str
    about: WorkerDescription | None
    silent_ms: int | None
    leased: int
    tasks: list[HeldTask]


class WorkerList(Struct, array_like=True, frozen=True, tag=119):
    """A page of workers, sorted by name. `next_after` is null on the last page."""

    workers: list[WorkerStatus]
    next_after: str | None = None


class NodeStatus(Struct, array_like=True, frozen=True):
    """One member, as the responding node sees it."""

    id: str
    native_address: str
    http_address: str
    peer_address: str
    role: str
    """`leader`, `follower`, `candidate`, or `unknown` if the member is unreachable."""
    reachable: bool
    is_voter: bool = True
    """False for a learner, which receives the log but is not part of any quorum."""
    trouble: str = ""
    """A health warning, or empty if none is known."""
    version: str = ""
    """The member's raftq version, or empty if it has not reported one."""


class Finding(Struct, array_like=True, frozen=True):
    """A problem that an operator should know about, with advice. A note may be harmless."""

    code: str
    text: str
    advice: str
    is_note: bool = False


class PeerCertificates(Struct, array_like=True, frozen=True):
    """The certificates that a node uses with its peers now, as SHA-256 fingerprints in hex."""

    own: str
    issuer_key_id: str
    """The authority key identifier of the node's own certificate in hex, or empty."""
    trusted: list[str]
    """The CAs by which the node verifies new connections."""
    formerly_trusted: list[str]
    """The other CAs that it has trusted since its start. Their connections may still be open."""


class ListedToken(Struct, array_like=True, frozen=True):
    """An API token in a node's tokens file. `id` is the first 8 hex digits of its hash."""

    name: str
    id: str
    roles: tuple[str, ...]
    queues: tuple[str, ...]
    """The patterns to which it is restricted, or none if it covers all queues."""
    expires_at_ms: int | None

    def is_valid_at(self, at_ms: int) -> bool:
        return self.expires_at_ms is None or at_ms < self.expires_at_ms


class NodeTokens(Struct, array_like=True, frozen=True):
    """The API tokens that a node has loaded, at the time `now_ms` of its own clock."""

    now_ms: int = 0
    fingerprint: int = 0
    """This is equal on nodes with equal tokens, and 0 on a node without a tokens file."""
    tokens: tuple[ListedToken, ...] = ()
    presented_at_ms: dict[str, int] = {}
    """When a client last presented each expired token, by its id."""
    file_error: str = ""
    """Why the node rejected the current content of its file, and kept the previous tokens."""
    is_hidden: bool = False
    """Whether the other fields are empty because the caller is restricted to some queues."""

    @property
    def has_file(self) -> bool:
        return self.fingerprint != 0


class ClusterStatus(Struct, array_like=True, frozen=True, tag=105):
    """The responding node's view of the cluster."""

    cluster_id: str
    node: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    state_hash: str
    nodes: list[NodeStatus]
    time_ahead_ms: int = 0
    """How far the cluster's time is ahead of the members' clocks. Only the leader reports it."""
    findings: list[Finding] = []
    disk_free_bytes: int | None = None
    certificates: PeerCertificates | None = None
    """None if the node has no peer TLS, or is older than 0.4.0."""
    tokens: NodeTokens | None = None
    """Only the reply to `member` has this, and only from 0.4.0."""


class Change(Struct, array_like=True, frozen=True):
    """An entry of the audit log. `outcome` is `ok` or `outcome_unknown`."""

    number: int
    at_ms: int
    who: str
    host: str
    operation: str
    what: str
    outcome: str


class ChangeList(Struct, array_like=True, frozen=True, tag=126):
    """The latest entries of one node's audit log, oldest first."""

    changes: list[Change]


StoredReply: TypeAlias = WaitEnded | Enqueued | Settled | Rejected | Done | Swept | Published | Sum
"""The replies that are stored for retries."""
CommandReply: TypeAlias = StoredReply | Leased | Founded | Recorded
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
    | QueueLimits
    | ValueList
    | StepList
    | Resumes
    | GroupTable
)
Reply: TypeAlias = (
    CommandReply
    | ReadReply
    | ClusterStatus
    | ChangeList
    | HistoryReply
    | FeedReply
    | AssignedGroups
)


class HelloReply(Struct, array_like=True, frozen=True):
    """The reply to `hello`: the node's identity and the addresses of the other members."""

    version: int
    node: str
    cluster_id: str
    leader: str | None
    nodes: list[NodeStatus]
    takes_marks: bool = False
    """Whether a request may carry an idempotency key. Older nodes reject one."""
    takes_give_up: bool = False
    """Whether the node supports the method `give_up`."""
    group: int = 0
    """The number of the node's Raft group. The home group has 0."""
    has_groups: bool = False
    """Whether this home group lists extra groups. The notification `groups` announces changes."""
