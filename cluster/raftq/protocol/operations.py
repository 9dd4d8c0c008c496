"""Every operation that a client can ask for, said once.

From this table come the methods of the native protocol, the paths of the HTTP API, the OpenAPI
document, and the replies that a client expects.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple, get_args

from raftq.protocol.calls import (
    AddMember,
    AnnounceWorker,
    Call,
    ChangesCall,
    ClusterCall,
    LeaseCall,
    MemberCall,
    NamesCall,
    NewestTasksCall,
    PayloadCall,
    QueueCall,
    QueuesCall,
    RemoveMember,
    ResetTime,
    ResultCall,
    SchedulesCall,
    SettingsCall,
    TaskCall,
    TasksCall,
    TransferLeadership,
    WhyCall,
    WorkersCall,
)
from raftq.protocol.commands import (
    Ack,
    Cancel,
    Confirm,
    ControlCommand,
    DeleteQueue,
    DeleteSchedule,
    Edit,
    Enqueue,
    EnqueueParts,
    Extend,
    Fail,
    Requeue,
    SetLimit,
    SetQueue,
    SetQuota,
    SetSchedule,
    Sweep,
)
from raftq.protocol.replies import (
    ChangeList,
    ClusterStatus,
    Done,
    Enqueued,
    Leased,
    NameList,
    QueueList,
    QueueStatus,
    Reply,
    ScheduleList,
    Settings,
    Settled,
    Swept,
    TaskPage,
    TaskPayload,
    TaskStatus,
    Why,
    WorkerList,
)
from raftq.protocol.topics import Bind, BindingList, BindingsCall, Publish, Published, Unbind
from raftq.protocol.values import AddToValue, DeleteValues, SetValue, Sum, ValueList, ValuesCall


class Operation(NamedTuple):
    """One thing that a client can ask for."""

    name: str
    """The method of the native protocol."""
    call: type[Call]
    reply: type[Reply]
    http: str = ""
    """Its method, path and query. What these leave of the fields of the call is the body."""
    summary: str = ""
    part: str = ""
    """The field of the reply that HTTP answers with; empty for all of it."""


_READ: Final = "?consistency&timeout_ms"
_WRITE: Final = "?timeout_ms"
# fmt: off
OPERATIONS: Final = (
    Operation("enqueue", Enqueue, Enqueued,
              "POST /v1/queues/{queue}/tasks", "Enqueue tasks, all or none"),
    Operation("enqueue_parts", EnqueueParts, Enqueued,
              "POST /v1/tasks", "Enqueue tasks of several queues, all or none"),
    Operation("lease", LeaseCall, Leased,
              "POST /v1/queues/{queue}/leases", "Lease tasks"),
    Operation("ack", Ack, Settled,
              "POST /v1/leases/{token}/ack", "Record a task as done"),
    Operation("fail", Fail, Settled,
              "POST /v1/leases/{token}/fail", "Record a failed run"),
    Operation("requeue", Requeue, Settled,
              "POST /v1/leases/{token}/requeue", "Give a lease back"),
    Operation("extend", Extend, Settled,
              "POST /v1/leases/{token}/extend", "Prolong a lease"),

    Operation("tasks", TasksCall, TaskPage,
              "GET /v1/tasks?filter&after&count_max&consistency&timeout_ms",
              "List tasks in the order of their enqueue"),
    Operation("newest_tasks", NewestTasksCall, TaskPage,
              "GET /v1/newest-tasks?filter&before&count_max&consistency&timeout_ms",
              "List tasks, newest first"),
    Operation("task_names", NamesCall, NameList,
              f"GET /v1/task-names{_READ}", "Count tasks and their runs by name"),
    Operation("task", TaskCall, TaskStatus,
              f"GET /v1/tasks/{{id}}{_READ}&min_index", "Read one task"),
    Operation("edit", Edit, Settled,
              f"PATCH /v1/tasks/{{id}}{_WRITE}", "Edit a task that waits"),
    Operation("result", ResultCall, TaskStatus,
              f"GET /v1/tasks/{{id}}/result{_READ}&min_index&wait_ms",
              "Read one task, waiting for it to be over"),
    Operation("why", WhyCall, Why,
              f"GET /v1/tasks/{{id}}/why{_READ}", "What holds a task back?"),
    Operation("payload", PayloadCall, TaskPayload,
              f"GET /v1/tasks/{{id}}/call{_READ}", "Read what a task asks for"),
    Operation("cancel", Cancel, Settled,
              "POST /v1/tasks/{id}/cancel", "Cancel a task"),
    Operation("confirm", Confirm, Settled,
              "POST /v1/tasks/{id}/confirm", "Let a prepared task go on"),
    Operation("sweep", Sweep, Swept,
              "POST /v1/sweeps", "Do one thing with many tasks"),

    Operation("queues", QueuesCall, QueueList,
              "GET /v1/queues?after_name&consistency&timeout_ms", "Read all queues"),
    Operation("queue", QueueCall, QueueStatus,
              f"GET /v1/queues/{{queue}}{_READ}", "Read the counts of a queue"),
    Operation("queue", QueueCall, QueueStatus,
              f"GET /v1/queues/{{queue}}/settings{_READ}", "Read the settings of a queue",
              part="settings"),
    Operation("set_queue", SetQueue, Done,
              f"PATCH /v1/queues/{{queue}}/settings{_WRITE}", "Change settings of a queue"),
    Operation("sweep", Sweep, Swept,
              "POST /v1/queues/{queue}/purge", "Cancel the tasks of a queue that have not begun"),
    Operation("delete_queue", DeleteQueue, Done,
              f"DELETE /v1/queues/{{queue}}{_WRITE}", "Delete a queue without unfinished tasks"),

    Operation("publish", Publish, Published,
              "POST /v1/topics/{topic}/publish", "Enqueue a task for each listener of a topic"),
    Operation("bind", Bind, Done,
              "POST /v1/queues/{queue}/bind", "Let a queue listen to topics"),
    Operation("unbind", Unbind, Done,
              "POST /v1/queues/{queue}/unbind", "Remove a binding"),
    Operation("bindings", BindingsCall, BindingList,
              "GET /v1/bindings?after_binding&consistency&timeout_ms", "Read all bindings"),

    Operation("values", ValuesCall, ValueList,
              f"GET /v1/values/{{key}}{_READ}&after&wait_ms", "Read a value, waiting for it"),
    Operation("set_value", SetValue, Done,
              f"PUT /v1/values/{{key}}{_WRITE}", "Keep a value"),
    Operation("delete_values", DeleteValues, Done,
              f"DELETE /v1/values/{{key}}{_WRITE}", "Delete a value"),
    Operation("add_to_value", AddToValue, Sum,
              "POST /v1/values/{key}/add", "Add to a value that is a number"),

    Operation("workers", WorkersCall, WorkerList,
              "GET /v1/workers?after_worker&consistency&timeout_ms",
              "List the workers and what they run"),
    Operation("announce_worker", AnnounceWorker, Done,
              "POST /v1/workers", "Tell that a worker lives, or leaves"),

    Operation("settings", SettingsCall, Settings,
              f"GET /v1/quota{_READ}", "Read the quota of the cluster", part="quota"),
    Operation("set_quota", SetQuota, Done,
              f"PUT /v1/quota{_WRITE}", "Set the quota of the cluster"),
    Operation("settings", SettingsCall, Settings,
              "GET /v1/limits?after_key&consistency&timeout_ms", "Read all limit keys"),
    Operation("set_limit", SetLimit, Done,
              f"PUT /v1/limits/{{key}}{_WRITE}", "Limit the tasks of a key"),
    Operation("set_limit", SetLimit, Done,
              f"DELETE /v1/limits/{{key}}{_WRITE}", "Let the tasks of a key start freely"),
    Operation("schedules", SchedulesCall, ScheduleList,
              "GET /v1/schedules?after_name&consistency&timeout_ms", "Read all schedules"),
    Operation("schedules", SchedulesCall, ScheduleList,
              f"GET /v1/schedules/{{name}}{_READ}", "Read one schedule", part="schedules"),
    Operation("set_schedule", SetSchedule, Done,
              f"PUT /v1/schedules/{{name}}{_WRITE}", "Set a schedule"),
    Operation("delete_schedule", DeleteSchedule, Done,
              f"DELETE /v1/schedules/{{name}}{_WRITE}", "Delete a schedule"),

    Operation("cluster", ClusterCall, ClusterStatus,
              "GET /v1/cluster", "What the answering node knows of the cluster"),
    Operation("add_member", AddMember, ClusterStatus,
              "POST /v1/cluster/members", "Add a node"),
    Operation("remove_member", RemoveMember, ClusterStatus,
              f"DELETE /v1/cluster/members/{{member}}{_WRITE}", "Remove a member"),
    Operation("member", MemberCall, ClusterStatus,
              "GET /v1/cluster/members/{member}/status?timeout_ms", "What one member knows"),
    Operation("changes", ChangesCall, ChangeList,
              "GET /v1/cluster/members/{member}/changes?after&timeout_ms",
              "Who changed what through one member"),
    Operation("transfer_leadership", TransferLeadership, ClusterStatus,
              "POST /v1/cluster/transfer-leader", "Hand leadership over"),
    Operation("reset_time", ResetTime, ClusterStatus,
              "POST /v1/cluster/reset-time", "Set the cluster's time back to its clocks"),
)
# fmt: on
"""In the order of the OpenAPI document; some have several paths."""

_OF_CALL: Final[Mapping[type[Call], Operation]] = {each.call: each for each in OPERATIONS}
METHODS: Final[Mapping[str, type[Call]]] = {_OF_CALL[call].name: call for call in get_args(Call)}
METHOD_OF: Final[Mapping[type[Call], str]] = {call: name for name, call in METHODS.items()}
REPLY_OF: Final[Mapping[type[Call], type[Reply]]] = {each.call: each.reply for each in OPERATIONS}
"""What answers a call, unless it is refused."""
MARKED: Final = (Extend, *get_args(ControlCommand))
"""Calls that need a mark, because nothing in them tells a repetition; see `idempotency`. An
`Enqueue` is one if its ids may be known."""
