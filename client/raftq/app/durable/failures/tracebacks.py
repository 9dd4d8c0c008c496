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


def true_context_of(
    error: BaseException,
    step_failures: Sequence[StepFailure],
    asyncio_exceptions: Sequence[SavedException],
) -> BaseException | None:
    """Return the exception in whose `except` block `error` was raised.

    That is usually `error.__context__`. But after a timeout or a failed asyncio task, Python may
    set the context to the exception of an outer `except` block, so the context must be verified.

    Args:
        step_failures: The failures of operations in this run, oldest first.
        asyncio_exceptions: The errors of subtasks and of cancelled operations, oldest first.
    """
    context = error.__context__
    if context is None:
        return None
    if not step_failures:  # A wrong context matters only if it can hide the failure of a step.
        return context
    failures_newest_first = list(reversed(step_failures))
    if is_from_timeout(error):  # The true context of a TimeoutError is a CancelledError.
        return _cancellation_behind_timeout(error, context, failures_newest_first)
    # `error` cannot have been raised in a handler of itself, or of a group that contains it.
    possible_contexts = [
        saved for saved in reversed(asyncio_exceptions) if error not in leaves(saved.error)
    ]
    except_block = _ExceptBlock(error, context, failures_newest_first, possible_contexts)
    return except_block.infer_caught_exception()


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


class _ExceptBlock:
    """The `except` block that has raised an error, as far as tracebacks reveal it.

    If `pay()` catches B and raises C, the frame of `pay` is in both tracebacks. An exception that
    was caught further up shares only an outer frame with C. So the block is in the deepest frame
    that the error shares with an earlier exception, or with the code that was waiting for one.

    Args:
        raised: The exception that the block has raised.
        context: `raised.__context__`, which Python may have overwritten.
        step_failures: The failures of operations in this run, newest first.
        asyncio_exceptions: The errors of subtasks and of cancelled operations, newest first.
    """

    def __init__(
        self,
        raised: BaseException,
        context: BaseException,
        step_failures: Sequence[StepFailure],
        asyncio_exceptions: Sequence[SavedException],
    ) -> None:
        self._raised_traceback: Final = _Traceback(raised)
        self._python_context: Final = context
        self._failures_newest_first: Final = step_failures
        self._asyncio_exceptions: Final = asyncio_exceptions
        earlier_stacks = [_frames_of(context)]
        for earlier in asyncio_exceptions:
            earlier_stacks += [_frames_of(earlier.error), earlier.waiting_frames]
        self._block_stack: Final = max(earlier_stacks, key=self._raised_traceback.shared_depth)
        """The earlier stack that includes the frame of this `except` block."""
        self._block_depth: Final = self._raised_traceback.shared_depth(self._block_stack)

    def infer_caught_exception(self) -> BaseException:
        """Return the exception that has led the task into this `except` block.

        That is normally the saved exception that shares the deepest frame with the block's error.
        A TaskGroup or a timeout raises a new exception, so this returns the errors behind that one.
        """
        best_match = self._raised_traceback.best_match(self._errors_that_block_may_have_caught())
        if self._has_propagated_to_block(best_match):
            return best_match
        # If the block's code was awaiting a TaskGroup, it has caught the errors of the subtasks.
        errors_of_awaited_subtasks = [
            saved.error
            for saved in self._asyncio_exceptions
            if saved.waiting_frames == self._block_stack
        ]
        if errors_of_awaited_subtasks:
            return BaseExceptionGroup("", errors_of_awaited_subtasks)
        # Otherwise, the block has caught a TimeoutError. Return the error that it has replaced.
        known_errors = [saved.error for saved in self._asyncio_exceptions]
        known_errors += [failure.error for failure in self._failures_newest_first]
        return self._raised_traceback.best_match(known_errors)

    def _errors_that_block_may_have_caught(self) -> list[BaseException]:
        """Return Python's `__context__`, and the errors of subtasks and steps as alternatives."""
        failures = self._failures_newest_first
        if self._has_propagated_to_block(self._python_context):
            # The context is plausible, unless a timeout has overwritten it. The true context then
            # precedes that timeout, so skip the failures after the latest cancellation.
            failures = list(dropwhile(lambda failure: not failure.is_cancellation, failures))
        alternatives = [saved.error for saved in self._asyncio_exceptions]
        alternatives += [failure.error for failure in failures]
        # A timeout replaces its CancelledError with a TimeoutError before the block can catch it.
        return [
            self._python_context,
            *[error for error in alternatives if not isinstance(error, asyncio.CancelledError)],
        ]

    def _has_propagated_to_block(self, exception: BaseException) -> bool:
        """Return whether an earlier exception has passed through the frame of this `except` block.

        Depths are indexes into the traceback of the error that the block has raised, outermost
        frame first. An exception that missed the block shares only frames of a lower depth.
        """
        return self._raised_traceback.shared_depth(_frames_of(exception)) >= self._block_depth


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
