"""Decides what happens to the failures of steps when an exception ends an attempt."""

import asyncio
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from raftq.app.durable.failures import FailureState, StepFailure
from raftq.app.errors import (
    CancelRequested,
    DoNotRetry,
    InvalidStep,
    RetryLater,
    TaskFailed,
    UnreadableResult,
    WaitTimeout,
)
from raftq.app.errors.groups import leaves, paths
from raftq.protocol.steps import FailedStep, RecordedStep, StepKind

_OPERATION_ERRORS: Final = (WaitTimeout, TaskFailed, CancelRequested, UnreadableResult, InvalidStep)
"""What an operation raises, other than the failure of a step's function."""
_WAIT_ERRORS: Final = {StepKind.TIMEOUT: WaitTimeout, StepKind.TASKS: TaskFailed}


@dataclass(slots=True)
class Verdict:
    states: list[tuple[StepFailure, FailureState]]
    """The final states. A failure has several if it has escaped as several members of a group."""

    @property
    def is_final(self) -> bool:
        return any(
            state is FailureState.SETTLED or (state is FailureState.ESCAPED and x.note.is_final)
            for x, state in self.states
        )

    def first_step(self, wanted: FailureState) -> str | None:
        return next((x.stored.name for x, state in self.states if state is wanted), None)

    def repeated(self) -> list[StepFailure]:
        """Return the failures whose steps run again in the next attempt, in order."""
        failures = {failure for failure, state in self.states if state is not FailureState.SETTLED}
        return sorted(failures, key=lambda failure: failure.number)

    def forgotten_records(self) -> Iterator[tuple[FailedStep, bool]]:
        """Yield each record that is no longer replayed, and whether steps may depend on it."""
        for failure in self.repeated():
            for record in failure.operation.tries:
                assert isinstance(record.stored, FailedStep)
                yield record.stored, False
            is_recorded = failure.state is FailureState.RECORDED
            if is_recorded or not failure.is_cancellation:
                yield failure.stored, is_recorded


def decide(received: Sequence[StepFailure], error: BaseException, is_strict: bool) -> Verdict:
    """Apply the rules for each failure that has escaped as `error`, or as a part of it."""
    search, verdict = _Search(received), Verdict([])
    for raised in leaves(error):
        for failure in search.causes_of(raised):
            verdict.states.append((failure, _final_state(failure, raised, is_strict)))
    causes = verdict.repeated()
    for failure in _with_consequences(causes, received):
        if failure not in causes:
            verdict.states.append((failure, FailureState.FORGOTTEN))
    return verdict


def _final_state(failure: StepFailure, raised: BaseException, is_strict: bool) -> FailureState:
    is_replaced = raised not in leaves(failure.error)
    if is_replaced and isinstance(raised, RetryLater):
        return FailureState.FORGOTTEN
    if failure.state is FailureState.HELD:
        return FailureState.ESCAPED
    if is_strict or failure.note.is_final or (is_replaced and isinstance(raised, DoNotRetry)):
        return FailureState.SETTLED
    return FailureState.HANDLED


def _with_consequences(
    forgotten: Sequence[StepFailure], received: Sequence[StepFailure]
) -> list[StepFailure]:
    """Add the later calls of the same steps, and the cancellations that they may have caused."""
    first: dict[str, float] = {}
    for failure in forgotten:
        first[failure.stored.name] = min(failure.number, first.get(failure.stored.name, inf))
    earliest = min(first.values(), default=inf)
    return [
        failure
        for failure in received
        if failure.number >= first.get(failure.stored.name, inf)
        or (_is_cancelled_by_outcome(failure) and failure.number > earliest)
    ]


def _is_cancelled_by_outcome(failure: StepFailure) -> bool:
    return failure.is_cancellation and not failure.operation.has_ended_at_rest


class _Search:
    """Follows an exception back to the failures of steps that it stands for."""

    def __init__(self, received: Sequence[StepFailure]) -> None:
        self._received: Final = received
        self._by_error: dict[int, list[StepFailure]] = {}
        for failure in received:
            for error_id in {id(error) for path in paths(failure.error) for error in path}:
                # One exception object is the failure of a step and of the steps around it.
                earlier = self._by_error.get(error_id, [])
                is_outer = bool(earlier) and earlier[-1].operation.outer is failure.operation
                self._by_error[error_id] = [*earlier, failure] if is_outer else [failure]

    def causes_of(self, error: BaseException) -> list[StepFailure]:
        causes: list[StepFailure] = []
        pending, visited = [error], set[int]()
        while pending:
            error = pending.pop()
            if id(error) in visited:
                continue
            visited.add(id(error))
            known = self._by_error.get(id(error), [])
            if known and not known[0].is_cancellation:
                causes += known
            elif isinstance(error, asyncio.CancelledError):
                causes += self._cancelled_together(known)
            elif (cause := _replaced_by(error, self._context_of(error))) is not None:
                pending += leaves(cause)
        return causes

    def _context_of(self, error: BaseException) -> BaseException | None:
        """Return the exception in whose handler `error` was raised.

        A cancellation resumes nested coroutines with `throw`. If one of them then raises, Python
        overwrites `__context__` with whatever an outer coroutine is handling. The real context is
        then a failure that has passed through a deeper frame of the error's traceback.
        """
        context = error.__context__
        if context is None or not (self._received and self._received[-1].is_cancellation):
            return context
        depths = {frame: at for at, (frame, _) in enumerate(traceback.walk_tb(error.__traceback__))}

        def depth(other: BaseException) -> int:
            frames = traceback.walk_tb(other.__traceback__)
            return max([depths.get(frame, -1) for frame, _ in frames], default=-1)

        is_timeout = isinstance(error, TimeoutError)

        def rank(failure: StepFailure) -> tuple[int, bool, int]:
            return depth(failure.error), failure.is_cancellation == is_timeout, failure.number

        deepest = max(self._received, key=rank)
        return deepest.error if depth(deepest.error) > depth(context) else context

    def _cancelled_together(self, known: Sequence[StepFailure]) -> list[StepFailure]:
        """Return the operations that one timeout cancelled, which are adjacent in the journal.

        `gather` and task groups raise a CancelledError of their own, which is not `known`.
        """
        last = next(iter(known), None) or next(
            (failure for failure in reversed(self._received) if _has_ended_its_task(failure)), None
        )
        together: list[StepFailure] = []
        for failure in reversed(self._received[: self._received.index(last) + 1] if last else ()):
            is_apart = together and together[-1].stored.position != failure.stored.position + 1
            if is_apart or not failure.is_cancellation:
                break
            together.append(failure)
            if failure.operation.has_ended_at_rest:
                break  # The timer cancelled this one first.
        return together


def _has_ended_its_task(failure: StepFailure) -> bool:
    task = failure.operation.task
    return failure.is_cancellation and task is not None and task.cancelled()


def _replaced_by(error: BaseException, context: BaseException | None) -> BaseException | None:
    """Return the exception in whose place `error` was raised.

    If an operation of a handler fails, the handler is unfinished, so a retry must reach it again.
    """
    return None if isinstance(error, _OPERATION_ERRORS) else error.__cause__ or context


def escaped_wait(last_step: RecordedStep | None, error: BaseException) -> str | None:
    """Return the name of the task's last operation, if it is a wait whose error has escaped."""
    if last_step is None or (kind := _WAIT_ERRORS.get(last_step.kind)) is None:
        return None
    return last_step.name if any(isinstance(leaf, kind) for leaf in leaves(error)) else None
