"""Follows an exception back to the failures of steps that caused it.

If the handler of the failed step "pay" raises `Declined`, the cause is the failure of "pay". The
search follows `__cause__` and `__context__`, and ends at an error that an operation has raised, or
at an interruption.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple

from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.failures.tracebacks import true_context_of
from raftq.app.errors import CancelRequested, InvalidStep, TaskFailed, UnreadableResult, WaitTimeout
from raftq.app.errors.groups import leaves, paths

_OPERATION_ERRORS: Final = (WaitTimeout, TaskFailed, CancelRequested, UnreadableResult, InvalidStep)
"""What an operation raises, other than the failure of a step's function."""


class UngroupedError(NamedTuple):
    """An exception that is not a group, and the groups that contain it."""

    error: BaseException
    enclosing_groups: list[BaseException]
    """The innermost one is first."""


def ungroup(error: BaseException) -> Iterator[UngroupedError]:
    """Yield each member of an exception group at any depth, or `error` itself if not a group."""
    for member, *enclosing_groups in paths(error):
        yield UngroupedError(member, enclosing_groups)


@dataclass(slots=True)
class _Findings:
    """What the search has found along one chain of `__cause__` and `__context__`."""

    step_failures: list[StepFailure] = field(default_factory=list[StepFailure])
    outer_errors: list[Exception] = field(default_factory=list[Exception])
    """The errors in whose `except` blocks the exceptions of the chain were raised."""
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

    def causes_of(self, raised: UngroupedError) -> list[StepFailure]:
        """Return the nearest step failures that have led to the exception `raised.error`.

        The exception's own chain of causes may have none, as when the `except` block for a failed
        step does `raise Declined from unrelated`. The search then continues with the errors that
        the surrounding `except` blocks had caught.
        """
        # A group may itself have been raised in the `except` block for a failed step.
        group_contexts = [group.__context__ for group in raised.enclosing_groups]
        outer_errors = [context for context in group_contexts if isinstance(context, Exception)]
        errors_to_search = deque([raised.error, *outer_errors])
        visited_ids: set[int] = set()
        while errors_to_search:
            findings = self._follow_chain(errors_to_search.popleft(), visited_ids)
            if findings.step_failures:
                return findings.step_failures
            if findings.has_non_step_cause:  # For example, a WaitTimeout explains the exception.
                return []
            errors_to_search.extendleft(findings.outer_errors)
        return []

    def recorded_causes_of_failed_subtasks(self) -> list[StepFailure]:
        """Return the recorded failures that have ended a subtask, directly or through a handler."""
        causes: list[StepFailure] = []
        for exception in self._asyncio_exceptions:
            if not _is_interruption(exception.error):  # A cancelled subtask has not failed.
                for raised in ungroup(exception.error):
                    causes += self.causes_of(raised)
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
                findings.step_failures += self._failures_innermost_first(error)
                continue
            # An exception such as SystemExit or WaitTimeout occurs without any failed step.
            if _is_interruption(error) or isinstance(error, _OPERATION_ERRORS):
                findings.has_non_step_cause = True
            if isinstance(error, asyncio.CancelledError):
                findings.step_failures += self._failures_behind_cancellation(error)
                continue
            context = true_context_of(error, self._received, self._asyncio_exceptions)
            if (earlier_error := _cause_or_context_of(error, context)) is not None:
                pending += leaves(earlier_error)
                if isinstance(context, Exception):  # `raise … from` may have bypassed the context.
                    findings.outer_errors.append(context)
        return findings

    def _failures_innermost_first(self, error: BaseException) -> list[StepFailure]:
        """Return the failures of the steps that have raised this very exception object.

        There are several if a step has let the exception of a nested step propagate.
        """
        return self._failures_by_error_id.get(id(error), [])

    def _is_raised_by_failed_step(self, error: BaseException) -> bool:
        """Return whether `error` comes from a step that has failed, rather than been cancelled."""
        failures = self._failures_innermost_first(error)
        return len(failures) > 0 and not failures[0].is_cancellation

    def _failures_behind_cancellation(self, error: asyncio.CancelledError) -> list[StepFailure]:
        """Return the failures of the cancelled operations that one CancelledError stands for.

        A timeout around `gather` or a TaskGroup cancels several subtasks, but only one
        CancelledError propagates. So a cancelled subtask also stands for those cancelled with it.
        """
        if nested_failures := self._failures_innermost_first(error):
            innermost = nested_failures[0]
            if _has_cancellation_ended_asyncio_task(innermost):
                return self._cancelled_together_with(innermost)
            return list(nested_failures)  # The cancellation stayed inside one asyncio task.
        # No operation has raised `error`, so asyncio created it for the latest cancelled subtasks.
        for failure in reversed(self._received):
            if _has_cancellation_ended_asyncio_task(failure):
                return self._cancelled_together_with(failure)
        return []

    def _cancelled_together_with(self, cancellation: StepFailure) -> list[StepFailure]:
        """Return a cancellation and the earlier cancellations by the same timeout, newest first.

        A timeout around `gather` cancels several operations at once, so their outcomes have
        consecutive positions.
        """
        series = [cancellation]
        for previous in reversed(self._received[: self._received.index(cancellation)]):
            oldest = series[-1]
            is_series_complete = oldest.operation.is_first_cancelled_by_timer
            is_consecutive = previous.stored.position == oldest.stored.position - 1
            if is_series_complete or not is_consecutive or not previous.is_cancellation:
                break
            series.append(previous)
        return series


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
    """Return whether `error` is not an `Exception`, for example CancelledError or SystemExit."""
    return not isinstance(error, Exception)


def _has_cancellation_ended_asyncio_task(failure: StepFailure) -> bool:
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
