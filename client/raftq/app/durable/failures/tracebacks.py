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

from raftq.app.durable.failures.contexts import SavedException
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.run import asyncio_internals
from raftq.app.errors.groups import leaves


def handled_exception(
    error: BaseException, received: Sequence[StepFailure], saved: Sequence[SavedException]
) -> BaseException | None:
    """Return the exception that was being handled when `error` was raised.

    That is usually `error.__context__`. But if a handler of A awaits a coroutine, which catches B
    from an asyncio task and raises `error`, Python sets the context to A. This returns B, which it
    finds by comparing tracebacks.

    Args:
        received: The failures of operations in this run, oldest first.
        saved: The exceptions that ended asyncio tasks or cancelled operations, oldest first.
    """
    context = error.__context__
    if context is None or not received:  # The search for a failed step has nothing to find.
        return context
    newest_failures = list(reversed(received))
    if is_from_timeout(error):
        return _cancellation_behind_timeout(error, context, newest_failures)
    # `error` cannot have been raised in a handler of itself, or of a group that contains it.
    newest_saved = [other for other in reversed(saved) if error not in leaves(other.error)]
    return _Handler(error, context, newest_saved).caught_exception(newest_failures)


def is_from_timeout(error: BaseException) -> bool:
    """Return whether an error was raised at the end of an `asyncio.timeout` block."""
    return any(frame.f_code is asyncio_internals.TIMEOUT_EXIT for frame in _frames_of(error))


def _cancellation_behind_timeout(
    timeout_error: BaseException, context: BaseException, newest_failures: Sequence[StepFailure]
) -> asyncio.CancelledError:
    """Return the CancelledError that `asyncio.timeout` has turned into `timeout_error`.

    It has travelled up to the `async with` block, where `timeout_error` begins, so it shares the
    deepest frame with that. `context`, the `__context__` of `timeout_error`, wins a tie.
    """
    cancellations = [failure.error for failure in newest_failures if failure.is_cancellation]
    closest = _Traceback(timeout_error).error_sharing_deepest_frame([context, *cancellations])
    if isinstance(closest, asyncio.CancelledError):
        return closest
    # The real one is lost, but a timeout always follows a cancellation, so create an equivalent.
    return asyncio.CancelledError()


class _Handler:
    """The `except` block that has raised an error, as far as tracebacks reveal it.

    If `pay()` catches B and raises C, the frame of `pay` is in both tracebacks. An exception that
    was caught further up shares only an outer frame with C. So the handler is in the deepest frame
    that the error shares with an earlier exception, or with the code that was waiting for one.

    Args:
        error: The exception that the handler has raised.
        context: The `__context__` of `error`, which may be wrong.
        newest_saved: The exceptions that ended asyncio tasks or cancelled operations, newest first.
    """

    def __init__(
        self, error: BaseException, context: BaseException, newest_saved: Sequence[SavedException]
    ) -> None:
        self._error_traceback: Final = _Traceback(error)
        self._error_context: Final = context
        self._newest_saved: Final = newest_saved
        earlier_stacks = [_frames_of(context)]
        for saved in newest_saved:
            earlier_stacks += [_frames_of(saved.error), saved.waiting_frames]
        self._stack: Final = max(earlier_stacks, key=self._error_traceback.shared_depth)
        """The earlier stack that includes the handler's frame."""

    def caught_exception(self, newest_failures: Sequence[StepFailure]) -> BaseException:
        """Return the exception that this `except` block has caught."""
        if (caught := self._caught_directly(newest_failures)) is not None:
            return caught
        # No known exception got here, so a TaskGroup or a timeout has raised one in its place.
        if group_members := self._errors_of_awaited_task_group():
            return BaseExceptionGroup("", group_members)
        # A timeout replaces a CancelledError, so those are candidates too.
        candidates = self._known_errors(newest_failures)
        return self._error_traceback.error_sharing_deepest_frame(candidates)

    def _caught_directly(self, newest_failures: Sequence[StepFailure]) -> BaseException | None:
        """Return the known exception that has itself propagated to this handler, if any has."""
        if self._was_reached_by(self._error_context):
            # `__context__` is plausible, so only doubt it for failures that a cancellation has
            # followed. That may be a timeout around subtasks, which leaves no frames to compare.
            newest_failures = _without_failures_after_last_cancellation(newest_failures)
        known_errors = self._known_errors(newest_failures)
        rivals = [error for error in known_errors if not isinstance(error, asyncio.CancelledError)]
        closest = self._error_traceback.error_sharing_deepest_frame([self._error_context, *rivals])
        return closest if self._was_reached_by(closest) else None

    def _errors_of_awaited_task_group(self) -> list[BaseException]:
        """Return the exceptions for which the handler's frame was waiting, as in a TaskGroup."""
        return [saved.error for saved in self._newest_saved if saved.waiting_frames == self._stack]

    def _known_errors(self, failures: Sequence[StepFailure]) -> list[BaseException]:
        """Return the exceptions that the handler may have caught, in order of preference."""
        saved_errors = [saved.error for saved in self._newest_saved]
        return saved_errors + [failure.error for failure in failures]

    def _was_reached_by(self, exception: BaseException) -> bool:
        """Return whether an exception has propagated as far as the handler's frame."""
        handler_depth = self._error_traceback.shared_depth(self._stack)
        return self._error_traceback.shared_depth(_frames_of(exception)) >= handler_depth


def _without_failures_after_last_cancellation(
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

    def error_sharing_deepest_frame(self, errors: Sequence[BaseException]) -> BaseException:
        """Return the error that shares the deepest frame with this one. The first wins a tie."""
        return max(errors, key=lambda error: self.shared_depth(_frames_of(error)))


def _frames_of(error: BaseException) -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
