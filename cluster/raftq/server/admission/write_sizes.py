"""Estimates what the writes of running tasks add to a leader's disk and memory."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftq.core.queries.memory import TASK_BYTES
from raftq.core.tasks.durable import ITEM_BYTES, failure_bytes
from raftq.protocol import limits
from raftq.protocol.commands import (
    AckItem,
    AgainItem,
    Checkpoint,
    EndWait,
    EnqueuePart,
    RecordFailures,
    RecordStep,
    RunEnd,
    StepCommand,
    SuspendItem,
)
from raftq.protocol.options import NewTask
from raftq.protocol.wire import codec

SMALL_BYTES: Final = 1 * limits.KIB
"""A result, an error or a setting of this size costs about as much as the lease of a task."""
_TASK_DISK_BYTES: Final = 512
"""What a task costs on the disk in addition to its payload."""


class Write(NamedTuple):
    value_bytes: int
    tasks: int = 0
    payload_bytes: int = 0

    @property
    def task_bytes(self) -> int:
        """The memory of the new tasks, whose payloads stay on the disk."""
        return TASK_BYTES * self.tasks

    @property
    def memory_bytes(self) -> int:
        return self.value_bytes + self.task_bytes

    @property
    def disk_bytes(self) -> int:
        """A write with new tasks never counts as small."""
        task_bytes = SMALL_BYTES + _TASK_DISK_BYTES * self.tasks if self.tasks else 0
        return self.value_bytes + task_bytes + self.payload_bytes


def write_of(value_bytes: int, tasks: Sequence[NewTask]) -> Write:
    return Write(value_bytes, len(tasks), sum([len(task.payload) for task in tasks]))


def settlement_write(item: AckItem | RunEnd | SuspendItem) -> Write:
    if isinstance(item, AckItem):
        return _with_follow_ups(len(item.result or b""), item.follow_ups)
    if isinstance(item, AgainItem):
        return _with_follow_ups(len(item.payload), item.follow_ups)
    # A wait frees a worker, so a large one counts as small, and a small one as nothing.
    is_large = isinstance(item, SuspendItem) and len(codec.encode(item)) > SMALL_BYTES
    return Write(SMALL_BYTES if is_large else 0)


def step_write(command: StepCommand) -> Write:
    """Return what a step adds, including its children and failures."""
    size_bytes = settlement_write(command).value_bytes if isinstance(command, EndWait) else 0
    if isinstance(command, RecordStep | RecordFailures):
        size_bytes += sum(map(failure_bytes, command.failures))
    if isinstance(command, RecordStep):
        size_bytes += len(command.note)
    if isinstance(command, Checkpoint):  # This includes `RecordStep`.
        size_bytes += len(command.value)
        return _with_follow_ups(max(size_bytes, ITEM_BYTES), command.follow_ups)
    return Write(max(size_bytes, ITEM_BYTES))


def _with_follow_ups(value_bytes: int, parts: Sequence[EnqueuePart]) -> Write:
    if not parts:
        return Write(value_bytes)
    return write_of(value_bytes, [task for part in parts for task in part.tasks])
