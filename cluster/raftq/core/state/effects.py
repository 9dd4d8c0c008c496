"""What applying an entry gives: the replies to its commands, events, and who may go on.

Of all replicas only the one that answers needs the payload of a granted lease, and what is told of
each new task: `Machine.answer` adds them.
"""

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from raftq.core.tasks.task import READY, SCHEDULED, Label
from raftq.protocol.fields import QueueName, TaskId, TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import (
    Enqueued,
    EnqueuedTask,
    Founded,
    KeptReply,
    Rejected,
)


class GrantedTask(Struct, frozen=True, gc=False):
    """A granted lease, and what finds and proves the task's payload."""

    task_id: TaskId
    queue: QueueName
    token: int
    attempt: int
    lease_ms: int
    sequence: int
    payload_bytes: int
    payload_crc: int


class Granted(Struct, frozen=True):
    """The reply to `Lease`, before its payloads are read."""

    leases: list[GrantedTask]
    is_repeat: bool = False


class Created(Struct, frozen=True):
    """The reply to `Enqueue` if all its tasks are new and plain."""

    tasks: Sequence[NewTask]
    index: int

    def enqueued(self) -> Enqueued:
        """Return what the caller is told: what became of each task."""
        tasks = [
            EnqueuedTask(new.id, SCHEDULED if new.delay_ms else READY, True) for new in self.tasks
        ]
        return Enqueued(tasks, self.index)


AppliedReply: TypeAlias = Created | Granted | Founded | KeptReply


class Event(NamedTuple):
    """Tasks of a queue that came into a state together."""

    state: TaskState
    queue: QueueName
    ids: list[TaskId]
    labels: list[Label]
    """Of each of them."""


class Applied(Struct):
    """What one entry did: `replies` to its commands, in order, and what others may wait for."""

    replies: list[AppliedReply] = []
    rejected: Rejected | None = None
    """Why the whole entry was refused; then nothing changed and there are no replies."""
    ready: list[QueueName] = []
    """Queues of which more can be leased than before."""
    lapsed: list[str] = []
    """Workers of which a lease ran out."""
    finished: list[TaskId] = []
    """Tasks that are over."""
    index: int = 0
    """Of the entry in the log."""
    wall_at_ms: int = 0
    events: list[Event] = []
    """What became of tasks, in order."""
    errors: int = 0
    """Commands that met a bug; each was answered with `internal`."""
    written: Sequence[str] = ()
    """Keys of values."""
