"""The types of message fields, with the ranges and patterns that decoding validates."""

from datetime import UTC, datetime, timedelta
from enum import StrEnum
from typing import Annotated, Final, TypeAlias
from uuid import UUID

from msgspec import Meta

from raftq.protocol import limits

NAME_PATTERN: Final = r"^[A-Za-z0-9._-]{1,128}\Z"
TASK_NAME_PATTERN: Final = r"^[^\x00-\x1f\x7f-\x9f]{1,128}\Z"
WORKER_PATTERN: Final = r"^[A-Za-z0-9._:@/-]{1,128}\Z"
TOPIC_PATTERN: Final = r"^[A-Za-z0-9_:@%~-]+(\.[A-Za-z0-9_:@%~-]+)*\Z"
BINDING_PATTERN: Final = r"^([A-Za-z0-9_:@%~-]+|[*#])(\.([A-Za-z0-9_:@%~-]+|[*#]))*\Z"

TaskId: TypeAlias = Annotated[bytes, Meta(min_length=16, max_length=16)]
"""A UUIDv7 that the producer generates. It makes an enqueue idempotent."""
QueueName: TypeAlias = Annotated[str, Meta(pattern=NAME_PATTERN)]
WorkerName: TypeAlias = Annotated[str, Meta(pattern=WORKER_PATTERN)]
RequestId: TypeAlias = Annotated[str, Meta(pattern=WORKER_PATTERN)]
MemberId: TypeAlias = Annotated[str, Meta(pattern=NAME_PATTERN)]
PeerAddress: TypeAlias = Annotated[str, Meta(min_length=3, max_length=260)]
ClusterId: TypeAlias = Annotated[str, Meta(pattern=NAME_PATTERN)]
Token: TypeAlias = Annotated[int, Meta(ge=1, le=limits.TOKEN_MAX)]
"""A fencing token, which increases across the leases of one Raft group, and so of one task."""
LeaseMs: TypeAlias = Annotated[int, Meta(ge=limits.LEASE_MS_MIN, le=limits.LEASE_MS_MAX)]
DelayMs: TypeAlias = Annotated[int, Meta(ge=0, le=limits.DELAY_MS_MAX)]
Priority: TypeAlias = Annotated[int, Meta(ge=0, le=limits.PRIORITY_MAX)]
Payload: TypeAlias = Annotated[bytes, Meta(max_length=limits.PAYLOAD_BYTES_MAX)]
ResultBytes: TypeAlias = Annotated[bytes, Meta(max_length=limits.RESULT_BYTES_MAX)]
ErrorText: TypeAlias = Annotated[str, Meta(max_length=limits.ERROR_TEXT_CHARACTERS_MAX)]
LeaseCount: TypeAlias = Annotated[int, Meta(ge=1, le=limits.LEASES_PER_CALL_MAX)]
WaitMs: TypeAlias = Annotated[int, Meta(ge=0, le=limits.WAIT_MS_MAX)]
TimeoutMs: TypeAlias = Annotated[int, Meta(ge=1, le=limits.TIMEOUT_MS_MAX)]
Queues: TypeAlias = Annotated[
    list[QueueName], Meta(min_length=1, max_length=limits.QUEUES_PER_LEASE_MAX)
]
Key: TypeAlias = Annotated[str, Meta(min_length=1, max_length=limits.KEY_CHARACTERS_MAX)]
"""A unique, order, limit or fair key, which can be any string."""
Timestamp: TypeAlias = Annotated[int, Meta(ge=0, le=limits.INSTANT_MS_MAX)]
"""The cluster's wall time in milliseconds since 1970, or 0 if it is not set."""
Progress: TypeAlias = Annotated[bytes, Meta(max_length=limits.PROGRESS_BYTES_MAX)]
AttemptsMaxOrDefault: TypeAlias = Annotated[int, Meta(ge=0, le=limits.ATTEMPTS_MAX_LIMIT)]
"""0 selects the queue's setting."""
CrashesMax: TypeAlias = Annotated[int, Meta(ge=0, le=limits.CRASHES_MAX_LIMIT)]
"""0 selects the queue's setting."""
ResultTtlMs: TypeAlias = Annotated[int, Meta(ge=0, le=limits.RESULT_TTL_MS_MAX)]
BackoffMs: TypeAlias = Annotated[int, Meta(ge=0, le=limits.BACKOFF_MS_MAX)]
TaskIds: TypeAlias = Annotated[
    list[TaskId], Meta(min_length=1, max_length=limits.TASKS_PER_CONTROL_MAX)
]
Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**53)]
Index: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
ScheduleName: TypeAlias = Annotated[str, Meta(pattern=NAME_PATTERN)]
TaskName: TypeAlias = Annotated[str, Meta(pattern=TASK_NAME_PATTERN)]
"""The kind of a task, usually the name of its function. Many tasks share one name."""
SearchText: TypeAlias = Annotated[str, Meta(max_length=256)]
ErrorGroupKey: TypeAlias = Annotated[str, Meta(max_length=512)]
Topic: TypeAlias = Annotated[
    str, Meta(pattern=TOPIC_PATTERN, max_length=limits.TOPIC_CHARACTERS_MAX)
]
TopicPattern: TypeAlias = Annotated[
    str, Meta(pattern=BINDING_PATTERN, max_length=limits.TOPIC_CHARACTERS_MAX)
]
"""A topic in which `*` stands for one word, and `#` for any number of them."""


class TaskState(StrEnum):
    SCHEDULED = "scheduled"
    BLOCKED = "blocked"
    READY = "ready"
    LEASED = "leased"
    DONE = "done"
    DEAD = "dead"
    CANCELLED = "cancelled"
    EXPIRED = "expired"


TERMINAL_STATES: Final = frozenset({TaskState.DONE, TaskState.CANCELLED, TaskState.EXPIRED})
"""The states that a task never leaves."""
FINISHED_STATES: Final = TERMINAL_STATES | {TaskState.DEAD}
"""The finished states. Only a manual retry takes a task out of `dead`."""


class ShownState(StrEnum):
    """The state of a task as people see it. Three of them refine a `TaskState`."""

    SCHEDULED = "scheduled"
    WAITING = "waiting"
    """It is a scheduled task that is suspended. Only filters and `shown_state` have this value."""
    BLOCKED = "blocked"
    READY = "ready"
    RETRYING = "retrying"
    """It is scheduled, blocked or ready after an attempt that failed or crashed."""
    LEASED = "leased"
    DONE = "done"
    FAILED = "failed"
    """It is done for the cluster, but its Celery or Dramatiq worker reported an exception."""
    DEAD = "dead"
    CANCELLED = "cancelled"
    EXPIRED = "expired"


class Consistency(StrEnum):
    """How fresh a read must be."""

    LINEARIZABLE = "linearizable"
    """The read reflects every write that was acknowledged before it started, on any node."""
    STALE = "stale"
    """The read reflects what the responding node has applied."""


class OnConflict(StrEnum):
    """What an enqueue does when another unfinished task has its unique key."""

    REJECT = "reject"
    """Reject the whole enqueue with `key_taken`."""
    EXISTING = "existing"
    """Return the task that has the key instead of creating one."""
    REPLACE = "replace"
    """Cancel the task that has the key, unless it is running, and take over the key."""


class OnParentFailure(StrEnum):
    """What happens to a task when one of its parents does not succeed."""

    CANCEL = "cancel"
    RUN = "run"
    """Run once the parent has finished, regardless of its outcome."""
    WAIT = "wait"
    """Wait until a dead parent is retried; cancel if it never can be."""


class BackoffKind(StrEnum):
    """How the delay grows after failure n: base, base * n, or base * 2^(n-1)."""

    FIXED = "fixed"
    LINEAR = "linear"
    EXPONENTIAL = "exponential"


class SweepAction(StrEnum):
    """What a bulk action does with each matching task."""

    CANCEL = "cancel"
    """Cancel the task."""
    REDRIVE = "redrive"
    """Retry a dead task, with its failure count reset."""
    DISCARD = "discard"
    """Discard a dead task permanently."""
    MOVE = "move"
    """Move a waiting or dead task to another queue."""


class MissedRuns(StrEnum):
    """What a schedule does about ticks that passed while the cluster was down."""

    SKIP = "skip"
    ONE = "one"
    """Run once, for the latest missed tick."""
    ALL = "all"


class Overlap(StrEnum):
    """What a schedule does at a tick while the task of an earlier tick is unfinished."""

    ALLOW = "allow"
    SKIP = "skip"
    """Skip the tick."""
    REPLACE = "replace"
    """Cancel the earlier task."""


_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class UuidOf:
    """Presents the named bytes field as a UUID."""

    def __init__(self, field: str) -> None:
        self._field = field

    def __get__(self, reply: object, kind: object = None) -> UUID:
        return UUID(bytes=getattr(reply, self._field))


class TimeOf:
    """Presents the named timestamp field as a datetime in UTC, or as None if it is not set."""

    def __init__(self, field: str) -> None:
        self._field = field

    def __get__(self, reply: object, kind: object = None) -> datetime | None:
        at_ms: int | None = getattr(reply, self._field)
        return None if at_ms is None else _EPOCH + timedelta(milliseconds=at_ms)
