"""Describe a task's failure to its callers and to its `on_failure` callback."""

from collections.abc import Iterable
from dataclasses import dataclass
from uuid import UUID

from raftq.app.errors.exceptions import TaskFailed
from raftq.app.errors.remote_error import RemoteError, local_exception
from raftq.client.arguments.ids import task_uuid
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import TaskStatus


@dataclass(frozen=True, slots=True)
class FailedTask:
    """The first argument of an `on_failure` callback. The fields match those of `TaskFailed`."""

    __module__ = "raftq.worker.failure"  # Stored values contain this module name.

    task_id: UUID
    state: TaskState
    began_with: UUID
    """The task that failed first: this task or one of its ancestors."""
    remote_type: str = ""
    remote_message: str = ""
    remote_traceback: str = ""

    def __str__(self) -> str:
        what = f"{self.remote_type}: {self.remote_message}".removeprefix(": ")
        return f"task {self.task_id} is {self.state}{': ' if what else ''}{what}"

    @classmethod
    def of(cls, status: TaskStatus) -> FailedTask:
        error = failure_of(status, known=())
        remote = error.remote_type, error.remote_message, error.remote_traceback
        return cls(error.task_id, error.state, error.began_with, *remote)


def failure_of(status: TaskStatus, known: Iterable[type[Exception]]) -> TaskFailed:
    """Return the exception for an unsuccessful task. Its cause may be one of the `known`
    classes."""
    task_id = task_uuid(status.id)
    text = f"task {task_id} is {status.state}"
    began_with, errors = task_id, status.errors
    if status.cause is not None:
        cause = status.cause
        began_with = task_uuid(cause.id)
        errors = [cause.error] if cause.error else []
        where = f" of queue {cause.queue!r}" if cause.queue else ""
        text += f", because task {began_with}{where} is {cause.state}"
    elif status.failures or status.crashes:
        text += f" after {status.failures} failures and {status.crashes} crashes"
    last = errors[-1] if errors else ""
    reason = RemoteError.parse(last)
    what = f"{reason.type}: {reason.message}" if reason.type else last
    text += f": {what}" if what else ""
    error = TaskFailed(text, task_id, status.state, errors, began_with)
    error.__cause__ = local_exception(reason, known)
    return error
