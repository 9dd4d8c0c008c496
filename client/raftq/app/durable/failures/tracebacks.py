"""Finds the exception in whose handler another one was raised, where `__context__` is wrong.

Suppose that the handler of A awaits a coroutine, which catches B and raises C. If B arrived by
`throw`, as from a timeout or a failed asyncio task, Python sets the context of C to A. The
tracebacks still show the truth: B is the known exception that shares the deepest frame with C.
"""

import asyncio
import traceback
from collections.abc import Sequence
from itertools import dropwhile
from types import FrameType
from typing import Final

from raftq.app.durable.failures.contexts import AsyncioException
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.run import asyncio_internals
from raftq.app.errors.groups import leaves


def handled_exception(
    error: BaseException,
    step_failures: Sequence[StepFailure],
    asyncio_exceptions: Sequence[AsyncioException],
) -> BaseException | None:
    """Return the exception in whose `except` block `error` was raised.

    That is usually `error.__context__`. But Python may overwrite the context after a timeout or a
    failed asyncio task, with the exception of an outer `except` block. Tracebacks show the truth.

    Args:
        step_failures: The failures of operations in this run, oldest first.
        asyncio_exceptions: What has ended asyncio tasks or cancelled operations, oldest first.
    """
    context = error.__context__
    if context is None:
        return None
    if not step_failures:  # A wrong context matters only if it can hide the failure of a step.
        return context
    failures_newest_first = list(reversed(step_failures))
    if is_from_timeout(error):  # `asyncio.timeout` raises while it handles a CancelledError.
        return _cancellation_behind_timeout(error, context, failures_newest_first)
    # `error` cannot have been raised in a handler of itself, or of a group that contains it.
    others_newest_first = [
        other for other in reversed(asyncio_exceptions) if error not in leaves(other.error)
    ]
    handler = _Handler(error, context, failures_newest_first, others_newest_first)
    return handler.infer_original_exception()


def is_from_timeout(error: BaseException) -> bool:
    """Return whether an error was raised at the end of an `asyncio.timeout` block."""
    return any(frame.f_code is asyncio_internals.TIMEOUT_EXIT for frame in _frames_of(error))


def _cancellation_behind_timeout(
    timeout_error: BaseException,
    timeout_context: BaseException,
    failures_newest_first: Sequence[StepFailure],
) -> asyncio.CancelledError:
    """Return the CancelledError that `asyncio.timeout` has turned into `timeout_error`.

    The tracebacks of both exceptions include the frame with `async with asyncio.timeout(…)`.

    Args:
        timeout_context: `timeout_error.__context__`, which Python may have overwritten.
    """
    cancellations = [failure.error for failure in failures_newest_first if failure.is_cancellation]
    candidates_by_priority = [timeout_context, *cancellations]
    best_match = _Traceback(timeout_error).best_match(candidates_by_priority)
    if isinstance(best_match, asyncio.CancelledError):
        return best_match
    # The real CancelledError is lost, but a timeout always follows one, so create an equivalent.
    return asyncio.CancelledError()


class _Handler:
    """The `except` block that has raised an error, as far as tracebacks reveal it.

    If `pay()` catches B and raises C, the frame of `pay` is in both tracebacks. An exception that
    was caught further up shares only an outer frame with C. So the handler is in the deepest frame
    that the error shares with an earlier exception, or with the code that was waiting for one.

    Args:
        raised: The exception that the handler has raised.
        context: `raised.__context__`, which Python may have overwritten.
        step_failures: The failures of operations in this run, newest first.
        asyncio_exceptions: What has ended asyncio tasks or cancelled operations, newest first.
    """

    def __init__(
        self,
        raised: BaseException,
        context: BaseException,
        step_failures: Sequence[StepFailure],
        asyncio_exceptions: Sequence[AsyncioException],
    ) -> None:
        self._raised_traceback: Final = _Traceback(raised)
        self._reported_context: Final = context
        self._failures_newest_first: Final = step_failures
        self._asyncio_exceptions: Final = asyncio_exceptions
        earlier_stacks = [_frames_of(context)]
        for earlier in asyncio_exceptions:
            earlier_stacks += [_frames_of(earlier.error), earlier.waiting_frames]
        self._handler_stack: Final = max(earlier_stacks, key=self._raised_traceback.shared_depth)
        """The earlier stack that includes the handler's frame."""
        self._handler_depth: Final = self._raised_traceback.shared_depth(self._handler_stack)

    def infer_original_exception(self) -> BaseException:
        """Return the exception that has led the task into this `except` block.

        After a TaskGroup, the result is a new ExceptionGroup with the errors of its subtasks. After
        a timeout, the result is the exception that the TimeoutError has replaced.
        """
        if (caught := self._exception_caught_directly()) is not None:
            return caught
        # No known exception has reached the handler, so a TaskGroup or a timeout has replaced it.
        if group_members := self._errors_of_awaited_task_group():
            return BaseExceptionGroup("", group_members)
        return self._exception_replaced_by_timeout()

    def _exception_caught_directly(self) -> BaseException | None:
        """Return the earlier exception that has itself propagated to this `except` block, if any.

        Python's `__context__` is the answer, unless another traceback matches better.
        """
        other_errors = self._asyncio_and_step_errors(self._failures_that_may_override_context())
        non_cancellations = [
            error for error in other_errors if not isinstance(error, asyncio.CancelledError)
        ]
        best_match = self._raised_traceback.best_match([self._reported_context, *non_cancellations])
        return best_match if self._has_propagated_to_handler(best_match) else None

    def _failures_that_may_override_context(self) -> Sequence[StepFailure]:
        """Return the step failures that this block may have caught instead of `__context__`."""
        if not self._has_propagated_to_handler(self._reported_context):
            return self._failures_newest_first  # `__context__` is certainly wrong.
        # `__context__` looks right. But a timeout around subtasks overwrites it without leaving
        # frames to compare, so the failures from before a cancellation remain candidates.
        return _last_cancellation_and_older_failures(self._failures_newest_first)

    def _errors_of_awaited_task_group(self) -> list[BaseException]:
        """Return the exceptions of the subtasks whose TaskGroup this handler's code has awaited."""
        return [
            exception.error
            for exception in self._asyncio_exceptions
            if exception.waiting_frames == self._handler_stack
        ]

    def _exception_replaced_by_timeout(self) -> BaseException:
        """Return the exception, usually a CancelledError, that a timeout hid from this block."""
        errors_and_cancellations = self._asyncio_and_step_errors(self._failures_newest_first)
        return self._raised_traceback.best_match(errors_and_cancellations)

    def _asyncio_and_step_errors(self, step_failures: Sequence[StepFailure]) -> list[BaseException]:
        """Return what has ended asyncio tasks or cancelled operations, then the steps' errors."""
        asyncio_errors = [exception.error for exception in self._asyncio_exceptions]
        return asyncio_errors + [failure.error for failure in step_failures]

    def _has_propagated_to_handler(self, exception: BaseException) -> bool:
        """Return whether an exception's traceback includes the frame of this `except` block."""
        # Depth 0 is the outermost frame. An exception that missed the handler shares only callers.
        exception_depth = self._raised_traceback.shared_depth(_frames_of(exception))
        return exception_depth >= self._handler_depth


def _last_cancellation_and_older_failures(
    newest_first: Sequence[StepFailure],
) -> list[StepFailure]:
    """Return the last cancellation and the older failures, or nothing if none is a cancellation."""
    return list(dropwhile(lambda failure: not failure.is_cancellation, newest_first))


class _Traceback:
    """The frames of one error, to compare with those of others. The outermost one has depth 0."""

    def __init__(self, error: BaseException) -> None:
        frames = _frames_of(error)
        self._depth_by_frame: Final = {frame: depth for depth, frame in enumerate(frames)}

    def shared_depth(self, frames: Sequence[FrameType]) -> int:
        """Return the depth of the deepest of `frames` in this traceback, or -1 if none is in it."""
        return max([self._depth_by_frame.get(frame, -1) for frame in frames], default=-1)

    def best_match(self, candidates: Sequence[BaseException]) -> BaseException:
        """Return the candidate whose traceback shares the deepest frame with this traceback.

        If several candidates share that frame, return the first of them.
        """
        return max(candidates, key=lambda error: self.shared_depth(_frames_of(error)))


def _frames_of(error: BaseException) -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
