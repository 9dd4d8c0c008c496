"""Follows an exception back to the failures of steps that caused it.

If the handler of the failed step "pay" raises `Declined`, the cause is the failure of "pay". The
search follows `__cause__` and `__context__`, and ends at an error that an operation has raised, or
at an interruption.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.failures.tracebacks import handled_exception
from raftq.app.errors import CancelRequested, InvalidStep, TaskFailed, UnreadableResult, WaitTimeout
from raftq.app.errors.groups import leaves, paths

_OPERATION_ERRORS: Final = (WaitTimeout, TaskFailed, CancelRequested, UnreadableResult, InvalidStep)
"""What an operation raises, other than the failure of a step's function."""


@dataclass(slots=True)
class _Trail:
    """The progress of the search for the causes of one exception."""

    fallbacks: list[BaseException | None]
    """The contexts that the search has passed over, with the innermost one last."""
    causes: list[StepFailure] = field(default_factory=list[StepFailure])
    visited_ids: set[int] = field(default_factory=set[int])
    has_ended: bool = False
    """Whether it has found a cause, another error of an operation, or an interruption."""


class CauseSearch:
    """Finds the step failures that have led to an exception.

    Creating it restores the `__context__` of the exceptions that have left asyncio tasks.

    Args:
        received: The failures of operations that the task has received in this run, in order.
        contexts: The exceptions that have ended the run's asyncio tasks.
    """

    def __init__(self, received: Sequence[StepFailure], contexts: ExceptionContexts) -> None:
        contexts.restore()
        self._received: Final = received
        self._thrown: Final = contexts.thrown
        self._failures_by_error_id: Final = _index_by_error(received)

    def causes_of(self, error: BaseException, *groups: BaseException) -> list[StepFailure]:
        """Return the nearest step failures in the `__cause__` and `__context__` chain of `error`.

        `groups` are the exception groups that contain `error`, innermost first.
        """
        trail = _Trail(fallbacks=[group.__context__ for group in reversed(groups)])
        self._follow([error], trail)
        # If a `from` clause or a group's member has led nowhere, try what was being handled.
        while trail.fallbacks and not trail.has_ended:
            handled = trail.fallbacks.pop()
            if isinstance(handled, Exception):
                self._follow(leaves(handled), trail)
        return trail.causes

    def recorded_causes_of_failed_branches(self) -> list[StepFailure]:
        """Return the recorded failures that have ended an asyncio task, directly or indirectly."""
        causes: list[StepFailure] = []
        for thrown in self._thrown:
            if isinstance(thrown.error, Exception):
                for error, *enclosing_groups in paths(thrown.error):
                    causes += self.causes_of(error, *enclosing_groups)
        return [cause for cause in causes if cause.is_recorded]

    def _follow(self, pending: list[BaseException], trail: _Trail) -> None:
        """Follow each `pending` exception back to step failures, and add those to `trail.causes`.

        The contexts on the way are added to `trail.fallbacks`, in case the chains lead nowhere.
        """
        while pending:
            error = pending.pop()
            if id(error) in trail.visited_ids:
                continue
            trail.visited_ids.add(id(error))
            failures = self._failures_by_error_id.get(id(error), [])
            if failures and not failures[0].is_cancellation:
                trail.causes += failures
            elif isinstance(error, asyncio.CancelledError):  # Several steps may share it.
                trail.causes += self._cancelled_together(failures)
            else:  # No step has raised it, so continue with the exception that it has replaced.
                context = handled_exception(error, self._received, self._thrown)
                if (replaced := _replaced_by(error, context)) is not None:
                    pending += leaves(replaced)
                    trail.fallbacks.append(context)
            is_interruption = not isinstance(error, Exception)
            if trail.causes or is_interruption or isinstance(error, _OPERATION_ERRORS):
                trail.has_ended = True

    def _cancelled_together(self, sources: Sequence[StepFailure]) -> list[StepFailure]:
        """Return the cancelled operations that one CancelledError stands for.

        A timeout around `gather` or a TaskGroup cancels several operations, but only one
        CancelledError propagates.

        Args:
            sources: The failures whose exception is this very CancelledError object.
        """
        if not sources:
            # `gather` or a TaskGroup raised a new one. It stands for the last cancelled task.
            for failure in reversed(self._received):
                if _has_ended_its_task(failure):
                    return self._cancellations_up_to(failure)
            return []
        if _has_ended_its_task(sources[0]):
            return self._cancellations_up_to(sources[0])
        return list(sources)  # The timeout was inside this asyncio task, and affects no other.

    def _cancellations_up_to(self, last: StepFailure) -> list[StepFailure]:
        """Return `last` and the earlier cancellations by the same timeout, newest first.

        Those have consecutive positions, because the task received no other outcome between them.
        """
        together: list[StepFailure] = []
        for failure in reversed(self._received[: self._received.index(last) + 1]):
            has_gap = together and together[-1].stored.position != failure.stored.position + 1
            if has_gap or not failure.is_cancellation:
                break
            together.append(failure)
            if failure.operation.is_cancelled_by_timer:
                break  # It is the first operation that this timeout has cancelled.
        return together


def _index_by_error(received: Sequence[StepFailure]) -> dict[int, list[StepFailure]]:
    """Map the id of each exception, including those in groups, to the failures that raised it.

    An exception that propagates through nested steps is the failure of each one. Otherwise, a later
    failure with the same object replaces the earlier ones.
    """
    index: dict[int, list[StepFailure]] = {}
    for failure in received:
        errors_and_groups = chain.from_iterable(paths(failure.error))
        for error_id in set(map(id, errors_and_groups)):
            earlier = index.get(error_id, [])
            is_from_inner_step = bool(earlier) and earlier[-1].operation.outer is failure.operation
            index[error_id] = [*earlier, failure] if is_from_inner_step else [failure]
    return index


def _has_ended_its_task(failure: StepFailure) -> bool:
    """Return whether a failure is a cancellation that its asyncio task has not caught."""
    task = failure.task
    return failure.is_cancellation and task is not None and task.cancelled()


def _replaced_by(error: BaseException, context: BaseException | None) -> BaseException | None:
    """Return the cause or context that `error` stands for, or None if an operation raised it.

    An error such as WaitTimeout leaves its `except` block unfinished. It must not count as the
    failure that the block handles, because a retry must replay that to reach the block again.
    """
    return None if isinstance(error, _OPERATION_ERRORS) else error.__cause__ or context
