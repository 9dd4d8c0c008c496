"""What a durable task has recorded: its steps, signals and child tasks, and what it waits for.

The commands that change this are in `commands.py`.

A worker numbers the values, failures and waits of a task in the order in which the task sees them.
These *positions* start at 1 and may have gaps. Position 0 marks a record of an older worker or
node. A *note* holds what a worker needs for a replay. The cluster only displays its version.
"""

from enum import StrEnum
from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct, structs

from raftq.protocol import limits
from raftq.protocol.fields import (
    TASK_NAME_PATTERN,
    Consistency,
    DelayMs,
    TaskId,
    TaskState,
    TimeOf,
    UuidOf,
)

StepName: TypeAlias = Annotated[str, Meta(pattern=TASK_NAME_PATTERN)]
SignalName: TypeAlias = Annotated[str, Meta(pattern=TASK_NAME_PATTERN)]
StepValue: TypeAlias = Annotated[bytes, Meta(max_length=limits.STEP_BYTES_MAX)]
SignalValue: TypeAlias = Annotated[bytes, Meta(max_length=limits.SIGNAL_BYTES_MAX)]
StepPosition: TypeAlias = Annotated[int, Meta(ge=0, le=2**53)]
StepNote: TypeAlias = Annotated[bytes, Meta(max_length=limits.STEP_NOTE_BYTES_MAX)]
StepError: TypeAlias = Annotated[str, Meta(max_length=limits.STEP_ERROR_CHARACTERS_MAX)]
StepDuration: TypeAlias = tuple[StepPosition, DelayMs, DelayMs]
"""The position of a step or a failure, how long its function ran, and how long ago that ended."""
SECRET_VALUE_PREFIX: Final = b"\xc1secret:"
"""Precedes a step's value that contains a secret and is never displayed. It is invalid in both
MessagePack and UTF-8."""
CANCEL_REQUEST: Final = "cancel"
"""The `signal` of a `TIMEOUT` step that a graceful cancellation ended. A new `StepKind` would make
older clients unable to read the task's steps."""
INTERNAL_PREFIX: Final = "raftq."
"""Precedes the names of the records that workers make for themselves."""
PATCH_PREFIX: Final = "raftq.patch:"
"""Precedes a patch's name in the step which records that `run.patched` has returned True."""
NEEDS_PREFIX: Final = "raftq.needs:"
"""Precedes the name of a backoff with which a worker leaves a task to newer code."""
CLASS_PREFIX: Final = "class "
"""Follows `NEEDS_PREFIX` if the worker lacks a class of a recorded exception."""
TEMPORARY_DIVERGENCE_PREFIX: Final = "on an older worker, "
"""Precedes the divergence of such a worker, which the next successful replay clears. It is part of
the stored format: workers of other releases compare it, so it must never be reworded."""
RELEASE_SIGNAL: Final = "raftq.release"
"""Lets older code continue such a task."""
REPAIR_SIGNAL: Final = "raftq.repair"
"""Asks the next worker to run the failed steps of a dead task again; see `repairs.py`."""


class StepKind(StrEnum):
    """What completed a step."""

    VALUE = "value"
    """The worker recorded a value."""
    SLEEP = "sleep"
    SIGNAL = "signal"
    TIMEOUT = "timeout"
    """A wait for signals or tasks reached its timeout."""
    TASKS = "tasks"
    """All tasks of a wait had finished."""


class MaskedRepr(Struct, array_like=True, frozen=True):
    """A record whose `repr`, and whose output in rich, omits its note and masks a secret value."""

    def __rich_repr__(self) -> list[tuple[str, object]]:
        return [
            (name, "***" if _is_secret(value) else value)
            for name, value in structs.asdict(self).items()
            if name != "note"
        ]

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in self.__rich_repr__())
        return f"{type(self).__name__}({fields})"


def _is_secret(value: object) -> bool:
    return isinstance(value, bytes) and value.startswith(SECRET_VALUE_PREFIX)


class RecordedStep(MaskedRepr, array_like=True, frozen=True, gc=False):
    """A completed step. If a signal completed it, `signal` is its name and `value` its value.

    If it waited for the first of several events and a task won, `value` is that task's id.
    """

    name: str
    kind: StepKind
    at_ms: int
    value: bytes = b""
    signal: str = ""
    position: int = 0
    note: bytes = b""

    at = TimeOf("at_ms")

    @property
    def is_cancel_request(self) -> bool:
        """Whether a graceful cancellation ended the wait."""
        return self.kind is StepKind.TIMEOUT and self.signal == CANCEL_REQUEST


class FailedStep(MaskedRepr, array_like=True, frozen=True, gc=False):
    """A call of a step that raised an exception. Its position identifies it.

    With `is_replayed`, a replay repeats the failure without running the step.
    """

    name: StepName
    position: Annotated[int, Meta(ge=1, le=2**53)]
    error: StepError
    """The exception's type and message."""
    is_replayed: bool
    """Whether a replay raises the exception again. Otherwise the step runs again."""
    note: StepNote = b""
    at_ms: int = 0
    """When the failure was first recorded. The cluster sets it."""

    at = TimeOf("at_ms")


class UnreadSignal(Struct, array_like=True, frozen=True, gc=False):
    """A signal that arrived before the task waited for it."""

    name: str
    value: bytes
    at_ms: int
    index: int = 0
    """The log index at which it arrived, or 0 if an older node received it."""


class Wait(Struct, array_like=True, frozen=True, gc=False):
    """The step at which a task is suspended.

    Without signals and tasks it is a sleep, or with `is_backoff` the delay before the next try of
    a failed step. With `is_first`, the earliest of the signals and tasks ends it. If several waits
    are open, this has the signals, the tasks and the earliest timer of all of them.
    """

    name: str
    signals: list[str]
    tasks: list[TaskId]
    has_timeout: bool
    """Whether the wait ends at the task's `not_before_at_ms`."""
    is_first: bool = False
    """Whether the earliest of the signals and tasks ends the wait."""
    is_backoff: bool = False
    """Whether this is the delay before the failed step `name` is tried again."""
    value_types: dict[str, str] | None = None
    """The types that the task expects of the signals' values, by the name of the signal."""

    @property
    def needed_code(self) -> str:
        """The newer code for which the task waits, such as "version 2", or an empty string."""
        is_for_code = self.is_backoff and self.name.startswith(NEEDS_PREFIX)
        return self.name.removeprefix(NEEDS_PREFIX) if is_for_code else ""


class PendingWait(MaskedRepr, array_like=True, frozen=True, gc=False):
    """One of the waits at which a task is suspended, with the note that its step will have."""

    name: str
    signals: list[str]
    tasks: list[TaskId]
    has_timeout: bool
    note: bytes


class ChildOutcome(Struct, array_like=True, frozen=True, gc=False):
    """The outcome of a task that a step started or waited for, which outlives its result TTL."""

    id: TaskId
    state: TaskState | None
    """None if the task was unknown."""
    result: bytes | None = None
    error: str = ""
    is_result_omitted: bool = False
    """Whether the result did not fit, and must be read from the task itself."""
    is_result_pinned: bool = False
    """Whether an omitted result stays readable until the task that watches it has finished."""
    cause_id: TaskId | None = None
    """The watched task whose failure had cancelled this one when a wait read the outcome."""

    uuid = UuidOf("id")


class TaskCode(Struct, array_like=True, frozen=True, gc=False):
    """The versions that have recorded a task's steps and waits, and the patches that it has taken.

    If `is_encrypted` is true, an App's codecs hide some or all of the versions.
    """

    versions: list[int]
    patches: list[str]
    is_encrypted: bool


class StepsCall(Struct, array_like=True, frozen=True, tag=89, forbid_unknown_fields=True):
    """Read the steps of an unfinished or dead task."""

    task_id: TaskId
    consistency: Consistency = Consistency.LINEARIZABLE


class StepList(Struct, array_like=True, frozen=True, tag=89):
    """The steps of a task in the order in which they completed, and its failed steps.

    `position` gives the order across both lists. It is 0 if an older version recorded the step.
    """

    id: TaskId
    steps: list[RecordedStep] = []
    wait: Wait | None = None
    wait_until_ms: int | None = None
    signals: list[UnreadSignal] = []
    children: list[ChildOutcome] = []
    restarts: int = 0
    """How often the task was restarted from a step or began a round. Idempotency keys have it."""
    failures: list[FailedStep] = []
    """The failures of steps, in the order of their positions."""
    divergence: str = ""
    """How the latest replay that diverged differed from the recorded steps."""
    rounds: int = 0
    """How often the task has continued with `run.again`. The steps are those of its last round."""
    is_closed: bool = False
    """Whether a wait with `close=True` has timed out, so that the task rejects signals."""
    is_cancel_requested: bool = False
    cancel_by_ms: int | None = None
    """When the grace period ends. A task that was dead by then gets a new one if it is retried."""
    open_waits: list[PendingWait] = []
    """The waits whose union is `wait`. It is empty for a backoff, and if the node is older."""
    wait_position: int = 0
    """The position of the step that will end one of them."""

    uuid = UuidOf("id")


class Recorded(Struct, array_like=True, frozen=True, tag=51):
    """The step with the checkpoint's name. If it existed, `step` is the earlier one."""

    step: RecordedStep
    is_new: bool


class WaitEnded(Struct, array_like=True, frozen=True, tag=95):
    """The step that has ended one of the waits of an `EndWait`, or None if all are still open."""

    step: RecordedStep | None
