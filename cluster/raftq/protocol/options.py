"""The options of tasks, queues, limits and schedules.

Except for `NewTask`, they are encoded as maps without their defaults, because most tasks set few
options and names are easier to use from other languages. Before you add a field, read
`added_fields.py`.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType

from raftq.protocol import limits
from raftq.protocol.fields import (
    AttemptsMaxOrDefault,
    BackoffKind,
    BackoffMs,
    Count,
    CrashesMax,
    DelayMs,
    ErrorGroupKey,
    Key,
    MissedRuns,
    OnConflict,
    OnParentFailure,
    Overlap,
    Payload,
    Priority,
    QueueName,
    ResultTtlMs,
    SearchText,
    ShownState,
    TaskId,
    TaskName,
    TaskState,
    Timestamp,
    UuidOf,
)
from raftq.protocol.steps import SignalName

_DOUBLINGS_MAX: Final = limits.BACKOFF_MS_MAX.bit_length()
"""After this many doublings, any delay exceeds the maximum."""


class _Unshared(IntEnum):
    SECOND_MS = 1_000

    def __repr__(self) -> str:
        return str(self.value)


_DEFAULT_SECOND_MS: Final[int] = _Unshared.SECOND_MS
"""msgspec omits a field only if it holds the very object that is its default. Python 3.15 has only
one int object for 1,000, so it would also omit an explicit value. The state hash includes encoded
options, and would then differ from that of a released node on an earlier Python."""


class Backoff(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The delay before a retry. It starts at `base_ms` and grows by `kind` up to `max_ms`.

    Jitter shortens the delay by up to `jitter_percent`, which spreads out tasks that failed
    together. It is derived from the task id and the attempt, so all replicas compute the same
    value.
    """

    base_ms: BackoffMs = _DEFAULT_SECOND_MS
    kind: BackoffKind = BackoffKind.EXPONENTIAL
    max_ms: BackoffMs = 10 * limits.MINUTE_MS
    jitter_percent: Annotated[int, Meta(ge=0, le=100)] = 20

    def pause_ms(self, number: int) -> int:
        """Return the delay after failure `number`, counted from 1, without jitter."""
        match self.kind:
            case BackoffKind.FIXED:
                pause = self.base_ms
            case BackoffKind.LINEAR:
                pause = self.base_ms * number
            case BackoffKind.EXPONENTIAL:
                pause = self.base_ms << min(number - 1, _DOUBLINGS_MAX)
        return min(pause, self.max_ms)


DebounceKey: TypeAlias = Annotated[
    str, Meta(min_length=1, max_length=limits.DEBOUNCE_KEY_CHARACTERS_MAX)
]
DEBOUNCE_PREFIX: Final = "debounce:"
"""A debounced task is stored and shown with this and its debounce key as its order key."""


class TaskOptions(Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True):
    """The less common options of a task.

    A task expires if it has not been leased by `expires_at_ms` or within `expires_after_ms` of its
    enqueue, whichever is earlier.
    """

    expires_at_ms: Timestamp = 0
    expires_after_ms: DelayMs = 0
    backoff: Backoff | None = None
    """None selects the queue's backoff."""
    crashes_max: CrashesMax = 0
    unique_key: Key | None = None
    on_conflict: OnConflict = OnConflict.REJECT
    unique_ms: DelayMs = 0
    """How long after the enqueue the key stays taken. 0 keeps it until the task has finished."""
    order_key: Key | None = None
    limit_key: Key | None = None
    fair_key: Key | None = None
    depends_on: Annotated[list[TaskId], Meta(max_length=limits.PARENTS_MAX)] = []
    on_parent_failure: OnParentFailure = OnParentFailure.CANCEL
    result_ttl_ms: ResultTtlMs = 0
    """How long the outcome is kept, at least `RETRY_MEMORY_MS`. 0 selects the queue's setting."""
    confirm_within_ms: Annotated[int, Meta(ge=0, le=limits.CONFIRM_MS_MAX)] = 0
    """If this is above 0, the task is only prepared and must be confirmed within this time."""
    check_queue: QueueName | None = None
    """The queue to which an unconfirmed task moves. If it is None, the task expires instead."""
    name: TaskName | None = None
    """Defaults to the function's name if the payload is an App's call."""
    debounce_key: DebounceKey | None = None
    """The task replaces the waiting tasks with this key, and runs after the running one."""
    debounce_max_ms: DelayMs = 0
    """The latest start, counted from the oldest of the replaced calls. 0 is unlimited."""


class NewTask(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """A task to enqueue. It starts after `delay_ms` or at `not_before_at_ms`, whichever is
    later."""

    id: TaskId
    payload: Payload
    priority: Priority = limits.PRIORITY_DEFAULT
    delay_ms: DelayMs = 0
    attempts_max: AttemptsMaxOrDefault = 0
    not_before_at_ms: Timestamp = 0
    options: TaskOptions | None = None

    uuid = UuidOf("id")


class Rate(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A token bucket that allows `count` starts per `per_ms`, and up to `burst` at once."""

    count: Annotated[int, Meta(ge=1, le=limits.RATE_MAX)]
    per_ms: Annotated[int, Meta(ge=1, le=limits.RATE_PERIOD_MS_MAX)] = _DEFAULT_SECOND_MS
    burst: Annotated[int, Meta(ge=1, le=limits.BURST_MAX)] = 1


Concurrency: TypeAlias = Annotated[int, Meta(ge=1, le=1_000_000)]
Weights: TypeAlias = Annotated[
    dict[Key, Annotated[int, Meta(ge=1, le=limits.WEIGHT_MAX)]],
    Meta(max_length=limits.FAIR_WEIGHTS_MAX),
]
AgeingMs: TypeAlias = Annotated[int, Meta(ge=0, le=limits.AGEING_MS_MAX)]
_QueueAttemptsMax: TypeAlias = Annotated[int, Meta(ge=1, le=limits.ATTEMPTS_MAX_LIMIT)]
_QueueCrashesMax: TypeAlias = Annotated[int, Meta(ge=1, le=limits.CRASHES_MAX_LIMIT)]
_QueueResultTtlMs: TypeAlias = Annotated[int, Meta(ge=1, le=limits.RESULT_TTL_MS_MAX)]


class QueueSettings(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The settings of a queue, with the defaults of a new queue."""

    paused: bool = False
    """A paused queue grants no leases, but still accepts enqueues and settlements."""
    concurrency: Concurrency | None = None
    """The maximum number of tasks that are leased at a time. None means unlimited."""
    rate: Rate | None = None
    """How fast tasks may be leased."""
    attempts_max: _QueueAttemptsMax = limits.ATTEMPTS_MAX_DEFAULT
    crashes_max: _QueueCrashesMax = limits.CRASHES_MAX
    backoff: Backoff = Backoff(base_ms=0)
    result_ttl_ms: _QueueResultTtlMs = limits.RESULT_RETENTION_MS
    ageing_ms: AgeingMs = limits.AGEING_MS_DEFAULT
    """The waiting time that counts as much as one priority level. 0 turns ageing off."""
    tasks_max: Count | None = None
    """The maximum number of unfinished tasks."""
    payload_bytes_max: Count | None = None
    """The maximum size of the payloads of unfinished tasks."""
    enqueue_rate: Rate | None = None
    """How fast tasks may be enqueued."""
    fair_weights: Weights = {}
    """The share of each fair key. The default weight is 1."""


class QueueChanges(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Changes to the settings of a queue. Omitted settings stay unchanged."""

    paused: bool | UnsetType = UNSET
    concurrency: Concurrency | UnsetType | None = UNSET
    rate: Rate | UnsetType | None = UNSET
    attempts_max: _QueueAttemptsMax | UnsetType = UNSET
    crashes_max: _QueueCrashesMax | UnsetType = UNSET
    backoff: Backoff | UnsetType = UNSET
    result_ttl_ms: _QueueResultTtlMs | UnsetType = UNSET
    ageing_ms: AgeingMs | UnsetType = UNSET
    tasks_max: Count | UnsetType | None = UNSET
    payload_bytes_max: Count | UnsetType | None = UNSET
    enqueue_rate: Rate | UnsetType | None = UNSET
    fair_weights: Weights | UnsetType = UNSET
    expires_unused_ms: Annotated[int, Meta(ge=1_000, le=limits.DELAY_MS_MAX)] | UnsetType | None = (
        UNSET
    )
    """The queue and its tasks are deleted after this long without use. Replies carry it in
    `QueueStatus` instead of the settings, because released clients reject unknown settings."""
    history_ms: Annotated[int, Meta(ge=0, le=limits.HISTORY_MS_MAX)] | UnsetType | None = UNSET
    """How long finished tasks stay in the history. 0 records nothing, and None selects each node's
    setting. Replies carry it in `QueueStatus` too."""


class Quota(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Limits on the whole cluster. Where a field is None, only the built-in limit applies."""

    tasks_max: Count | None = None
    payload_bytes_max: Count | None = None
    enqueue_rate: Rate | None = None


class KeyLimit(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The limits of a limit key across all queues, of each of its fair keys, or of an override."""

    concurrency: Concurrency | None = None
    rate: Rate | None = None


class Schedule(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A task that is enqueued periodically. Exactly one of `cron` and `every_ms` must be set."""

    queue: QueueName
    payload: Payload
    cron: Annotated[str, Meta(max_length=limits.SCHEDULE_TEXT_CHARACTERS_MAX)] | None = None
    """Five fields: minute, hour, day of the month, month, day of the week."""
    timezone: Annotated[str, Meta(max_length=limits.SCHEDULE_TEXT_CHARACTERS_MAX)] = "UTC"
    """The IANA time zone in which `cron` is evaluated."""
    every_ms: Annotated[int, Meta(ge=1_000, le=limits.DELAY_MS_MAX)] | None = None
    missed: MissedRuns = MissedRuns.ONE
    overlap: Overlap = Overlap.ALLOW
    jitter_ms: Annotated[int, Meta(ge=0, le=limits.JITTER_MS_MAX)] = 0
    """The maximum extra delay of each task, which is derived from the tick and the schedule's name.
    """
    paused: bool = False
    priority: Priority = limits.PRIORITY_DEFAULT
    attempts_max: AttemptsMaxOrDefault = 0
    options: TaskOptions | None = None


if TYPE_CHECKING:
    FilterState: TypeAlias = TaskState | ShownState
else:  # msgspec cannot decode a union of enums. Members with the same value are equal.
    FilterState = ShownState


class TaskFilter(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Selects the tasks that match all given fields."""

    queue: QueueName | None = None
    states: Annotated[Sequence[FilterState], Meta(max_length=16)] = []
    """Any of these states. `waiting` and `retrying` select some of the tasks of other states, so
    `scheduled` includes them. Only a search knows `failed`."""
    unique_key: Key | None = None
    order_key: Key | None = None
    limit_key: Key | None = None
    fair_key: Key | None = None
    priority: Priority | None = None
    enqueued_before_ms: Timestamp = 0
    enqueued_after_ms: Timestamp = 0
    error_contains: Annotated[str, Meta(max_length=256)] | None = None
    """A substring of the latest error."""
    name: TaskName | None = None
    signal: SignalName | None = None
    """A signal that the task is waiting for."""
    is_waiting: bool | None = None
    """False excludes the waiting tasks, for example from the state `scheduled`."""
    since_ms: Timestamp = 0
    until_ms: Timestamp = 0
    """Both bounds apply to the finish time, or to the enqueue time of an unfinished task."""
    text: SearchText | None = None
    """Words, numbers and `name=value` terms that a task must all have, as in a search. A UUID or
    a task's id must be enclosed in double quotes, and then selects the tasks that mention it."""
    error_group: ErrorGroupKey | None = None
    """The group of the latest error."""

    def __post_init__(self) -> None:
        if ShownState.FAILED in self.states:
            raise ValueError("only a search can select the state `failed`")
        if self.text is not None and not self.text.strip():
            raise ValueError("`text` is empty, so it would match every task")

    @property
    def has_text_criteria(self) -> bool:
        """Whether it has criteria that the state machine cannot evaluate; see `ChosenSweep`."""
        return self.text is not None or self.error_group is not None

    @property
    def newest_criteria(self) -> list[str]:
        """The criteria in use that nodes before entry version 10 do not know."""
        optional_fields = ("signal", "is_waiting", "text", "error_group")
        new_states = (ShownState.WAITING, ShownState.RETRYING)
        return [
            *(f"the state {state}" for state in new_states if state in self.states),
            *(name for name in optional_fields if getattr(self, name) is not None),
            *(name for name in ("since", "until") if getattr(self, f"{name}_ms")),
        ]


_Text: TypeAlias = Annotated[str, Meta(max_length=256)]


class WorkerDescription(Struct, frozen=True, omit_defaults=True):
    """A worker's announcement. `app` is a target such as `mail:app`, and `slots` is its
    concurrency."""

    host: _Text = ""
    process: Count = 0
    app: _Text = ""
    app_version: _Text = ""
    raftq_version: _Text = ""
    queues: Annotated[list[QueueName], Meta(max_length=256)] = []
    slots: Count = 0
    started_at_ms: Timestamp = 0
