"""Declares every operation once.

The native methods, the HTTP routes, the OpenAPI document, the roles, and every table by which nodes
and clients classify calls are derived from these rows. The enums before them list the ways in
which nodes and clients can treat an operation.
"""

from collections.abc import Mapping
from enum import Enum, StrEnum, auto
from typing import Final, get_args

from msgspec import Struct

from raftq.protocol import (
    calls,
    commands,
    feeds,
    groups,
    history,
    replies,
    stacks,
    steps,
    task_limits,
    topics,
    values,
)
from raftq.protocol.calls import Call
from raftq.protocol.errors import Conflict, NotReady
from raftq.protocol.replies import Reply
from raftq.protocol.versions import Since


class Role(StrEnum):
    VIEW = "view"
    PRODUCE = "produce"
    WORK = "work"
    OPERATE = "operate"
    ADMIN = "admin"


class Roles(Enum):
    """The roles that allow an operation."""

    ANY = frozenset(Role)
    VIEW = frozenset({Role.VIEW, Role.OPERATE, Role.ADMIN})
    PRODUCE = frozenset({Role.PRODUCE, Role.WORK, Role.OPERATE, Role.ADMIN})
    WORK = frozenset({Role.WORK, Role.ADMIN})
    DECLARE = frozenset({Role.WORK, Role.OPERATE, Role.ADMIN})
    """A worker declares its App's bindings, schedules and limits when it starts."""
    VIEW_OR_DECLARE = frozenset({Role.VIEW, Role.WORK, Role.OPERATE, Role.ADMIN})
    OPERATE = frozenset({Role.OPERATE, Role.ADMIN})
    ADMIN = frozenset({Role.ADMIN})


class Scoping(Enum):
    """What an operation does for a token that is limited to some queues."""

    CLUSTER = auto()
    """It is forbidden."""
    TASK = auto()
    """Only the task id in its first field is checked, and another queue's task is unknown."""
    QUEUES = auto()
    """It has its own case in the node's scope check, and is forbidden without one."""


class Auditing(Enum):
    """Whose calls the audit log records."""

    NEVER = auto()
    ALWAYS = auto()
    OPERATORS = auto()
    """From an operator it is a decision, such as an approval, and from others ordinary traffic."""


class Routing(Enum):
    """The Raft groups to which a client sends a call."""

    HOME = auto()
    TASK = auto()
    """The group of the task id in its first field."""
    TASKS = auto()
    """The groups of its `ids`."""
    NEW_TASKS = auto()
    """The groups of the tasks that it enqueues."""
    TOKEN = auto()
    """The group that granted its `token`."""
    TOKENS = auto()
    """The groups that granted the tokens of its `items`."""
    ALL = auto()
    """Any or all of them. It has its own handler in `raftq.client.groups`."""


class Work(Enum):
    """How tasks depend on a call, which matters if its group is down or retired by force."""

    NONE = auto()
    """It is a read or an administrative change, and fails fast if its group is down."""
    WAKES = auto()
    """It fails fast too. Its success may promise that a task will run, so it also fails if its
    group is retired."""
    WAITS = auto()
    """Work depends on it, so it uses its whole timeout. This includes the key-value store, in which
    the bridges record results."""
    ADDS = auto()
    """It uses its whole timeout, and its success may promise that a task will run."""


class Execution(Enum):
    """How a node executes a call that is not written to the log as it is."""

    READ = auto()
    """A query of the state machine, which is in `ReadCall`."""
    LIST = auto()
    """Such a query whose cost grows with the state, so that it runs in steps."""
    HISTORY = auto()
    """A query that any node answers from its history, which is in `HistoryRead`."""
    FEED = auto()
    """A read of a feed, which any node answers and which is in `FeedRead`."""
    STATUS = auto()
    """A query about a node, which needs no leader."""
    UNREPLICATED = auto()
    """Any other call that changes no replicated state."""
    COMPOSED = auto()
    """A change that any node makes by sending other calls to the leader."""
    LEASE = auto()
    MEMBERSHIP = auto()


class Admission(Enum):
    """What a leader that is short of capacity does with a command."""

    ALWAYS = auto()
    """It is accepted, because it stores little or frees capacity."""
    NEW_TASKS = auto()
    """It is rejected if the cluster is full, or if only the reserve of disk or memory remains."""
    NO_RESERVE = auto()
    """It is rejected if only the reserve remains."""
    ACK = auto()
    """This and the following ones may use the reserve, each by its own rule in `Reserve`."""
    FOLLOW_UPS = auto()
    STEP = auto()
    FEED = auto()
    VALUE = auto()
    SETTING = auto()
    LEASE_UPDATE = auto()
    SIGNAL = auto()
    TASK_CHANGE = auto()


class VersionGate(Struct, frozen=True):
    """Keeps a command out of the log until every node can apply it."""

    version: int
    """The first entry version that has the feature."""
    feature: str
    """The subject of the error message."""
    error: type[Conflict | NotReady] = Conflict
    """`NotReady` makes clients retry, for example if a new cluster's last node starts late."""


class Logged(Struct, frozen=True):
    """How a node executes a command: the leader admits it and writes it to the log."""

    admission: Admission
    gates: list[VersionGate]
    """This is empty only for the commands of the first entry version, and for those that the leader
    can replace with one of them."""


class HttpRoute(Struct, frozen=True):
    http: str
    """The HTTP method, path and query. The call's remaining fields form the body."""
    summary: str = ""
    """What the route does, if the operation's summary does not fit."""
    part: str = ""
    """The field of the reply that the route returns, or empty for the whole reply."""


class Operation(Struct, frozen=True):
    name: str
    """The method of the native protocol."""
    call: type[Call]
    reply: type[Reply]
    summary: str
    roles: Roles
    scoping: Scoping
    auditing: Auditing
    routing: Routing
    work: Work
    execution: Execution | Logged
    routes: list[HttpRoute] = []


_DELETION: Final = VersionGate(Since.QUEUE_DELETION, "deleting a queue")
_TOPICS: Final = VersionGate(Since.TOPICS, "a topic", NotReady)
_VALUES: Final = VersionGate(Since.KEY_VALUE_STORE, "a value", NotReady)
_FOLLOW_UPS: Final = VersionGate(Since.FOLLOW_UPS_OF_BRIDGES, "a follow-up without an ack")
_GROUPS: Final = VersionGate(Since.GROUPS, "a group or a spread queue")
_STEPS: Final = VersionGate(Since.DURABLE_STEPS, "a durable step", NotReady)
_POSITIONS: Final = VersionGate(
    Since.STEP_FAILURES, "recording the positions and failures of steps", NotReady
)
_ROUNDS: Final = VersionGate(Since.ROUNDS, "run.again, or a wait with close=True", NotReady)
_DURATIONS: Final = VersionGate(Since.STEP_DURATIONS, "recording the durations of steps", NotReady)
_FEEDS: Final = VersionGate(Since.FEEDS, "a feed", NotReady)
_SIGNAL_KEYS: Final = VersionGate(Since.SIGNAL_KEYS, "a signal with an idempotency key")
_SIGNAL_START: Final = VersionGate(Since.SIGNAL_WITH_START, "a signal that starts a task")
_GRACE: Final = VersionGate(Since.GRACEFUL_CANCELLATION, "cancelling with a grace period")
_RETRY: Final = VersionGate(Since.RETRY_OF_ONE_TASK, "retrying a single task")
_DECLARATIONS: Final = VersionGate(Since.TENANT_LIMITS, "a limit by task name")
OPEN_WAITS: Final = VersionGate(Since.CONCURRENT_WAITS, "combining waits", NotReady)
# fmt: off
OPERATIONS: Final = (
    # Enqueueing and leases
    Operation("enqueue", commands.Enqueue, replies.Enqueued, "Enqueue tasks, all or none",
        Roles.PRODUCE, Scoping.QUEUES, Auditing.NEVER, Routing.NEW_TASKS, Work.ADDS,
        Logged(Admission.NEW_TASKS, []), [HttpRoute("POST /v1/queues/{queue}/tasks")]),
    Operation("enqueue_parts", commands.EnqueueParts, replies.Enqueued,
        "Enqueue tasks of several queues, all or none",
        Roles.PRODUCE, Scoping.QUEUES, Auditing.NEVER, Routing.NEW_TASKS, Work.ADDS,
        Logged(Admission.NEW_TASKS, []), [HttpRoute("POST /v1/tasks")]),
    Operation("enqueue_follow_ups", commands.EnqueueFollowUps, replies.Enqueued,
        "Enqueue tasks that continue accepted work, regardless of quotas",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.NEW_TASKS, Work.ADDS,
        Logged(Admission.FOLLOW_UPS, [_FOLLOW_UPS])),
    Operation("lease", calls.LeaseCall, replies.Leased, "Lease tasks",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Execution.LEASE, [HttpRoute("POST /v1/queues/{queue}/leases")]),
    Operation("worker_lease", calls.WorkerLeaseCall, replies.Leased,
        "Lease tasks to start now and tasks to prefetch",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Execution.LEASE),
    Operation("replay_lease", calls.ReplayLeaseCall, replies.Leased,
        "Lease tasks for a worker that replays the failures of steps",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Execution.LEASE),
    Operation("watch", calls.WatchCall, replies.Leased, "Wait until tasks could be leased",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Execution.LEASE),
    Operation("ack", commands.Ack, replies.Settled, "Record a task as done",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.ADDS,
        Logged(Admission.ACK, []), [HttpRoute("POST /v1/leases/{token}/ack")]),
    Operation("background_ack", commands.BackgroundAck, replies.Settled,
        "Record a task as done, together with the next command if no one waits for it",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.ADDS,
        Logged(Admission.ACK, [VersionGate(Since.BACKGROUND_ACKS, "a background ack", NotReady)])),
    Operation("fail", commands.Fail, replies.Settled, "Record a failed attempt",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.WAITS,
        Logged(Admission.LEASE_UPDATE, []), [HttpRoute("POST /v1/leases/{token}/fail")]),
    Operation("requeue", commands.Requeue, replies.Settled, "Requeue a leased task",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.WAITS,
        Logged(Admission.ALWAYS, []), [HttpRoute("POST /v1/leases/{token}/requeue")]),
    Operation("extend", commands.Extend, replies.Settled, "Extend a lease",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.WAITS,
        Logged(Admission.LEASE_UPDATE, []), [HttpRoute("POST /v1/leases/{token}/extend")]),
    Operation("checkpoint", commands.Checkpoint, steps.Recorded, "Record a step of a leased task",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKEN, Work.ADDS,
        Logged(Admission.STEP, [_STEPS])),
    Operation("suspend", commands.Suspend, replies.Settled,
        "End a lease until a time, a signal or the end of other tasks",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.WAITS,
        Logged(Admission.ACK, [_STEPS])),
    Operation("record_step", commands.RecordStep, steps.Recorded,
        "Record a step with its position and the failures before it",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKEN, Work.ADDS,
        Logged(Admission.STEP, [_STEPS, _POSITIONS])),
    Operation("record_failures", commands.RecordFailures, replies.Done,
        "Record failed steps of a leased task",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKEN, Work.WAITS,
        Logged(Admission.STEP, [_POSITIONS])),
    Operation("timed_step", commands.TimedStep, steps.Recorded,
        "Record a step, and its duration for the timeline",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKEN, Work.ADDS,
        Logged(Admission.STEP, [_DURATIONS])),
    Operation("timed_failures", commands.TimedFailures, replies.Done,
        "Record failed steps, and their durations for the timeline",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKEN, Work.WAITS,
        Logged(Admission.STEP, [_DURATIONS])),
    Operation("start_waits", commands.StartWaits, replies.Settled,
        "End a lease for a wait that has a position, or for a backoff",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.WAITS,
        Logged(Admission.ACK, [_POSITIONS])),
    Operation("end_runs", commands.EndRuns, replies.Settled,
        "End a lease for a new round, for closing or combined waits, or after a clean-up",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.WAITS,
        Logged(Admission.ACK, [_ROUNDS])),
    Operation("end_wait", commands.EndWait, steps.WaitEnded,
        "End a wait whose event has already happened, and keep the lease",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKEN, Work.WAITS,
        Logged(Admission.STEP, [OPEN_WAITS])),
    Operation("widen_wait", commands.WidenWait, steps.Recorded,
        "Replace the outcome of the latest wait with an earlier signal",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKEN, Work.WAITS,
        Logged(Admission.STEP, [OPEN_WAITS])),

    # Tasks
    Operation("tasks", calls.TasksCall, replies.TaskPage, "List tasks, oldest first",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.LIST, [HttpRoute("GET /v1/tasks?filter&after&count_max&consistency&timeout_ms")]),
    Operation("newest_tasks", calls.NewestTasksCall, replies.TaskPage, "List tasks, newest first",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.LIST,
        [HttpRoute("GET /v1/newest-tasks?filter&before&count_max&consistency&timeout_ms")]),
    Operation("task_names", calls.NamesCall, replies.NameList, "Read statistics by task name",
        Roles.VIEW, Scoping.CLUSTER, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.LIST, [HttpRoute("GET /v1/task-names?consistency&timeout_ms")]),
    Operation("task", calls.TaskCall, replies.TaskStatus, "Read one task",
        Roles.ANY, Scoping.TASK, Auditing.NEVER, Routing.TASK, Work.NONE,
        Execution.READ, [HttpRoute("GET /v1/tasks/{id}?consistency&timeout_ms&min_index")]),
    Operation("edit", commands.Edit, replies.Settled, "Edit a waiting task",
        Roles.PRODUCE, Scoping.TASK, Auditing.ALWAYS, Routing.TASK, Work.WAKES,
        Logged(Admission.TASK_CHANGE, []), [HttpRoute("PATCH /v1/tasks/{id}?timeout_ms")]),
    Operation("result", calls.ResultCall, replies.TaskStatus,
        "Read one task, waiting for it to finish",
        Roles.ANY, Scoping.TASK, Auditing.NEVER, Routing.TASK, Work.WAITS,
        Execution.READ,
        [HttpRoute("GET /v1/tasks/{id}/result?consistency&timeout_ms&min_index&wait_ms")]),
    Operation("why", calls.WhyCall, replies.Why, "Explain why a task is not running",
        Roles.ANY, Scoping.TASK, Auditing.NEVER, Routing.TASK, Work.NONE,
        Execution.READ, [HttpRoute("GET /v1/tasks/{id}/why?consistency&timeout_ms")]),
    Operation("payload", calls.PayloadCall, replies.TaskPayload, "Read the payload of a task",
        Roles.ANY, Scoping.TASK, Auditing.NEVER, Routing.TASK, Work.NONE,
        Execution.READ,
        [HttpRoute("GET /v1/tasks/{id}/call?consistency&timeout_ms"),
         HttpRoute("GET /v1/tasks/{id}/arguments?consistency&timeout_ms",
                   "Read the arguments of a task as JSON")]),
    Operation("steps", steps.StepsCall, steps.StepList, "Read the steps and signals of a task",
        Roles.ANY, Scoping.TASK, Auditing.NEVER, Routing.TASK, Work.NONE,
        Execution.READ,
        [HttpRoute("GET /v1/tasks/{id}/steps?consistency&timeout_ms"),
         HttpRoute("GET /v1/tasks/{id}/restart-points?consistency&timeout_ms",
                   "Read which steps a retry from a step would repeat"),
         HttpRoute("GET /v1/tasks/{id}/repair?timeout_ms", "Read the plan of a repair")]),
    Operation("signal", commands.Signal, replies.Done, "Send a signal to a task",
        Roles.PRODUCE, Scoping.TASK, Auditing.OPERATORS, Routing.TASK, Work.ADDS,
        Logged(Admission.SIGNAL, [VersionGate(Since.SIGNALS, "a signal")]),
        [HttpRoute("POST /v1/tasks/{id}/signals")]),
    Operation("signal_with_start", commands.SignalWithStart, replies.Enqueued,
        "Send a signal to a task, and enqueue it first unless it exists",
        Roles.PRODUCE, Scoping.QUEUES, Auditing.OPERATORS, Routing.NEW_TASKS, Work.ADDS,
        Logged(Admission.NEW_TASKS, [_SIGNAL_START]),
        [HttpRoute("POST /v1/signals")]),
    Operation("keyed_signal", commands.KeyedSignal, replies.Done,
        "Send a signal unless its idempotency key is known",
        Roles.PRODUCE, Scoping.TASK, Auditing.OPERATORS, Routing.TASK, Work.ADDS,
        Logged(Admission.SIGNAL, [_SIGNAL_KEYS])),
    Operation("keyed_signal_with_start", commands.KeyedSignalWithStart, replies.Enqueued,
        "Send a signal that may start its task, unless its idempotency key is known",
        Roles.PRODUCE, Scoping.QUEUES, Auditing.OPERATORS, Routing.NEW_TASKS, Work.ADDS,
        Logged(Admission.NEW_TASKS, [_SIGNAL_KEYS])),
    Operation("resumes", calls.ResumesCall, replies.Resumes,
        "Count the cancelled tasks that a retry would resume",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.LIST, [HttpRoute("GET /v1/resumes?filter&task_ids&consistency&timeout_ms")]),
    Operation("cancel", commands.Cancel, replies.Settled, "Cancel a task",
        Roles.PRODUCE, Scoping.QUEUES, Auditing.ALWAYS, Routing.TASKS, Work.NONE,
        Logged(Admission.TASK_CHANGE, []), [HttpRoute("POST /v1/tasks/{id}/cancel")]),
    Operation("request_cancel", commands.RequestCancel, replies.Settled,
        "Ask a task to clean up, and cancel it after a grace period",
        Roles.PRODUCE, Scoping.TASK, Auditing.ALWAYS, Routing.TASK, Work.WAKES,
        Logged(Admission.ALWAYS, [_GRACE])),
    Operation("confirm", commands.Confirm, replies.Settled, "Confirm a prepared task",
        Roles.PRODUCE, Scoping.QUEUES, Auditing.NEVER, Routing.TASKS, Work.WAITS,
        Logged(Admission.ALWAYS, []), [HttpRoute("POST /v1/tasks/{id}/confirm")]),
    Operation("retry_task", history.RetryTask, replies.Done,
        "Retry a dead task, optionally with other arguments",
        Roles.OPERATE, Scoping.TASK, Auditing.ALWAYS, Routing.TASK, Work.WAKES,
        Logged(Admission.TASK_CHANGE, [_RETRY]),
        [HttpRoute("POST /v1/tasks/{id}/retry"),
         HttpRoute("POST /v1/tasks/{id}/repair", "Repair a dead durable task")]),
    Operation("restart", calls.Restart, replies.Done, "Restart a running attempt",
        Roles.OPERATE, Scoping.TASK, Auditing.ALWAYS, Routing.TASK, Work.WAKES,
        Execution.COMPOSED, [HttpRoute("POST /v1/tasks/{id}/restart")]),

    # Feeds
    Operation("emit", feeds.Emit, replies.Settled, "Append to the feeds of leased tasks",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.WAITS,
        Logged(Admission.FEED, [_FEEDS])),
    Operation("feed", feeds.FeedCall, feeds.FeedPart, "Read the feed of a task, waiting for items",
        Roles.ANY, Scoping.TASK, Auditing.NEVER, Routing.TASK, Work.WAITS,
        Execution.FEED),
    Operation("feeds", feeds.FeedsCall, feeds.FeedParts, "Wait for the next items of many feeds",
        Roles.ANY, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Execution.FEED),
    Operation("feed_head", feeds.FeedHeadCall, feeds.FeedHead,
        "Read the latest values of a feed, waiting for one",
        Roles.ANY, Scoping.TASK, Auditing.NEVER, Routing.TASK, Work.WAITS,
        Execution.FEED),

    # The history
    Operation("search", history.SearchCall, history.SearchPage,
        "Search finished and unfinished tasks",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.HISTORY,
        [HttpRoute("GET /v1/search?filter&task_ids&before&count_max&timeout_ms")]),
    Operation("record", history.RecordCall, history.TaskReport,
        "Read a task with its attempts and logs",
        Roles.ANY, Scoping.QUEUES, Auditing.NEVER, Routing.TASK, Work.NONE,
        Execution.HISTORY, [HttpRoute("GET /v1/tasks/{id}/record?timeout_ms")]),
    Operation("erase", history.Erase, replies.Done, "Erase the record of a finished task",
        Roles.OPERATE, Scoping.CLUSTER, Auditing.ALWAYS, Routing.TASK, Work.NONE,
        Logged(Admission.ALWAYS, [VersionGate(Since.ERASURE, "erasing a task")]),
        [HttpRoute("DELETE /v1/tasks/{id}/record?timeout_ms")]),
    Operation("statistics", history.StatisticsCall, history.Statistics,
        "Read throughput, failures and percentiles by task name",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.HISTORY,
        [HttpRoute("GET /v1/statistics?span&name&queue&sort&reverse&compare&timeout_ms")]),
    Operation("sorted_statistics", history.SortedStatisticsCall, history.Statistics,
        "Read statistics in another order, or compared with the previous period",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.HISTORY),
    Operation("histograms", history.HistogramsCall, history.Histograms,
        "Read the histograms of wait and run times by task name",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.HISTORY),
    Operation("errors", history.ErrorsCall, history.ErrorList, "Read groups of errors",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.HISTORY, [HttpRoute("GET /v1/errors?span&name&queue&timeout_ms")]),
    Operation("workflows", history.WorkflowsCall, history.WorkflowList,
        "List workflows, newest first",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.HISTORY, [HttpRoute("GET /v1/workflows?before&count_max&timeout_ms")]),
    Operation("workflow", history.WorkflowCall, history.Workflow, "Read the workflow of a task",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.TASK, Work.NONE,
        Execution.HISTORY, [HttpRoute("GET /v1/tasks/{id}/workflow?timeout_ms")]),
    Operation("schedule_runs", history.ScheduleRunsCall, history.ScheduleRuns,
        "Read the latest runs of a schedule",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.HISTORY, [HttpRoute("GET /v1/schedules/{name}/runs?timeout_ms")]),
    Operation("findings", history.FindingsCall, history.TaskFindings,
        "Read the current problems with tasks",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.UNREPLICATED, [HttpRoute("GET /v1/findings?timeout_ms")]),
    Operation("report_attempts", history.ReportAttempts, replies.Done,
        "Add logs and outcomes to the records of attempts",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKENS, Work.WAITS,
        Logged(Admission.NO_RESERVE, [VersionGate(Since.ATTEMPT_LOGS, "recording logs")])),
    Operation("mark_secrets", history.MarkSecrets, replies.Done,
        "Mark arguments of a leased task as secret",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.TOKEN, Work.WAITS,
        Logged(Admission.ALWAYS, [VersionGate(Since.SECRETS_MARKED_BY_WORKERS, "masking")])),
    Operation("history", history.HistoryCall, history.HistoryContent,
        "Copy the responding node's history",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Execution.UNREPLICATED),

    # Queues
    Operation("queues", calls.QueuesCall, replies.QueueList, "Read all queues",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.LIST, [HttpRoute("GET /v1/queues?after_name&consistency&timeout_ms")]),
    Operation("queue", calls.QueueCall, replies.QueueStatus, "Read the counts of a queue",
        Roles.ANY, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.READ,
        [HttpRoute("GET /v1/queues/{queue}?consistency&timeout_ms"),
         HttpRoute("GET /v1/queues/{queue}/settings?consistency&timeout_ms",
                   "Read the settings of a queue", part="settings")]),
    Operation("set_queue", commands.SetQueue, replies.Done, "Change settings of a queue",
        Roles.OPERATE, Scoping.QUEUES, Auditing.ALWAYS, Routing.ALL, Work.NONE,
        Logged(Admission.SETTING, []), [HttpRoute("PATCH /v1/queues/{queue}/settings?timeout_ms")]),
    Operation("sweep", commands.Sweep, replies.Swept, "Apply a bulk action to matching tasks",
        Roles.OPERATE, Scoping.QUEUES, Auditing.ALWAYS, Routing.ALL, Work.WAKES,
        Logged(Admission.TASK_CHANGE, []),
        [HttpRoute("POST /v1/sweeps"),
         HttpRoute("POST /v1/queues/{queue}/purge", "Cancel the waiting tasks of a queue")]),
    Operation("delete_queue", commands.DeleteQueue, replies.Done,
        "Delete a queue without unfinished tasks",
        Roles.OPERATE, Scoping.QUEUES, Auditing.ALWAYS, Routing.ALL, Work.NONE,
        Logged(Admission.ALWAYS, [_DELETION]), [HttpRoute("DELETE /v1/queues/{queue}?timeout_ms")]),

    # Topics
    Operation("publish", topics.Publish, topics.Published,
        "Enqueue a task for each subscriber of a topic",
        Roles.PRODUCE, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Logged(Admission.NEW_TASKS, [_TOPICS]), [HttpRoute("POST /v1/topics/{topic}/publish")]),
    Operation("publish_follow_up", topics.PublishFollowUp, topics.Published,
        "Publish a task that continues accepted work, regardless of quotas",
        Roles.WORK, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Logged(Admission.FOLLOW_UPS, [_FOLLOW_UPS])),
    Operation("overriding_publish", topics.OverridingPublish, topics.Published,
        "Publish a task whose default values override the bindings",
        Roles.PRODUCE, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Logged(Admission.NEW_TASKS, [_TOPICS])),
    Operation("bind", topics.Bind, replies.Done, "Bind a queue to a topic pattern",
        Roles.DECLARE, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.SETTING, [_TOPICS]), [HttpRoute("POST /v1/queues/{queue}/bind")]),
    Operation("unbind", topics.Unbind, replies.Done, "Remove a binding",
        Roles.DECLARE, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_TOPICS]), [HttpRoute("POST /v1/queues/{queue}/unbind")]),
    Operation("bindings", topics.BindingsCall, topics.BindingList, "Read all bindings",
        Roles.VIEW_OR_DECLARE, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.LIST, [HttpRoute("GET /v1/bindings?after_binding&consistency&timeout_ms")]),

    # The key-value store
    Operation("values", values.ValuesCall, values.ValueList, "Read a value, waiting for it",
        Roles.ANY, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Execution.READ, [HttpRoute("GET /v1/values/{key}?consistency&timeout_ms&after&wait_ms")]),
    Operation("set_value", values.SetValue, replies.Done, "Set a value",
        Roles.PRODUCE, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Logged(Admission.VALUE, [_VALUES]), [HttpRoute("PUT /v1/values/{key}?timeout_ms")]),
    Operation("set_result", values.SetResult, replies.Done,
        "Set a value that may move from memory to disk",
        Roles.PRODUCE, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Logged(Admission.VALUE, [_VALUES])),
    Operation("delete_values", values.DeleteValues, replies.Done, "Delete a value",
        Roles.PRODUCE, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Logged(Admission.ALWAYS, [_VALUES]), [HttpRoute("DELETE /v1/values/{key}?timeout_ms")]),
    Operation("add_to_value", values.AddToValue, values.Sum, "Add to a value that is a number",
        Roles.PRODUCE, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Logged(Admission.VALUE, [_VALUES]), [HttpRoute("POST /v1/values/{key}/add")]),

    # Workers
    Operation("workers", calls.WorkersCall, replies.WorkerList,
        "List the workers and what they run",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.ALL, Work.NONE,
        Execution.LIST, [HttpRoute("GET /v1/workers?after_worker&consistency&timeout_ms")]),
    Operation("announce_worker", calls.AnnounceWorker, replies.Done,
        "Announce a running or stopping worker",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Execution.UNREPLICATED, [HttpRoute("POST /v1/workers")]),
    Operation("report_stacks", stacks.ReportStacks, replies.Done,
        "Report the stacks of a worker's long attempts",
        Roles.WORK, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.WAITS,
        Execution.UNREPLICATED),

    # Quotas, limits and schedules
    Operation("settings", calls.SettingsCall, replies.Settings, "Read the quota of the cluster",
        Roles.VIEW_OR_DECLARE, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.LIST,
        [HttpRoute("GET /v1/quota?consistency&timeout_ms", part="quota"),
         HttpRoute("GET /v1/limits?after_key&consistency&timeout_ms", "Read all limit keys")]),
    Operation("set_quota", commands.SetQuota, replies.Done, "Set the quota of the cluster",
        Roles.OPERATE, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, []), [HttpRoute("PUT /v1/quota?timeout_ms")]),
    Operation("set_limit", commands.SetLimit, replies.Done, "Limit the tasks of a key",
        Roles.DECLARE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, []),
        [HttpRoute("PUT /v1/limits/{key}?timeout_ms"),
         HttpRoute("DELETE /v1/limits/{key}?timeout_ms", "Remove the limit of a key")]),
    Operation("declare_limit", task_limits.DeclareLimit, replies.Done,
        "Limit the calls of tasks, in total and for each fair key",
        Roles.DECLARE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_DECLARATIONS])),
    Operation("withdraw_limit", task_limits.WithdrawLimit, replies.Done,
        "Stop limiting the new calls of tasks by their name",
        Roles.DECLARE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_DECLARATIONS])),
    Operation("set_override", task_limits.SetOverride, replies.Done,
        "Override the limit of a task or of one of its fair keys",
        Roles.OPERATE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [VersionGate(Since.TENANT_LIMITS, "an override")]),
        [HttpRoute("PUT /v1/queues/{queue}/overrides/{task_name}?fair_key&timeout_ms"),
         HttpRoute("DELETE /v1/queues/{queue}/overrides/{task_name}?fair_key&timeout_ms",
                   "Remove an override")]),
    Operation("queue_limits", task_limits.QueueLimitsCall, task_limits.QueueLimits,
        "Read the limits that block the tasks of a queue",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.LIST, [HttpRoute("GET /v1/queues/{queue}/limits?consistency&timeout_ms")]),
    Operation("schedules", calls.SchedulesCall, replies.ScheduleList, "Read all schedules",
        Roles.VIEW_OR_DECLARE, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.LIST,
        [HttpRoute("GET /v1/schedules?after_name&consistency&timeout_ms"),
         HttpRoute("GET /v1/schedules/{name}?consistency&timeout_ms",
                   "Read one schedule", part="schedules")]),
    Operation("set_schedule", commands.SetSchedule, replies.Done, "Set a schedule",
        Roles.DECLARE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.SETTING, []), [HttpRoute("PUT /v1/schedules/{name}?timeout_ms")]),
    Operation("delete_schedule", commands.DeleteSchedule, replies.Done, "Delete a schedule",
        Roles.OPERATE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, []), [HttpRoute("DELETE /v1/schedules/{name}?timeout_ms")]),

    # The cluster
    Operation("cluster", calls.ClusterCall, replies.ClusterStatus,
        "Read the responding node's view of the cluster",
        Roles.ANY, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.STATUS, [HttpRoute("GET /v1/cluster")]),
    Operation("add_member", calls.AddMember, replies.ClusterStatus, "Add a node",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Execution.MEMBERSHIP, [HttpRoute("POST /v1/cluster/members")]),
    Operation("remove_member", calls.RemoveMember, replies.ClusterStatus, "Remove a member",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Execution.MEMBERSHIP, [HttpRoute("DELETE /v1/cluster/members/{member}?timeout_ms")]),
    Operation("member", calls.MemberCall, replies.ClusterStatus, "Read one member's status",
        Roles.VIEW, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.STATUS, [HttpRoute("GET /v1/cluster/members/{member}/status?timeout_ms")]),
    Operation("changes", calls.ChangesCall, replies.ChangeList, "Read one member's audit log",
        Roles.OPERATE, Scoping.CLUSTER, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.STATUS, [HttpRoute("GET /v1/cluster/members/{member}/changes?after&timeout_ms")]),
    Operation("transfer_leadership", calls.TransferLeadership, replies.ClusterStatus,
        "Transfer leadership",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Execution.MEMBERSHIP, [HttpRoute("POST /v1/cluster/transfer-leader")]),
    Operation("reset_time", calls.ResetTime, replies.ClusterStatus,
        "Set the cluster's time back to its clocks",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Execution.MEMBERSHIP, [HttpRoute("POST /v1/cluster/reset-time")]),
    Operation("resolve_dispute", calls.ResolveDispute, replies.ClusterStatus,
        "End a dispute about the state",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Execution.MEMBERSHIP, [HttpRoute("POST /v1/cluster/resolve-dispute")]),

    # Groups
    Operation("groups", groups.GroupsCall, groups.GroupTable,
        "Read the Raft groups and the spread queues",
        Roles.ANY, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.READ, [HttpRoute("GET /v1/groups?consistency&timeout_ms")]),
    Operation("assign_groups", groups.AssignGroups, groups.AssignedGroups,
        "Ask which groups a busy producer or worker should use",
        Roles.PRODUCE, Scoping.QUEUES, Auditing.NEVER, Routing.HOME, Work.NONE,
        Execution.UNREPLICATED),
    Operation("put_group", groups.PutGroup, replies.Done,
        "List an extra group, or change its entry",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_GROUPS])),
    Operation("join_group", groups.JoinGroup, replies.Done,
        "Turn an unused cluster into an extra group",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_GROUPS])),
    Operation("retire_group", groups.RetireGroup, replies.Done,
        "Close an empty extra group forever",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_GROUPS])),
    Operation("prefer_leader", groups.PreferLeader, replies.Done,
        "Name the member that should lead",
        Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_GROUPS])),
    Operation("spread_queue", groups.SpreadQueue, replies.Done, "Declare a queue as spread",
        Roles.DECLARE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_GROUPS])),
    Operation("copy_settings", groups.CopySettings, replies.Done,
        "Store the settings of a spread queue in an extra group",
        Roles.OPERATE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_GROUPS])),
    Operation("group_set_queue", commands.GroupSetQueue, replies.Done,
        "Change the settings of a spread queue in the home group",
        Roles.OPERATE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.SETTING, [_GROUPS])),
    Operation("group_sweep", commands.GroupSweep, replies.Swept,
        "Apply a bulk action to one group's part of a spread queue",
        Roles.OPERATE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.WAKES,
        Logged(Admission.TASK_CHANGE, [_GROUPS])),
    Operation("group_delete_queue", commands.GroupDeleteQueue, replies.Done,
        "Delete one group's part of a spread queue",
        Roles.OPERATE, Scoping.QUEUES, Auditing.ALWAYS, Routing.HOME, Work.NONE,
        Logged(Admission.ALWAYS, [_DELETION, _GROUPS])),
)
# fmt: on
"""The order is that of the OpenAPI document."""


def calls_with(*values: Routing | Work | Execution | Admission) -> frozenset[type[Call]]:
    """Return the call types that have any of these values in `OPERATIONS`. Call it at import."""
    return frozenset(
        row.call
        for value in values
        for row in OPERATIONS
        if value in (row.routing, row.work, row.execution)
        or (isinstance(row.execution, Logged) and value is row.execution.admission)
    )


def _check_rows() -> None:
    """Fail if `OPERATIONS` disagrees with the calls' fields, or with the unions of call types."""
    all_calls = set(get_args(Call))
    for name, members, declared in (
        ("Call", all_calls, METHOD_OF),
        ("Command", all_calls.intersection(get_args(commands.Command)), LOGGED),
        ("ReadCall", get_args(calls.ReadCall), calls_with(Execution.READ, Execution.LIST)),
        ("FeedRead", get_args(feeds.FeedRead), calls_with(Execution.FEED)),
        ("HistoryRead", get_args(history.HistoryRead), calls_with(Execution.HISTORY)),
    ):
        if unmatched := set(members).symmetric_difference(declared):
            raise TypeError(f"OPERATIONS and the union {name} disagree about {unmatched}")
    for call, field in TASK_ID_FIELD.items():
        if field not in ("id", "task_id"):
            raise TypeError(f"{call} is about one task, so its first field must be id or task_id")


METHOD_OF: Final[Mapping[type[Call], str]] = {row.call: row.name for row in OPERATIONS}
REPLY_OF: Final[Mapping[type[Call], type[Reply]]] = {row.call: row.reply for row in OPERATIONS}
LOGGED: Final[Mapping[type[Call], Logged]] = {
    row.call: row.execution for row in OPERATIONS if isinstance(row.execution, Logged)
}
"""The commands that clients send."""
CHANGES_NOTHING: Final = calls_with(
    Execution.READ,
    Execution.LIST,
    Execution.HISTORY,
    Execution.FEED,
    Execution.STATUS,
    Execution.UNREPLICATED,
)
"""The reads and other calls that change no replicated state. Their outcome is never unknown."""
TASK_ID_FIELD: Final[Mapping[type[Call], str]] = {
    row.call: row.call.__struct_fields__[0]
    for row in OPERATIONS
    if row.routing is Routing.TASK or row.scoping is Scoping.TASK
}
"""The calls about one task, and the field that has its id."""
NEEDS_IDEMPOTENCY_KEY: Final = (
    commands.Extend,
    commands.EndWait,
    *get_args(commands.ControlCommand),
)
"""The calls that need an idempotency key, because their content does not identify a retry."""
_check_rows()
METHODS: Final[Mapping[str, type[Call]]] = {METHOD_OF[call]: call for call in get_args(Call)}
"""The order is that of the union, in which released nodes list their methods in an error."""
