"""Follows an exception back to the failures of steps that caused it.

If the handler of the failed step "pay" raises `Declined`, the cause is the failure of "pay". The
search follows `__cause__` and `__context__`, and ends at an error that an operation has raised, or
at an interruption.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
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
    """Creating it restores the contexts of exceptions that have left asyncio tasks."""

    def __init__(self, received: Sequence[StepFailure], contexts: ExceptionContexts) -> None:
        contexts.restore()
        self._received: Final = received
        self._thrown: Final = contexts.thrown
        self._by_error_id: Final = _index_by_error(received)

    def causes_of(self, error: BaseException, *groups: BaseException) -> list[StepFailure]:
        """Return the nearest step failures in the chain of `error`, which is nested in `groups`."""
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
                for path in paths(thrown.error):
                    causes += self.causes_of(*path)
        return [cause for cause in causes if cause.is_recorded]

    def _follow(self, pending: list[BaseException], trail: _Trail) -> None:
        """Walk along the chains of some exceptions, and add the step failures to the trail."""
        while pending:
            error = pending.pop()
            if id(error) in trail.visited_ids:
                continue
            trail.visited_ids.add(id(error))
            failures = self._by_error_id.get(id(error), [])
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

    def _cancelled_together(self, known: Sequence[StepFailure]) -> list[StepFailure]:
        """Return the operations that one timeout has cancelled.

        `known` are the failures that raised the CancelledError. It is empty if `gather` or a
        TaskGroup raised a new one, which then stands for the last cancelled asyncio task.
        """
        if not known:
            last = next(filter(_has_ended_its_task, reversed(self._received)), None)
            return [] if last is None else self._cancellations_up_to(last)
        if _has_ended_its_task(known[0]):
            return self._cancellations_up_to(known[0])
        return list(known)  # The timeout was inside this asyncio task, and affects no other.

    def _cancellations_up_to(self, last: StepFailure) -> list[StepFailure]:
        """Collect the cancellations at adjacent positions, from `last` back to the timer's own."""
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
        for error_id in {id(error) for path in paths(failure.error) for error in path}:
            earlier = index.get(error_id, [])
            is_outer = bool(earlier) and earlier[-1].operation.outer is failure.operation
            index[error_id] = [*earlier, failure] if is_outer else [failure]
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
