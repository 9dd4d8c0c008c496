"""The dump format of the tasks that a packed row cannot represent: an array of fields."""

from typing import Annotated, TypeAlias, cast

from msgspec import Meta, Struct, structs

from raftq.core.tasks.durable import Durable
from raftq.core.tasks.id_table import SEQUENCE_MAX
from raftq.core.tasks.spill import read_optional
from raftq.core.tasks.task import (
    NO_LABEL,
    NO_SEQUENCES,
    Blocked,
    LeaseRecord,
    SettledBy,
    TaskExtras,
    TaskRecord,
    shared_home,
)
from raftq.protocol import limits
from raftq.protocol.fields import AttemptsMaxOrDefault, Priority, TaskId, TaskState
from raftq.protocol.options import TaskOptions
from raftq.protocol.replies import Attempt
from raftq.protocol.steps import ChildOutcome, RecordedStep, StepKind, UnreadSignal, Wait

TaskSequence: TypeAlias = Annotated[int, Meta(ge=1, le=SEQUENCE_MAX)]
DumpTimestamp: TypeAlias = Annotated[int, Meta(ge=0, le=2**60)]


class ExtrasRow(Struct, array_like=True, frozen=True):
    options: TaskOptions
    expires_at_ms: DumpTimestamp
    blocked_by: Blocked | None
    confirm_by_ms: DumpTimestamp
    home_queue: str | None
    home_not_before_at_ms: DumpTimestamp
    waits_for: list[TaskSequence]

    def extras(self) -> TaskExtras:
        return TaskExtras(
            self.options,
            self.expires_at_ms,
            self.blocked_by,
            self.confirm_by_ms,
            shared_home(self.home_queue, self.home_not_before_at_ms),
            set(self.waits_for) or NO_SEQUENCES,
        )


class TaskRow(Struct, array_like=True, frozen=True, gc=False):
    sequence: TaskSequence
    queue: str
    id: TaskId
    payload: Annotated[bytes, Meta(max_length=0)]
    """Always empty. Payloads are stored separately; see `payload_chunks`."""
    payload_crc: Annotated[int, Meta(ge=0, le=2**32 - 1)]
    priority: Priority
    attempts_max: AttemptsMaxOrDefault
    not_before_at_ms: DumpTimestamp
    enqueued_at_ms: DumpTimestamp
    state: TaskState
    token: int
    failures: int
    crashes: int
    errors: None
    """Unused since `history` replaced it."""
    released_by: int | None
    lease: LeaseRecord | None
    result: bytes | None
    finished_at_ms: int
    payload_bytes: Annotated[int, Meta(ge=0, le=limits.PAYLOAD_BYTES_MAX)]
    history: list[Attempt] | None
    progress: bytes | None
    children: list[TaskSequence] | None
    extras: ExtrasRow | None
    moved_from: str | None

    def task(self, queue_name: str, numbers: dict[int, int]) -> TaskRecord:
        """Return the task, sharing objects with other tasks as it did before it was dumped.

        Args:
            queue_name: The string object that all tasks of its queue share.
            numbers: The int objects of the tasks that were loaded with it. Its own are added.
        """
        return TaskRecord(
            self.sequence,
            queue_name,
            self.id,
            numbers.setdefault(self.payload_bytes, self.payload_bytes),
            self.payload_crc,
            self.priority,
            self.attempts_max,
            numbers.setdefault(self.not_before_at_ms, self.not_before_at_ms),
            numbers.setdefault(self.enqueued_at_ms, self.enqueued_at_ms),
            self.state,
            NO_LABEL,
            self.token,
            self.failures,
            self.crashes,
            self.history,
            None if self.released_by is None else SettledBy(self.released_by),
            self.lease,
            self.result,
            numbers.setdefault(self.finished_at_ms, self.finished_at_ms),
            self.progress,
            None if self.children is None else set(self.children),
            None if self.extras is None else self.extras.extras(),
            self.moved_from,
        )


def row_of(task: TaskRecord) -> TaskRow:
    assert task.state is not None
    extras = task.extras
    return TaskRow(
        task.sequence,
        task.queue,
        task.id,
        b"",
        task.payload_crc,
        task.priority,
        task.attempts_max,
        task.not_before_at_ms,
        task.enqueued_at_ms,
        task.state,
        task.token,
        task.failures,
        task.crashes,
        None,
        task.released_by,
        task.lease,
        read_optional(task.result),
        task.finished_at_ms,
        task.payload_bytes,
        task.history,
        task.progress,
        sorted(task.children) if task.children else None,
        None if extras is None else _extras_row(extras),
        task.moved_from,
    )


def _extras_row(extras: TaskExtras) -> ExtrasRow:
    return ExtrasRow(
        extras.options,
        extras.expires_at_ms,
        extras.blocked_by,
        extras.confirm_by_ms,
        extras.home.queue,
        extras.home.not_before_at_ms,
        sorted(extras.waits_for),
    )


def size_of(task: TaskRecord) -> int:
    size = 100 + len(task.result or b"") + len(task.progress or b"")
    size += sum([100 + len(attempt.error) for attempt in task.history or ()])
    size += 0 if task.extras is None else 200 + 40 * len(task.extras.options.depends_on)
    return size + 9 * len(task.children or ())


_Child: TypeAlias = tuple[TaskId, TaskState | None, bytes | None, str, bool]
DurableRow: TypeAlias = tuple[
    list[tuple[str, StepKind, int, bytes, str]],
    tuple[str, list[str], list[TaskId], bool] | None,
    list[tuple[str, bytes, int]],
    dict[bytes, _Child | None] | None,
    int,
    int,
    int,
    int,
]
"""The durable state of a task as the formats 7 and 8 store it.

Later formats store `Durable` itself. These rows name their fields, so that a state machine that has
not applied an entry of version 8 writes the same bytes however those structs grow.
"""


def as_stored(durable: Durable) -> Durable:
    """Return the fields of `durable` to encode, without trailing unused ones of formats 11 and 12.

    A task that uses neither format thus keeps its earlier bytes. The result is really a tuple,
    which is encoded as an array just like the struct.
    """
    steps, wait, *rest, _name_hashes = structs.astuple(durable)
    if wait is not None and wait.value_types is None:
        wait = structs.astuple(wait)[:-1]  # `value_types` is its last field.
    while rest[-1] in (None, ()):  # This stops at the bool that ends the earlier formats.
        rest.pop()
    return cast(Durable, (steps, wait, *rest))


def durable_row(durable: Durable) -> DurableRow:
    """Convert durable state to the tuple of snapshot formats 7 and 8, which lack newer fields."""
    wait, children = durable.wait, durable.children
    return (
        [(each.name, each.kind, each.at_ms, each.value, each.signal) for each in durable.steps],
        None if wait is None else (wait.name, wait.signals, wait.tasks, wait.has_timeout),
        [(each.name, each.value, each.at_ms) for each in durable.signals],
        None if children is None else {id: _child_row(each) for id, each in children.items()},
        durable.restarts,
        durable.step_bytes,
        durable.result_bytes,
        durable.wait_since_ms,
    )


def _child_row(child: ChildOutcome | None) -> _Child | None:
    if child is None:
        return None
    return (child.id, child.state, child.result, child.error, child.is_result_omitted)


def durable_of(row: DurableRow) -> Durable:
    steps, wait, signals, children, restarts, step_bytes, result_bytes, wait_since_ms = row
    return Durable(
        tuple([RecordedStep(*each) for each in steps]),
        None if wait is None else Wait(*wait),
        tuple([UnreadSignal(*each) for each in signals]),
        None if children is None else {id: _child_of(each) for id, each in children.items()},
        restarts,
        step_bytes,
        result_bytes,
        wait_since_ms,
    )


def _child_of(row: _Child | None) -> ChildOutcome | None:
    return None if row is None else ChildOutcome(*row)
