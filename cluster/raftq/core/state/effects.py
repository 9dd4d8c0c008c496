"""The results of applying an entry: replies, events, and what waiting requests need to know.

Only the replica that responds to the client needs the payloads of granted leases and the state of
each new task, so `Machine.answer` adds them later.
"""

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from raftq.core.state.values import KeptValue
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.task import READY, SCHEDULED, Label, LeaseRecord, TaskRecord
from raftq.protocol.commands import Command
from raftq.protocol.feeds import Emitted, LatestValue
from raftq.protocol.fields import QueueName, TaskId, TaskState
from raftq.protocol.history import Erase, Places, ReportAttempts
from raftq.protocol.options import NewTask
from raftq.protocol.replies import (
    Attempt,
    Enqueued,
    EnqueuedTask,
    Founded,
    Rejected,
    StoredReply,
)
from raftq.protocol.steps import Recorded
from raftq.protocol.timeline import TimelineEvent


class GrantedTask(Struct, frozen=True, gc=False):
    """A granted lease, with the fields that locate and verify the task's payload."""

    task_id: TaskId
    queue: QueueName
    token: int
    attempt: int
    lease_ms: int
    sequence: int
    payload_bytes: int
    payload_crc: int
    round_payload: bytes = b""
    """The payload from `run.again`, which takes the place of the stored one."""


class Granted(Struct, frozen=True):
    """The reply to `Lease`, before its payloads are read."""

    leases: list[GrantedTask]
    is_repeat: bool = False


class Created(Struct, frozen=True):
    """The reply to `Enqueue` if all its tasks are new, and ready or scheduled."""

    tasks: Sequence[NewTask]
    index: int

    def enqueued(self) -> Enqueued:
        tasks = [
            EnqueuedTask(new.id, SCHEDULED if new.delay_ms else READY, True) for new in self.tasks
        ]
        return Enqueued(tasks, self.index)


AppliedReply: TypeAlias = Created | Granted | Founded | Recorded | StoredReply


class Event(NamedTuple):
    """Tasks of one queue that entered a state together. `labels` is parallel to `ids`."""

    state: TaskState
    queue: QueueName
    ids: list[TaskId]
    labels: list[Label]


Finished: TypeAlias = tuple[TaskRecord, LeaseRecord | None, int]
"""A task that is done, cancelled or expired, the lease that acked it, and its payload's size."""


class AttemptEnded(NamedTuple):
    """An attempt that did not succeed. It had been due since `due_at_ms`."""

    task: TaskRecord
    queue: str
    token: int
    attempt: Attempt
    due_at_ms: int


class Linked(NamedTuple):
    """A new task that depends on others."""

    task: TaskRecord
    parents: list[TaskRecord]


class Started(NamedTuple):
    """New tasks that a task has enqueued with a step, or without one as its follow-ups."""

    task: TaskRecord
    step: str
    children: list[TaskRecord]


class Timed(NamedTuple):
    task: TaskRecord
    event: TimelineEvent


class Ticked(NamedTuple):
    schedule: str
    tick_at_ms: int
    task: TaskRecord


class StepsDropped(NamedTuple):
    """The durable state of a task that has finished, which no longer changes."""

    task: TaskRecord
    durable: Durable


class FeedEnded(NamedTuple):
    """The last position and the latest values of the feed of a task that has finished."""

    task: TaskRecord
    position: int
    latest: list[LatestValue]


class ResultWritten(NamedTuple):
    value: KeptValue


class ResultsRemoved(NamedTuple):
    """Keys that were deleted, or overwritten by an ordinary value."""

    keys: list[str]


HistoryEvent: TypeAlias = (
    AttemptEnded
    | StepsDropped
    | FeedEnded
    | Linked
    | Started
    | Timed
    | Ticked
    | ResultWritten
    | ResultsRemoved
    | ReportAttempts
    | Erase
)
"""What an entry contributes to the history of tasks, which is kept outside the state machine. The
events refer to live records, so a node must read them before it applies the next entry."""


class Applied(Struct):
    """The result of one entry: the replies to its commands, in order, and its effects."""

    replies: list[AppliedReply] = []
    rejected: Rejected | None = None
    """Set if the whole entry was rejected. Then nothing changed and there are no replies."""
    ready: list[QueueName] = []
    """The queues from which more tasks can be leased than before."""
    lapsed: list[str] = []
    """The workers that lost a lease because it expired."""
    finished: list[TaskId] = []
    index: int = 0
    wall_at_ms: int = 0
    events: list[Event] = []
    errors: int = 0
    """The number of commands that hit a bug and were rejected with `internal`."""
    written: Sequence[str] = ()
    """The keys that were written in the key-value store."""
    commands: Sequence[Command] = ()
    outcomes: Sequence[Finished] = ()
    history_events: Sequence[HistoryEvent] = ()
    emitted: Sequence[Emitted] = ()
    secret_places: dict[int, Places] | None = None
    """The secrets that workers have marked in the calls of `outcomes`, by sequence number."""
