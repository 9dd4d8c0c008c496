"""The command with which a leader brings finished tasks back from the history into memory."""

from typing import Annotated

from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.fields import (
    AttemptsMaxOrDefault,
    Count,
    Index,
    Priority,
    QueueName,
    TaskId,
    TaskState,
)
from raftq.protocol.options import TaskOptions
from raftq.protocol.replies import Attempt, TaskStatus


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
    def of(cls, status: TaskStatus) -> "RecalledTask":
        return cls(*[getattr(status, name) for name in cls.__struct_fields__])


class RecallTasks(Struct, array_like=True, frozen=True, tag=70, forbid_unknown_fields=True):
    """Keep tasks in memory for `limits.RECALL_MS`, so that a command can use them (version 9).

    Only the leader proposes it.
    """

    stored: Annotated[list[TaskId], Meta(max_length=limits.PARENTS_PER_CALL_MAX)] = []
    """Tasks that may still be in memory. The others among them are ignored."""
    evicted: list[RecalledTask] = []
    """Tasks that the leader has read from the history."""


class EvictOutcomes(Struct, array_like=True, frozen=True, tag=69, forbid_unknown_fields=True):
    """Evict the oldest outcomes, as if `limits.RESULTS_KEPT_MAX` were 0 (version 11).

    Only the leader proposes it, while its memory is short.
    """
