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

    untried_contexts: list[BaseException | None]
    """The contexts that the search has passed over, with the innermost one last."""
    causes: list[StepFailure] = field(default_factory=list[StepFailure])
    visited_ids: set[int] = field(default_factory=set[int])
    has_found_source: bool = False
    """Whether it has reached a step's failure, an error such as WaitTimeout, or an interruption."""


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
        trail = _Trail(untried_contexts=[group.__context__ for group in reversed(groups)])
        self._follow([error], trail)
        # The handler of a failed step may `raise Declined from other`, where `other` leads to no
        # step. Then try the exceptions that were being handled at the time, innermost first.
        while trail.untried_contexts and not trail.has_found_source:
            handled = trail.untried_contexts.pop()
            if isinstance(handled, Exception):
                self._follow(leaves(handled), trail)
        return trail.causes

    def recorded_causes_of_failed_subtasks(self) -> list[StepFailure]:
        """Return the recorded failures that have ended an asyncio task, directly or indirectly."""
        causes: list[StepFailure] = []
        for thrown in self._thrown:
            if isinstance(thrown.error, Exception):
                for error, *enclosing_groups in paths(thrown.error):
                    causes += self.causes_of(error, *enclosing_groups)
        return [cause for cause in causes if cause.is_recorded]

    def _follow(self, pending: list[BaseException], trail: _Trail) -> None:
        """Follow each `pending` exception back to its source, and update `trail` with the result.

        If the handler of the failed step "pay" has raised `Declined`, this goes from `Declined` to
        the step's exception, and adds the failure of "pay" to `trail.causes`.
        """
        while pending:
            error = pending.pop()
            if id(error) in trail.visited_ids:
                continue
            trail.visited_ids.add(id(error))
            failures = self._failures_by_error_id.get(id(error), [])
            is_raised_by_step = bool(failures) and not failures[0].is_cancellation
            if is_raised_by_step:
                trail.causes += failures
            elif isinstance(error, asyncio.CancelledError):  # Several steps may share it.
                trail.causes += self._cancelled_together(failures)
            else:  # Other code has raised it, so continue with its cause or context.
                context = handled_exception(error, self._received, self._thrown)
                if (replaced := _replaced_by(error, context)) is not None:
                    pending += leaves(replaced)
                    trail.untried_contexts.append(context)
            is_interruption = not isinstance(error, Exception)  # For example, CancelledError.
            if trail.causes or is_interruption or isinstance(error, _OPERATION_ERRORS):
                trail.has_found_source = True

    def _cancelled_together(self, raised_by: Sequence[StepFailure]) -> list[StepFailure]:
        """Return the cancelled operations that one CancelledError stands for.

        A timeout around `gather` or a TaskGroup cancels several operations, but only one
        CancelledError propagates.

        Args:
            raised_by: The failures of the operations that raised this very object, if any did.
        """
        if not raised_by:
            # `gather` or a TaskGroup raised a new one. Assume the latest cancelled task.
            for failure in reversed(self._received):
                if _is_uncaught_cancellation(failure):
                    return self._cancellations_up_to(failure)
            return []
        if _is_uncaught_cancellation(raised_by[0]):  # Sibling tasks may be cancelled with it.
            return self._cancellations_up_to(raised_by[0])
        return list(raised_by)  # Its asyncio task caught it, so the timeout affected no other.

    def _cancellations_up_to(self, last: StepFailure) -> list[StepFailure]:
        """Return `last` and the earlier cancellations by the same timeout, newest first.

        Those have consecutive positions, because the task received no other outcome between them.
        """
        together: list[StepFailure] = []
        for failure in reversed(self._received[: self._received.index(last) + 1]):
            is_consecutive = (
                not together or failure.stored.position + 1 == together[-1].stored.position
            )
            if not (is_consecutive and failure.is_cancellation):
                break
            together.append(failure)
            if failure.operation.is_cancelled_by_timer:
                break  # The timeout hit this one first, so earlier failures are unrelated.
        return together


def _index_by_error(received: Sequence[StepFailure]) -> dict[int, list[StepFailure]]:
    """Map the id of each exception, including those in groups, to the failures that raised it.

    If the step "order" calls the step "pay" and lets its exception through, that maps to both
    failures. If two unrelated steps raise the same object, it maps only to the later failure.
    """
    index: dict[int, list[StepFailure]] = {}
    for failure in received:
        errors_and_groups = chain.from_iterable(paths(failure.error))
        for error_id in set(map(id, errors_and_groups)):
            earlier = index.get(error_id, [])
            is_from_inner_step = (
                bool(earlier) and earlier[-1].operation.enclosing_step is failure.operation
            )
            index[error_id] = [*earlier, failure] if is_from_inner_step else [failure]
    return index


def _is_uncaught_cancellation(failure: StepFailure) -> bool:
    """Return whether a failure is a cancellation that its asyncio task has not caught."""
    task = failure.asyncio_task
    return failure.is_cancellation and task is not None and task.cancelled()


def _replaced_by(error: BaseException, context: BaseException | None) -> BaseException | None:
    """Return the exception that has led to `error`: its `__cause__`, or else `context`.

    An error of an operation has none. Suppose that the handler of the failed step "pay" waits for a
    signal, and gets WaitTimeout. If that counted as the failure of "pay", the retry could run "pay"
    again, succeed, and never finish the handler.
    """
    return None if isinstance(error, _OPERATION_ERRORS) else error.__cause__ or context
