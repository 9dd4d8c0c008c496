"""Follows an exception back to the failures of steps that caused it.

If the handler of the failed step "pay" raises `Declined`, the cause is the failure of "pay". The
search follows `__cause__` and `__context__`, and ends at an error that an operation has raised, or
at an interruption.
"""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple

from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.failures.tracebacks import handled_exception
from raftq.app.errors import CancelRequested, InvalidStep, TaskFailed, UnreadableResult, WaitTimeout
from raftq.app.errors.groups import leaves, paths

_OPERATION_ERRORS: Final = (WaitTimeout, TaskFailed, CancelRequested, UnreadableResult, InvalidStep)
"""What an operation raises, other than the failure of a step's function."""


class Leaf(NamedTuple):
    """An exception that is not a group, and the groups that contain it."""

    error: BaseException
    enclosing_groups: list[BaseException]
    """The innermost one is first."""


def leaves_with_groups(error: BaseException) -> Iterator[Leaf]:
    """Yield each member of an exception group at any depth, or `error` itself if it is no group."""
    for member, *enclosing_groups in paths(error):
        yield Leaf(member, enclosing_groups)


@dataclass(slots=True)
class _Trail:
    """What the search has found along one chain of `__cause__` and `__context__`."""

    step_failures: list[StepFailure] = field(default_factory=list[StepFailure])
    handled_exceptions: list[BaseException | None] = field(
        default_factory=list[BaseException | None]
    )
    """What was being handled when each exception of the chain was raised."""
    has_other_source: bool = False
    """Whether the chain has reached an error such as WaitTimeout, or an interruption."""

    @property
    def is_dead_end(self) -> bool:
        """Whether the chain has revealed nothing about the source of the exception."""
        return not self.step_failures and not self.has_other_source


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
        self._saved_exceptions: Final = contexts.saved_exceptions
        self._failures_by_error_id: Final = _index_by_error(received)

    def causes_of(self, leaf: Leaf) -> list[StepFailure]:
        """Return the nearest step failures in an exception's `__cause__` and `__context__` chain.

        The handler of a failed step may `raise Declined from other`, where `other` leads to no
        step. The search then falls back on the exceptions that were being handled at the time.
        """
        # This is a stack, so the handlers around the outermost group are tried last.
        fallbacks = [group.__context__ for group in reversed(leaf.enclosing_groups)]
        visited_ids: set[int] = set()
        trail = self._trace_back([leaf.error], visited_ids)
        fallbacks += trail.handled_exceptions
        while trail.is_dead_end and fallbacks:
            handled = fallbacks.pop()
            if handled is not None and not _is_interruption(handled):
                trail = self._trace_back(leaves(handled), visited_ids)
                fallbacks += trail.handled_exceptions
        return trail.step_failures

    def recorded_causes_of_failed_subtasks(self) -> list[StepFailure]:
        """Return the recorded failures that have ended a subtask, directly or through a handler."""
        causes: list[StepFailure] = []
        for saved in self._saved_exceptions:
            if _is_interruption(saved.error):  # For example, it was cancelled, and has not failed.
                continue
            for leaf in leaves_with_groups(saved.error):
                causes += self.causes_of(leaf)
        return [cause for cause in causes if cause.is_recorded]

    def _trace_back(self, pending: list[BaseException], visited_ids: set[int]) -> _Trail:
        """Follow each `pending` exception back to its source, and add the path to `visited_ids`.

        If the handler of the failed step "pay" has raised `Declined`, this goes from `Declined` to
        the step's exception, and returns a trail with the failure of "pay".
        """
        trail = _Trail()
        while pending:
            error = pending.pop()
            if id(error) in visited_ids:
                continue
            visited_ids.add(id(error))
            if self._is_raised_by_failed_step(error):
                trail.step_failures += self._failures_with_error(error)
            elif isinstance(error, asyncio.CancelledError):
                trail.step_failures += self._operations_cancelled_with(error)
            else:  # Other code has raised it, so continue with the exception that led to it.
                handled = handled_exception(error, self._received, self._saved_exceptions)
                if (predecessor := _predecessor_of(error, handled)) is not None:
                    pending += leaves(predecessor)
                    trail.handled_exceptions.append(handled)
            if _is_interruption(error) or isinstance(error, _OPERATION_ERRORS):
                trail.has_other_source = True
        return trail

    def _failures_with_error(self, error: BaseException) -> list[StepFailure]:
        """Return the failure that raised this very object, then those of the steps around it."""
        return self._failures_by_error_id.get(id(error), [])

    def _is_raised_by_failed_step(self, error: BaseException) -> bool:
        """Return whether `error` comes from a step that has failed, rather than been cancelled."""
        innermost_first = self._failures_with_error(error)
        return len(innermost_first) > 0 and not innermost_first[0].is_cancellation

    def _operations_cancelled_with(self, error: asyncio.CancelledError) -> list[StepFailure]:
        """Return the failures of the cancelled operations that one CancelledError stands for.

        A timeout around `gather` or a TaskGroup cancels several operations, but only one
        CancelledError propagates.
        """
        failures_with_error = self._failures_with_error(error)
        if not failures_with_error:  # No operation has raised it, but `gather` or a TaskGroup.
            return self._latest_uncaught_cancellations()
        innermost_failure = failures_with_error[0]
        if _is_uncaught_cancellation(innermost_failure):  # Other subtasks may be cancelled too.
            return self._cancelled_by_same_timeout(innermost_failure)
        return list(failures_with_error)  # Its asyncio task caught it, so no other was affected.

    def _latest_uncaught_cancellations(self) -> list[StepFailure]:
        """Return the latest cancellation that ended an asyncio task, and those of its timeout."""
        for failure in reversed(self._received):
            if _is_uncaught_cancellation(failure):
                return self._cancelled_by_same_timeout(failure)
        return []

    def _cancelled_by_same_timeout(self, last: StepFailure) -> list[StepFailure]:
        """Return `last` and the earlier cancellations by the same timeout, newest first.

        Those have consecutive positions, because the task received no other outcome between them.
        """
        failures_up_to_last = self._received[: self._received.index(last) + 1]
        cancellations: list[StepFailure] = []
        expected_position = last.stored.position
        for failure in reversed(failures_up_to_last):
            if failure.stored.position != expected_position or not failure.is_cancellation:
                break
            cancellations.append(failure)
            if failure.operation.is_cancelled_by_timer:
                break  # The timeout hit this one first, so earlier failures are unrelated.
            expected_position -= 1
        return cancellations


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


def _is_interruption(error: BaseException) -> bool:
    """Return whether it is no ordinary error, but for example CancelledError or SystemExit."""
    return not isinstance(error, Exception)


def _is_uncaught_cancellation(failure: StepFailure) -> bool:
    """Return whether a failure is a cancellation that its asyncio task has not caught."""
    task = failure.asyncio_task
    return failure.is_cancellation and task is not None and task.cancelled()


def _predecessor_of(error: BaseException, context: BaseException | None) -> BaseException | None:
    """Return the exception that has led to `error`: its `__cause__`, or else `context`.

    An error of an operation has none. Suppose that the handler of the failed step "pay" waits for a
    signal, and gets WaitTimeout. If that counted as the failure of "pay", the retry could run "pay"
    again, succeed, and never finish the handler.
    """
    return None if isinstance(error, _OPERATION_ERRORS) else error.__cause__ or context
