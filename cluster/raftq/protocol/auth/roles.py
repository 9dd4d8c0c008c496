"""Lists the operations that each role allows. An operation that is not listed is forbidden to
all."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final


class Role(StrEnum):
    VIEW = "view"
    PRODUCE = "produce"
    WORK = "work"
    OPERATE = "operate"
    ADMIN = "admin"


_ONE_TASK: Final = frozenset(
    {"cluster", "queue", "task", "result", "why", "payload", "events", "record", "steps", "groups"}
)
_VIEW: Final = _ONE_TASK | {
    *("tasks", "newest_tasks", "task_names", "queues", "settings", "schedules"),
    *("workers", "member", "metrics", "bindings", "values"),
    *("search", "statistics", "errors", "workflows", "workflow", "schedule_runs", "findings"),
    "resumes",
}
_VALUES: Final = frozenset({"values", "set_value", "set_result", "add_to_value", "delete_values"})
_BINDINGS: Final = frozenset({"bindings", "bind", "unbind"})
_ENQUEUE: Final = frozenset(
    {"enqueue", "enqueue_parts", "publish", "confirm", "cancel", "edit", "signal"}
)
_PRODUCE: Final = _ONE_TASK | _VALUES | _ENQUEUE
_DECLARE: Final = _BINDINGS | {"schedules", "set_schedule", "settings", "set_limit", "spread_queue"}
"""A worker declares its App's bindings, schedules and limits when it starts."""
_RUN: Final = frozenset(
    {
        "lease",
        "worker_lease",
        "replay_lease",
        "watch",
        "extend",
        "ack",
        "fail",
        "requeue",
        "announce_worker",
        "report_attempts",
        "checkpoint",
        "record_step",
        "record_failures",
        "start_waits",
        "suspend",
    }
)
_MANAGE_QUEUES: Final = frozenset(
    {"sweep", "set_queue", "delete_queue", "delete_schedule", "set_quota", "retry_task", "erase"}
    | {"group_sweep", "group_set_queue", "group_delete_queue", "copy_settings"}
)
_MANAGE_CLUSTER: Final = frozenset(
    {"add_member", "remove_member", "transfer_leadership", "reset_time", "backup", "history"}
    | {"put_group", "join_group", "retire_group", "prefer_leader"}
)
_OPERATE: Final = _VIEW | _PRODUCE | _DECLARE | _MANAGE_QUEUES | {"changes"}

OPERATIONS_OF: Final[Mapping[Role, frozenset[str]]] = {
    Role.VIEW: _VIEW,
    Role.PRODUCE: _PRODUCE,
    Role.WORK: _PRODUCE | _DECLARE | _RUN,
    Role.OPERATE: _OPERATE,
    Role.ADMIN: _OPERATE | _RUN | _MANAGE_CLUSTER,
}
CLUSTER_WIDE_OPERATIONS: Final = (
    _MANAGE_CLUSTER
    | _VALUES
    | _BINDINGS
    | {"publish", "task_names", "metrics", "set_quota", "changes", "erase"}
)
"""The operations that are forbidden to a token that is limited to some queues."""
AUDITED: Final = (
    _MANAGE_QUEUES
    | _MANAGE_CLUSTER
    | {"cancel", "edit", "set_schedule", "set_limit", "bind", "unbind", "spread_queue"}
)
"""The operations that the audit log records."""
