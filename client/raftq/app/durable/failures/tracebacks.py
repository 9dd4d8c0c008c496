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

    That is usually `error.__context__`. But if a handler of A awaits a coroutine, which catches B
    from an asyncio task and raises `error`, Python sets the context to A. This returns B, which it
    finds by comparing tracebacks.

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
    """Return the CancelledError that `asyncio.timeout` has turned into a TimeoutError.

    It has travelled up to the `async with` block, where the TimeoutError begins. So it is the
    candidate that shares the deepest frame with the TimeoutError. If that candidate is no
    CancelledError, the result is a new one, which leads to no particular step.

    Args:
        depths: Measures candidates against the traceback of the TimeoutError.
        context: The `__context__` of the TimeoutError, which is the preferred candidate.
        failures: The failures of operations, newest first.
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
    """Return the exception that was caught by the `except` block that raised an error.

    If `pay()` catches B and raises C, the frame of `pay` is in both tracebacks. An exception that a
    caller of `pay` caught shares only an outer frame with C. So the result is the candidate that
    shares the deepest frame with the error.

    Args:
        depths: Measures candidates against the traceback of the handler's error.
        context: The `__context__` of that error, which is the preferred candidate.
        failures: The failures of operations, newest first.
        thrown: The exceptions that ended asyncio tasks or cancelled operations, newest first.
    """
    handler_frames = _frames_reaching_handler(depths, context, thrown)
    handler_depth = depths.of_frames(handler_frames)

    has_context_reached_handler = depths.of_error(context) == handler_depth
    if has_context_reached_handler:
        # Keep only the failures up to the newest cancellation. That may have come from a timeout
        # around asyncio tasks, which leaves no frames to compare.
        failures = list(dropwhile(lambda failure: not failure.is_cancellation, failures))
    candidates = [other.error for other in thrown] + [failure.error for failure in failures]
    real_errors = [error for error in candidates if not isinstance(error, asyncio.CancelledError)]
    caught = depths.deepest(context, *real_errors)
    has_reached_handler = depths.of_error(caught) >= handler_depth
    if has_reached_handler:
        return caught

    # The handler has caught what a TaskGroup or a timeout raised in place of a known exception.
    group_members = [other.error for other in thrown if other.waiting_frames == handler_frames]
    if group_members:
        return BaseExceptionGroup("", group_members)
    return depths.deepest(*candidates)  # This time, cancellations count too.


def _frames_reaching_handler(
    depths: _TracebackDepths, context: BaseException, thrown: Sequence[Thrown]
) -> list[FrameType]:
    """Return the frames of an earlier exception that include the frame of an error's handler.

    The handler is the `except` block that raised the error which `depths` measures. Python does not
    record its frame, so this takes the deepest one that the error shares with an earlier exception,
    or with the code that was waiting for one.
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
