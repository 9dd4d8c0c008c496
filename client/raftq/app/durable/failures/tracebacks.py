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

from raftq.app.durable.failures.contexts import Thrown
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.run import asyncio_internals
from raftq.app.errors.groups import leaves


def handled_exception(
    error: BaseException, received: Sequence[StepFailure], thrown: Sequence[Thrown]
) -> BaseException | None:
    """Return the exception that was being handled when `error` was raised.

    That is usually `error.__context__`. But Python may skip an exception that was thrown into a
    coroutine, so the known exceptions are compared with `error` by their tracebacks.

    Args:
        received: The failures of operations in this run, oldest first.
        thrown: The exceptions that ended asyncio tasks or cancelled operations, oldest first.
    """
    context = error.__context__
    if context is None or not received:
        return context
    depths = _TracebackDepths(error)
    newest_failures = list(reversed(received))
    if is_from_timeout(error):
        return _cancellation_of_timeout(depths, context, newest_failures)
    # `error` cannot have been raised in a handler of itself, or of a group that contains it.
    newest_thrown = [other for other in reversed(thrown) if error not in leaves(other.error)]
    return _caught_by_deepest_handler(depths, context, newest_failures, newest_thrown)


def is_from_timeout(error: BaseException) -> bool:
    """Return whether an error was raised at the end of an `asyncio.timeout` block."""
    return any(frame.f_code is asyncio_internals.TIMEOUT_EXIT for frame in _frames_of(error))


def _cancellation_of_timeout(
    depths: _TracebackDepths, context: BaseException, failures: Sequence[StepFailure]
) -> asyncio.CancelledError:
    """Return the CancelledError that `asyncio.timeout` has converted, or a new one if unknown.

    Of the TimeoutError's `context` and the cancelled operations among `failures`, it is the one
    that has reached the deepest frame of the TimeoutError's traceback.
    """
    cancellations = [failure.error for failure in failures if failure.is_cancellation]
    cause = depths.deepest(context, *cancellations)
    return cause if isinstance(cause, asyncio.CancelledError) else asyncio.CancelledError()


def _caught_by_deepest_handler(
    depths: _TracebackDepths,
    context: BaseException,
    failures: Sequence[StepFailure],
    thrown: Sequence[Thrown],
) -> BaseException:
    """Return the exception that the handler which raised an error had caught.

    A caught exception has the handler's frame in its traceback, and so has the handler's error. So
    the result is the candidate that shares the deepest frame with that error.

    Args:
        depths: Measures candidates against the traceback of the handler's error.
        context: The `__context__` of that error, which is the preferred candidate.
        failures: The failures of operations, newest first.
        thrown: The exceptions that ended asyncio tasks or cancelled operations, newest first.
    """
    handler_stack = _stack_through_handler(depths, context, thrown)
    handler_depth = depths.of_frames(handler_stack)

    if depths.of_error(context) == handler_depth:
        # A timeout around asyncio tasks leaves no frames, so start at the newest cancellation.
        failures = list(dropwhile(lambda failure: not failure.is_cancellation, failures))
    candidates = [other.error for other in thrown] + [failure.error for failure in failures]
    uncancelled = [error for error in candidates if not isinstance(error, asyncio.CancelledError)]
    caught = depths.deepest(context, *uncancelled)
    if depths.of_error(caught) >= handler_depth:
        return caught

    # No known exception got that far, so a TaskGroup or a timeout raised one in their place.
    group_members = [other.error for other in thrown if other.waiting_frames == handler_stack]
    if group_members:
        return BaseExceptionGroup("", group_members)
    return depths.deepest(*candidates)


def _stack_through_handler(
    depths: _TracebackDepths, context: BaseException, thrown: Sequence[Thrown]
) -> list[FrameType]:
    """Return the list of frames that reaches deepest into the traceback that `depths` measures.

    The handler is in the deepest frame that another exception has reached, or that awaited one.
    """
    stacks = [_frames_of(context)]
    for other in thrown:
        stacks += [_frames_of(other.error), other.waiting_frames]
    return max(stacks, key=depths.of_frames)


class _TracebackDepths:
    """Measures how deep other exceptions have reached into the traceback of one error."""

    def __init__(self, error: BaseException) -> None:
        self._depths: Final = {frame: depth for depth, frame in enumerate(_frames_of(error))}

    def of_frames(self, frames: Sequence[FrameType]) -> int:
        """Return the depth of the deepest of `frames` in the traceback, or -1 if none is in it."""
        return max([self._depths.get(frame, -1) for frame in frames], default=-1)

    def of_error(self, other: BaseException) -> int:
        return self.of_frames(_frames_of(other))

    def deepest(self, *errors: BaseException) -> BaseException:
        """Return the error that has reached the deepest frame. The first one wins a tie."""
        return max(errors, key=self.of_error)


def _frames_of(error: BaseException) -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
