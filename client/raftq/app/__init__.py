"""The producer API: apps, tasks, jobs, workflows, serialization, hooks and errors.

The names in `__all__` are also available from `raftq`. They are imported on first use, so that
importing one submodule does not load the whole API.

The examples in its docstrings assume those names and the following setup, and run inside
`with app.testing() as testing`:

    app = App()

    @app.task
    def add(x: int, y: int) -> int:
        return x + y
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftq.app.application.app import App
    from raftq.app.application.declarations import shared_task
    from raftq.app.application.schedules import SavedSchedule
    from raftq.app.context import Context, current
    from raftq.app.durable.operations.signal_waits import ReceivedSignal
    from raftq.app.errors import (
        AmbiguousKeyWarning,
        ArgumentChangedWarning,
        CancelRequested,
        DoNotRetry,
        InvalidArguments,
        InvalidStep,
        InvalidTask,
        LostDataWarning,
        NotRunning,
        ResultTimeout,
        RetryLater,
        StepTimeout,
        Suspended,
        TaskFailed,
        TimeLimitExceeded,
        UnknownTaskName,
        UnreadablePayload,
        UnreadableResult,
        UnstorableResult,
        WaitTimeout,
    )
    from raftq.app.errors.failed_task import FailedTask
    from raftq.app.hooks import Failure, Hook, Outgoing
    from raftq.app.jobs.feeds import FeedItem, NotEmitted
    from raftq.app.jobs.job import Job, Jobs
    from raftq.app.serialization.secrets import Secret
    from raftq.app.tasks.batch import BatchTask
    from raftq.app.tasks.drafts import Draft
    from raftq.app.tasks.flows import Chain, Flow, Group, Signature, Step
    from raftq.app.tasks.task import BatchItem, Task
    from raftq.client import AsyncClient, Client, TaskState, backoff
    from raftq.protocol.errors import (
        Conflict,
        Forbidden,
        ForgottenTask,
        InvalidRequest,
        KeyTaken,
        NoLeader,
        OutcomeUnknown,
        PayloadTooLarge,
        QueueFull,
        RaftqError,
        RateLimited,
        UnavailableError,
        UnknownTask,
    )

# fmt: off
__all__ = [
    "AmbiguousKeyWarning", "App", "ArgumentChangedWarning", "AsyncClient", "BatchItem", "BatchTask",
    "CancelRequested", "Chain", "Client", "Conflict", "Context", "DoNotRetry", "Draft",
    "FailedTask", "Failure", "FeedItem", "Flow", "Forbidden", "ForgottenTask", "Group", "Hook",
    "InvalidArguments", "InvalidRequest", "InvalidStep", "InvalidTask", "Job", "Jobs", "KeyTaken",
    "LostDataWarning", "NoLeader", "NotEmitted", "NotRunning", "OutcomeUnknown", "Outgoing",
    "PayloadTooLarge", "QueueFull", "RaftqError", "RateLimited", "ReceivedSignal", "ResultTimeout",
    "RetryLater", "SavedSchedule", "Secret", "Signature", "Step", "StepTimeout", "Suspended",
    "Task", "TaskFailed", "TaskState", "TimeLimitExceeded", "UnavailableError", "UnknownTask",
    "UnknownTaskName", "UnreadablePayload", "UnreadableResult", "UnstorableResult", "WaitTimeout",
    "backoff", "current", "shared_task",
]
# fmt: on

_EXPORTS = {
    "raftq.app.application.app": "App",
    "raftq.app.application.declarations": "shared_task",
    "raftq.app.application.schedules": "SavedSchedule",
    "raftq.app.errors": (
        "AmbiguousKeyWarning ArgumentChangedWarning CancelRequested DoNotRetry InvalidArguments "
        "InvalidTask LostDataWarning NotRunning ResultTimeout "
        "RetryLater TaskFailed TimeLimitExceeded UnknownTaskName UnreadablePayload "
        "UnreadableResult UnstorableResult InvalidStep StepTimeout Suspended WaitTimeout"
    ),
    "raftq.app.errors.failed_task": "FailedTask",
    "raftq.app.hooks": "Failure Hook Outgoing",
    "raftq.app.jobs.feeds": "FeedItem NotEmitted",
    "raftq.app.jobs.job": "Job Jobs",
    "raftq.app.serialization.secrets": "Secret",
    "raftq.app.tasks.batch": "BatchTask",
    "raftq.app.context": "Context current",
    "raftq.app.tasks.drafts": "Draft",
    "raftq.app.durable.operations.signal_waits": "ReceivedSignal",
    "raftq.app.tasks.flows": "Chain Flow Group Signature Step",
    "raftq.app.tasks.task": "BatchItem Task",
    "raftq.client": "AsyncClient Client TaskState backoff",
    "raftq.protocol.errors": (
        "Conflict Forbidden ForgottenTask InvalidRequest KeyTaken NoLeader OutcomeUnknown "
        "PayloadTooLarge QueueFull RaftqError RateLimited UnavailableError UnknownTask"
    ),
}
_MODULE_OF = {name: module for module, names in _EXPORTS.items() for name in names.split()}

if not TYPE_CHECKING:  # Type checkers would accept any attribute.

    def __getattr__(name: str) -> object:
        if name in _MODULE_OF:
            return getattr(import_module(_MODULE_OF[name]), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
