"""The size accounting and the limits that the commands of steps and of waits share."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.task import TaskRecord
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge, QueueFull
from raftq.protocol.replies import Rejected
from raftq.protocol.steps import RELEASE_SIGNAL, REPAIR_SIGNAL
from raftq.protocol.versions import Since

NO_STEPS: Final = Durable()
ALL_FULL: Final = Rejected(
    QueueFull.code,
    "the steps and signals of all tasks have reached their size limit: let some tasks finish, or "
    "discard dead ones",
    limits.RETRY_AFTER_MS,
)


@contextmanager
def changing(table: Table, task: TaskRecord) -> Generator[Durable]:
    """Yield a task's durable state, and count the change of its size."""
    durable, before_bytes = begin_change(table, task)
    yield durable
    table.durable.size_bytes += durable.size_bytes - before_bytes


def begin_change(table: Table, task: TaskRecord) -> tuple[Durable, int]:
    """Return a task's durable state, created if needed, and the bytes counted for it so far."""
    table.work += 20
    if task.durable is not None:
        return task.durable, task.durable.size_bytes
    table.tasks.own(task)  # A packed row cannot hold durable state, so store the object.
    task.durable = Durable()
    return task.durable, 0


def is_being_checked(task: TaskRecord) -> bool:
    """Return whether a task is in its check queue. Its real run would inherit the check's steps."""
    return task.extras is not None and task.extras.home.queue is not None


def is_release(table: Table, signal: str) -> bool:
    return signal == RELEASE_SIGNAL and table.entry_version >= Since.RELEASE_SIGNAL


def is_for_worker(table: Table, signal: str) -> bool:
    """Return whether a signal is addressed to the worker, so that the task never receives it."""
    is_repair = signal == REPAIR_SIGNAL and table.entry_version >= Since.REPAIR_SIGNAL
    return is_repair or is_release(table, signal)


def limit_rejection(durable: Durable, step_bytes: int, children: int) -> Rejected | None:
    """Reject one more step if it, its bytes or its new children would exceed the limits."""
    advice = "continue in a follow-up task"
    if len(durable.steps) >= limits.STEPS_MAX:
        return Rejected(InvalidRequest.code, f"a task can have {limits.STEPS_MAX} steps: {advice}")
    if len(durable.children or ()) + children > limits.STEP_CHILDREN_MAX:
        text = f"a task can start or wait for {limits.STEP_CHILDREN_MAX} tasks: {advice}"
        return Rejected(InvalidRequest.code, text)
    if durable.step_bytes + step_bytes > limits.STEP_BYTES_MAX:
        text = (
            f"the steps of this task would take {durable.step_bytes + step_bytes} bytes, and the "
            f"limit is {limits.STEP_BYTES_MAX}: store large values elsewhere and return a reference"
        )
        return Rejected(PayloadTooLarge.code, text)
    return None


def note_rejection(durable: Durable, growth_bytes: int) -> Rejected | None:
    """Reject notes and failures that would add too much to a task."""
    size_bytes = durable.note_bytes + growth_bytes
    if size_bytes <= limits.STEP_NOTES_BYTES_MAX:
        return None
    text = (
        f"the failures and notes of this task's steps would take {size_bytes} bytes, and the "
        f"limit is {limits.STEP_NOTES_BYTES_MAX}: continue in a follow-up task"
    )
    return Rejected(PayloadTooLarge.code, text)
