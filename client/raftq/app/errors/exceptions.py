"""The exceptions that tasks raise, and those that an App raises to its callers and tasks."""

import asyncio
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from raftq.app.errors.groups import never_retried, represents_group
from raftq.app.errors.mro_internals import WithoutException
from raftq.app.errors.remote_error import RemoteError
from raftq.client.arguments.iterables import strings
from raftq.client.arguments.times import Duration, milliseconds
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge, RaftqError
from raftq.protocol.fields import TaskState

_WORKER_MODULE: Final = "raftq.worker"
_ERRORS_MODULE: Final = "raftq.worker.errors"
"""Qualified exception names are stored in error texts and compared by released programs, so these
classes keep the `__module__` under which they were released."""
_CODECS_MODULE: Final = "raftq.codecs"


class InvalidTask(InvalidRequest):
    """A task's declaration is invalid. This is raised at the declaration or on first use."""

    __module__ = _ERRORS_MODULE


class InvalidArguments(InvalidRequest, TypeError):
    """The arguments do not match the task or cannot be encoded. `argument` names the bad one.

    This is also a TypeError, which is what a direct call with wrong arguments raises.
    """

    __module__ = _ERRORS_MODULE

    def __init__(self, message: str, argument: str | None = None) -> None:
        super().__init__(message, argument=argument)
        self.argument: Final = argument


@never_retried
class UnstorableResult(InvalidArguments, PayloadTooLarge):
    """A task's result cannot be stored because of its type or size.

    The task is dead immediately, because a retry would repeat its side effects and fail again.
    """

    __module__ = _ERRORS_MODULE

    def __init__(self, task: str, problem: str) -> None:
        super().__init__(
            f"the result of task {task!r} {problem}. The function ran to its end, so it is not "
            "run again"
        )


class UnknownTaskName(InvalidRequest):
    """A payload names a task that this App does not have."""

    __module__ = _ERRORS_MODULE


class UnreadablePayload(InvalidRequest):
    """A payload was not written by an App, or not for this task."""

    __module__ = _ERRORS_MODULE


class UnreadableResult(RaftqError):
    """A stored result does not match the task's return annotation. `raw` holds its bytes."""

    __module__ = _ERRORS_MODULE
    code = "unreadable_result"

    def __init__(self, message: str, raw: bytes) -> None:
        super().__init__(message)
        self.raw: Final = raw


class CodecError(RaftqError):
    """An App's codecs could not store or read a value.

    If this concerns a task's own arguments, steps or result, the task's code never receives it.
    The attempt fails instead, and is retried regardless of `retry_for` and `fail_on`.
    """

    __module__ = _CODECS_MODULE
    code = "codec_error"


class StoreUnavailable(CodecError):
    """The store of `Offload` is unreachable or has rejected a request. It is safe to retry."""

    __module__ = _CODECS_MODULE
    code = "store_unavailable"


class UndecodableValue(CodecError):
    """A stored value needs a key or a codec that this App lacks, or it is changed or missing.

    The value stays as it is, so it can be read once the cause is fixed.
    """

    __module__ = _CODECS_MODULE
    code = "undecodable_value"


class NotRunning(InvalidRequest):
    """`current()` was called outside a running task."""

    __module__ = _ERRORS_MODULE


class ResultTimeout(RaftqError, TimeoutError):
    """The task did not finish in time, but it is not cancelled. `state` is its last known state."""

    __module__ = _ERRORS_MODULE
    code = "result_timeout"

    def __init__(self, message: str, task_id: UUID, state: TaskState | None) -> None:
        super().__init__(message, task_id=str(task_id), state=state)
        self.task_id: Final = task_id
        self.state: Final = state

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.message, self.task_id, self.state), vars(self)


@represents_group
class TaskFailed(RaftqError):
    """The task finished without a result: it is dead, cancelled or expired.

    Example:
        >>> @app.task
        ... def charge() -> None:
        ...     raise DoNotRetry("card declined")
        >>> job = charge.enqueue()
        >>> _ = testing.run_one()
        >>> try:
        ...     job.result()
        ... except TaskFailed as error:
        ...     print(error.state, error.remote_message)
        dead card declined

    Attributes:
        remote_type, remote_message, remote_traceback: The last attempt's exception, as strings.
        reasons: All stored error texts, oldest first.
        began_with: The id of the task that failed first. If this task was cancelled because an
            ancestor did not succeed, this and the attributes above describe that ancestor.
    """

    __module__ = _ERRORS_MODULE
    code = "task_failed"

    def __init__(
        self,
        message: str,
        task_id: UUID,
        state: TaskState,
        reasons: Sequence[str] = (),
        began_with: UUID | None = None,
    ) -> None:
        super().__init__(message, task_id=str(task_id), state=state)
        self.task_id: Final = task_id
        self.began_with: Final = began_with or task_id
        self.state: Final = state
        self.reasons: Final = strings("reasons", reasons)
        last = RemoteError.parse(self.reasons[-1]) if self.reasons else RemoteError("", "")
        self.remote_type: Final = last.type
        self.remote_message: Final = last.message
        self.remote_traceback: Final = last.traceback

    @property
    def cause(self) -> BaseException | None:
        """The last attempt's exception, if its class is built in or in `remote_exceptions`."""
        return self.__cause__


@never_retried
class InvalidStep(InvalidRequest):
    """A durable step is used wrongly or exceeds a limit.

    The task is dead immediately, because a retry would fail in the same way. It keeps its earlier
    steps, so it can be retried once the cause is fixed.
    """

    __module__ = _ERRORS_MODULE


@never_retried
class WaitTimeout(RaftqError, TimeoutError):
    """`wait_signal`, `join` or `first` reached its timeout.

    The timeout is recorded as a step, so every replay raises it too. If the task does not catch it,
    the task is dead immediately, and retrying the dead task starts the wait again.
    """

    __module__ = _ERRORS_MODULE
    code = "wait_timeout"


class StepTimeout(RaftqError, TimeoutError):
    """A step's function did not finish within the `timeout` of `run.options`.

    This is an ordinary failure of the step, so it is retried. The function was cancelled or
    interrupted, but a request that it had already sent may still take effect.
    """

    __module__ = _ERRORS_MODULE
    code = "step_timeout"


class Suspended(BaseException):
    """Unwinds a durable task that waits, or whose lease has ended. Let it propagate.

    It is not an `Exception`, so `except Exception` does not catch it, but `finally` blocks run.
    """

    __module__ = _ERRORS_MODULE


class CancelRequested(BaseException):
    """A wait raises this once after `job.cancel(grace=…)`. Clean up, and let it propagate.

    The handler may run steps and waits. The task is cancelled when the exception escapes, or when
    the grace period ends. It is not an `Exception`, so that `except Exception` does not hide it.
    """

    __module__ = _ERRORS_MODULE


@represents_group
class RetryLater(Exception):
    """Raise this in a task to fail the attempt and choose when it is retried.

    Example:
        >>> @app.task
        ... def poll() -> None:
        ...     raise RetryLater("not ready", delay="1m")
        >>> _ = poll.enqueue()
        >>> print(testing.run_one().state)
        scheduled

    Args:
        reason: The text that is stored with the attempt. Empty by default.
        delay: The time until the retry. Defaults to the task's backoff.
    """

    __module__ = _WORKER_MODULE

    def __init__(self, reason: str = "", delay: Duration | None = None) -> None:
        super().__init__(reason)
        self.delay_ms: Final = None if delay is None else milliseconds(delay)


@never_retried
class DoNotRetry(Exception):
    """Raise this in a task when a retry cannot succeed. The task is dead immediately."""

    __module__ = _WORKER_MODULE


class TimeLimitExceeded(Exception):
    """The attempt exceeded its `timeout` and was stopped. This counts as a failure."""

    __module__ = _WORKER_MODULE


class LimitReached(TimeLimitExceeded, asyncio.CancelledError, metaclass=WithoutException):
    """Raised in a task's code at its time limit."""

    __module__ = TimeLimitExceeded.__module__
    __qualname__ = TimeLimitExceeded.__qualname__

    def __str__(self) -> str:
        return "the attempt has reached its time limit"


class RunFailed(Exception):
    """Raised by an executor for an attempt that failed elsewhere, such as in a child process.

    `text` is stored unchanged, `delay_ms` overrides the backoff, and `is_final` prevents retries.
    """

    __module__ = _ERRORS_MODULE

    def __init__(self, text: str, delay_ms: int | None = None, is_final: bool = False) -> None:
        super().__init__(text)
        self.text = text
        self.delay_ms = delay_ms
        self.is_final = is_final
