"""The exceptions with which a handler reports an outcome other than a result.

`failed` converts the exception of a task's function to the failure that the cluster records.
"""

import asyncio
import contextlib
from pathlib import Path
from types import TracebackType
from typing import Final

from raftq.app.durable.run.stops import Suspension
from raftq.app.errors import LimitReached, RunFailed, TimeLimitExceeded
from raftq.app.errors.groups import leaves
from raftq.app.errors.remote_error import RemoteError, type_name, with_own_paths
from raftq.app.serialization.secrets import NO_SECRETS, SecretMask
from raftq.app.tasks.retry_rules import ALWAYS, RetryRules, terms
from raftq.protocol.commands import SuspendItem


class Interrupted(BaseException):
    """Raised in a task's code to stop it. It is not an Exception, because tasks must not catch
    it."""

    __module__ = "raftq.worker.executors.timed_run"  # Older workers expect this name from a child.


class StillRunning(RunFailed):
    """The attempt exceeded its time limit, and only the exit of the process can stop it.

    The worker stops and records this failure last. It holds the lease until then, so that no other
    attempt runs at the same time. With `is_crash` it is recorded as a crash, because another item
    of its batch may be the cause.
    """

    def __init__(self, text: str, is_crash: bool = False) -> None:
        super().__init__(text)
        self.is_crash: Final = is_crash


class RunCrashed(Exception):
    """The process that ran the attempt died. Crashes are counted separately from failures."""


class LeaseEnded(Exception):
    """The handler ended the lease itself, for example by confirming the task. Nothing is
    recorded."""


class ChildStartupFailed(Exception):
    """No child process can import the App, so the attempt never started. A newer worker may
    succeed.

    If the error is that of an earlier child, `retry_seconds` is the time until the next try.
    """

    def __init__(self, *args: object, retry_seconds: float | None = None) -> None:
        super().__init__(*args)
        self.retry_seconds: Final = retry_seconds


class RequeueTask(Exception):
    """This worker cannot run the task, but another one may. No attempt is used up.

    `is_known` suppresses the log line, because the reason is expected or was already logged.
    """

    def __init__(self, reason: str, delay_seconds: float = 0.0, is_known: bool = False) -> None:
        super().__init__(reason)
        self.delay_seconds: Final = delay_seconds
        self.is_known: Final = is_known


class RunStopped(RequeueTask):
    """A durable task has unwound, to end its lease with `suspension` or else to be requeued."""

    def __init__(
        self, reason: str, suspension: Suspension | None, delay_seconds: float = 0.0
    ) -> None:
        super().__init__(reason, delay_seconds, is_known=True)
        self.suspension: Final = suspension

    @property
    def waits_for_upgrade(self) -> bool:
        """Whether the task needs newer nodes. No other stop has a delay."""
        return self.delay_seconds > 0

    @property
    def wait_name(self) -> str | None:
        """The step at which the task is suspended, if it waits."""
        return self.suspension.name if isinstance(self.suspension, SuspendItem) else None


_INTERNAL_PATHS: Final = tuple(
    str(Path(__file__).parents[2] / package) for package in ("app", "worker")
)
_INTERRUPT_TYPES: Final = frozenset(
    type_name(kind) for kind in (Interrupted, LimitReached, asyncio.CancelledError)
)
"""The errors of an attempt that merely obeyed an interrupt."""


def failed(
    error: BaseException, retrying: RetryRules = ALWAYS, secrets: SecretMask = NO_SECRETS
) -> RunFailed:
    """Convert an exception to a failure, without the worker's own frames in its traceback.

    `secrets` are masked before the text is truncated.
    """
    error = _without_group(error)
    calls = error.__traceback__
    while calls is not None and calls.tb_next is not None and _is_internal(calls):
        calls = calls.tb_next
    recorded = RemoteError.of(error.with_traceback(calls)).masked(secrets.text)
    return RunFailed(recorded.text, *terms(error, retrying))


def _without_group(error: BaseException) -> BaseException:
    """Unwrap `LimitReached` from the exception group of a `TaskGroup` that has no other error."""
    members = leaves(error)
    return members[0] if all(isinstance(leaf, LimitReached) for leaf in members) else error


def _is_internal(calls: TracebackType) -> bool:
    path = calls.tb_frame.f_code.co_filename
    return path.startswith(_INTERNAL_PATHS) or path == contextlib.__file__


def after_time_limit(error: BaseException, seconds: float, secrets: SecretMask) -> BaseException:
    """Return the outcome of an attempt that raised `error` after its time limit interrupted it.

    That is a time-limit failure, unless the attempt failed with a more specific error, or has
    caught the interrupt and continued to a durable wait.
    """
    if isinstance(error, RunStopped) and error.suspension is not None:
        return error
    if not isinstance(error, RunFailed):
        where = RemoteError.of(error).masked(secrets.text).traceback
        return RunFailed(time_limit_text(seconds, where))
    remote = RemoteError.parse(error.text)
    if isinstance(error, StillRunning) or remote.type not in _INTERRUPT_TYPES:
        return error  # The attempt could not be stopped, or raised an error of its own.
    return RunFailed(time_limit_text(seconds, remote.traceback))


def time_limit_text(seconds: float, where: str) -> str:
    """Return the error text of an attempt that was stopped at the traceback `where`."""
    message = f"the run was stopped at its time limit of {seconds:g} s"
    return RemoteError(type_name(TimeLimitExceeded), message, with_own_paths(where)).text


def is_time_limit_failure(error: RunFailed) -> bool:
    """Return whether an attempt failed because it was stopped at its time limit."""
    return RemoteError.parse(error.text).type == type_name(TimeLimitExceeded)
