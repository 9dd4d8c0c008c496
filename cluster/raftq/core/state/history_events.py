"""What an entry contributes to the history of tasks, which is kept outside the state machine.

The events refer to live records, so a node must read them before it applies the next entry.
"""

from typing import NamedTuple, TypeAlias

from raftq.core.state.values import KeptValue
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.task import LeaseRecord, TaskRecord
from raftq.protocol.feeds import LatestValue
from raftq.protocol.history import Erase, ReportAttempts
from raftq.protocol.replies import Attempt
from raftq.protocol.timeline import TimelineEvent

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
