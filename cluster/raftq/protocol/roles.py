"""What a token may do: its roles, and the operations of each. One without a row is nobody's."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final


class Role(StrEnum):
    """A kind of client."""

    VIEW = "view"
    PRODUCE = "produce"
    WORK = "work"
    OPERATE = "operate"
    ADMIN = "admin"


_ONE_TASK: Final = frozenset({"cluster", "queue", "task", "result", "why", "payload", "events"})
_VIEW: Final = _ONE_TASK | {
    *("tasks", "newest_tasks", "task_names", "queues", "settings", "schedules"),
    *("workers", "member", "metrics", "bindings", "values"),
}
_VALUES: Final = frozenset({"values", "set_value", "add_to_value", "delete_values"})
_BINDINGS: Final = frozenset({"bindings", "bind", "unbind"})
_ENQUEUE: Final = frozenset({"enqueue", "enqueue_parts", "publish", "confirm", "cancel", "edit"})
_PRODUCE: Final = _ONE_TASK | _VALUES | _ENQUEUE
_DECLARE: Final = _BINDINGS | {"schedules", "set_schedule", "settings", "set_limit"}
"""A worker tells the cluster its App's bindings, schedules and limits."""
_RUN: Final = frozenset({"lease", "extend", "ack", "fail", "requeue", "announce_worker"})
_STEER: Final = frozenset({"sweep", "set_queue", "delete_queue", "delete_schedule", "set_quota"})
_OF_NODES: Final = frozenset(
    {"add_member", "remove_member", "transfer_leadership", "reset_time", "backup"}
)
_OPERATE: Final = _VIEW | _PRODUCE | _DECLARE | _STEER | {"changes"}

OPERATIONS_OF: Final[Mapping[Role, frozenset[str]]] = {
    Role.VIEW: _VIEW,
    Role.PRODUCE: _PRODUCE,
    Role.WORK: _PRODUCE | _DECLARE | _RUN,
    Role.OPERATE: _OPERATE,
    Role.ADMIN: _OPERATE | _RUN | _OF_NODES,
}
OF_ALL_QUEUES: Final = (
    _OF_NODES | _VALUES | _BINDINGS | {"publish", "task_names", "metrics", "set_quota", "changes"}
)
"""What no token may do that is for some queues only."""
AUDITED: Final = (
    _STEER | _OF_NODES | {"cancel", "edit", "set_schedule", "set_limit", "bind", "unbind"}
)
"""Of these it is recorded who did them."""
