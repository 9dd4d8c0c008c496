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
class _Findings:
    """What the search has found along one chain of `__cause__` and `__context__`."""

    step_failures: list[StepFailure] = field(default_factory=list[StepFailure])
    handled_exceptions: list[BaseException | None] = field(
        default_factory=list[BaseException | None]
    )
    """What was being handled when each exception of the chain was raised."""
    has_non_step_cause: bool = False
    """Whether the chain has reached an error such as WaitTimeout, or an interruption."""


class CauseSearch:
    """Finds the step failures that have led to an exception.

    Creating it restores the `__context__` of the exceptions that have left asyncio tasks.

    Args:
        received: The failures of operations that the task has received in this run, in order.
        contexts: The exceptions that have ended the run's asyncio tasks.
    """

    def __init__(self, received: Sequence[StepFailure], contexts: ExceptionContexts) -> None:
        contexts.restore_original_contexts()
        self._received: Final = received
        self._asyncio_exceptions: Final = contexts.asyncio_exceptions
        self._failures_by_error_id: Final = _index_by_error(received)

    def causes_of(self, leaf: Leaf) -> list[StepFailure]:
        """Return the nearest step failures that have led to the exception `leaf.error`.

        First follow the exception's own `__cause__` and `__context__`. That may find nothing,
        as when the handler of a failed step does `raise Declined from unrelated`. The search then
        starts again from each exception that was being handled at the time.
        """
        visited_ids: set[int] = set()
        handled_around_groups = [group.__context__ for group in reversed(leaf.enclosing_groups)]
        # The last item is searched first, so the search moves outwards from `leaf.error`.
        starting_points = [*_ordinary_errors(handled_around_groups), leaf.error]
        while starting_points:
            findings = self._follow_chain(starting_points.pop(), visited_ids)
            if findings.step_failures or findings.has_non_step_cause:
                return findings.step_failures
            starting_points += _ordinary_errors(findings.handled_exceptions)
        return []

    def recorded_causes_of_failed_subtasks(self) -> list[StepFailure]:
        """Return the recorded failures that have ended a subtask, directly or through a handler."""
        causes: list[StepFailure] = []
        for exception in self._asyncio_exceptions:
            has_subtask_failed = not _is_interruption(exception.error)  # A cancelled one has not.
            if has_subtask_failed:
                for leaf in leaves_with_groups(exception.error):
                    causes += self.causes_of(leaf)
        return [cause for cause in causes if cause.is_recorded]

    def _follow_chain(self, start: BaseException, visited_ids: set[int]) -> _Findings:
        """Follow `__cause__` and `__context__` from `start` back to failed or cancelled steps.

        If the handler of the failed step "pay" has raised `Declined`, this goes from `Declined` to
        the step's exception, and finds the failure of "pay".

        Args:
            visited_ids: The exceptions to skip, as a chain may be a cycle. This adds to the set.
        """
        findings = _Findings()
        pending = leaves(start)
        while pending:
            error = pending.pop()
            if id(error) in visited_ids:
                continue
            visited_ids.add(id(error))
            if self._is_raised_by_failed_step(error):
                findings.step_failures += self._failures_with_error(error)
                continue
            if isinstance(error, asyncio.CancelledError):
                findings.step_failures += self._operations_cancelled_with(error)
            else:  # No step has raised `error`, so continue with the exception that led to it.
                context = handled_exception(error, self._received, self._asyncio_exceptions)
                if (cause_or_context := _cause_or_context_of(error, context)) is not None:
                    pending += leaves(cause_or_context)
                    findings.handled_exceptions.append(context)
            if _can_occur_without_failed_step(error):
                findings.has_non_step_cause = True
        return findings

    def _failures_with_error(self, error: BaseException) -> list[StepFailure]:
        """Return the failures of the steps that have raised this very object, innermost first.

        There are several if a step has let the exception of a nested step propagate.
        """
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
        if not failures_with_error:  # `gather` or a TaskGroup has created this CancelledError.
            return self._cancellations_by_latest_timeout()
        innermost_failure = failures_with_error[0]
        if _is_uncaught_cancellation(innermost_failure):  # Other subtasks may be cancelled too.
            return self._cancelled_by_same_timeout(innermost_failure)
        # The cancellation was caught inside its asyncio task, so it has affected no other subtask.
        return list(failures_with_error)

    def _cancellations_by_latest_timeout(self) -> list[StepFailure]:
        """Return the failures of all operations that the latest timeout around subtasks cancelled.

        Such a timeout is recognized by a cancellation that has ended its asyncio task.
        """
        for failure in reversed(self._received):
            if _is_uncaught_cancellation(failure):
                return self._cancelled_by_same_timeout(failure)
        return []

    def _cancelled_by_same_timeout(self, last_cancellation: StepFailure) -> list[StepFailure]:
        """Return a cancellation and the earlier cancellations by the same timeout, newest first.

        A timeout around `gather` cancels several operations. The task receives no other outcome
        between these cancellations, so their positions are consecutive.
        """
        failures_up_to_last = self._received[: self._received.index(last_cancellation) + 1]
        cancellations: list[StepFailure] = []
        expected_position = last_cancellation.stored.position
        for failure in reversed(failures_up_to_last):
            if failure.stored.position != expected_position or not failure.is_cancellation:
                break
            cancellations.append(failure)
            # Of the operations that one timeout cancels, only the first gets this flag.
            is_first_of_timeout = failure.operation.is_cancelled_by_timer
            if is_first_of_timeout:
                break
            expected_position -= 1
        return cancellations


def _index_by_error(received: Sequence[StepFailure]) -> dict[int, list[StepFailure]]:
    """Map the id of each exception, including those in groups, to the failures that raised it.

    If the step "order" lets the exception of its nested step "pay" propagate, the id maps to both
    failures. If two unrelated steps raise the same object, the id maps only to the later failure.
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
    """Return whether `error` is, for example, CancelledError or SystemExit."""
    return not isinstance(error, Exception)


def _ordinary_errors(exceptions: Sequence[BaseException | None]) -> list[BaseException]:
    """Return `exceptions` without None, and without interruptions such as CancelledError."""
    return [error for error in exceptions if error is not None and not _is_interruption(error)]


def _can_occur_without_failed_step(error: BaseException) -> bool:
    """Return whether an exception has a cause of its own, as WaitTimeout and SystemExit do."""
    return _is_interruption(error) or isinstance(error, _OPERATION_ERRORS)


def _is_uncaught_cancellation(failure: StepFailure) -> bool:
    """Return whether a failure is a cancellation that its asyncio task has not caught."""
    task = failure.asyncio_task
    return failure.is_cancellation and task is not None and task.cancelled()


def _cause_or_context_of(
    error: BaseException, context: BaseException | None
) -> BaseException | None:
    """Return the exception that has led to `error`: its `__cause__`, or else its `context`.

    Return None for an error that raftq raises from an operation, such as WaitTimeout. Suppose that
    the handler of the failed step "pay" gets WaitTimeout. If the timeout counted as the failure of
    "pay", the retry could run "pay" again, succeed, and never finish the handler.
    """
    return None if isinstance(error, _OPERATION_ERRORS) else error.__cause__ or context
