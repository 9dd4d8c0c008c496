"""A task queue that survives its own servers.

Everything that an ordinary program needs is here, as in `from raftq import App, TaskFailed`. Each
name is imported on first use. `raftq.client` has the low-level API for tasks of plain bytes.
"""

from importlib import import_module
from pkgutil import extend_path
from typing import TYPE_CHECKING

from raftq._aliases import install as _install_aliases

if TYPE_CHECKING:
    from raftq.app import *  # noqa: F403

    __version__: str

__path__ = extend_path(__path__, __name__)
if __spec__ is not None and len(__path__) > 1:
    # In a checkout, `raftq` is spread over three directories. Tools that search for modules must
    # not assume that this file's directory is the whole package.
    __spec__.has_location = False

_install_aliases()

# fmt: off
# ruff: noqa: F405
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


if not TYPE_CHECKING:  # Type checkers would accept any attribute.

    def __getattr__(name: str) -> object:
        if name == "__version__":
            from importlib.metadata import version

            return version("raftq")
        if name in __all__:
            return getattr(import_module("raftq.app"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, "__version__"})
