"""Decides which failed steps run again, after an exception has ended the attempt.

A step's failure *escapes* if the attempt ends with it, or with an exception that its handler has
raised. An escaped failure either stays recorded, so that the retry raises it again, or it is
*withdrawn*, so that the retry runs the step again. docs/decisions/replays.md has the reasons.
"""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from raftq.app.durable.failures.causes import CauseSearch
from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.failures.tracebacks import is_from_timeout
from raftq.app.errors import DoNotRetry, RetryLater
from raftq.app.errors.groups import leaves, paths
from raftq.protocol.steps import FailedStep


class Decision(Enum):
    """What happens after a step's failure has escaped."""

    RERUN_STEP = auto()
    """The step runs again, because no operation has acted on its failure."""
    RERUN_STEP_UNCONDITIONALLY = auto()
    """The step runs again, because of `RetryLater`, or because another such step made it fail."""
    RERUN_STEP_WITH_WARNING = auto()
    """The step runs again, with a warning, although a lenient task has acted on its failure."""
    RERUN_ONLY_HANDLER = auto()
    """The failure stays, and the retry repeats its handler, which raised an unrelated exception."""
    END_TASK = auto()
    """The failure stays, and the task is dead, because a retry would only raise it again."""


_STAYING: Final = (Decision.RERUN_ONLY_HANDLER, Decision.END_TASK)


@dataclass(slots=True)
class Verdict:
    """The decisions for all step failures that have escaped from one attempt."""

    decisions: list[tuple[StepFailure, Decision]]
    """A failure has several if it has escaped as several members of an exception group."""

    @property
    def is_final(self) -> bool:
        """Whether the task is dead, by a decision or because a step has used up its own tries."""
        # These steps would run again, unless they have reached `run.options(max_attempts=…)`.
        to_retry = self._failures_with(Decision.RERUN_STEP)
        has_used_up_tries = any(failure.note.is_last_try for failure in to_retry)
        return has_used_up_tries or bool(self._failures_with(Decision.END_TASK))

    def _failures_with(self, *wanted: Decision) -> list[StepFailure]:
        return [failure for failure, decision in self.decisions if decision in wanted]

    def first_step_name(self, decision: Decision) -> str | None:
        """Return the name of the first step with a decision, if there is one."""
        failures = self._failures_with(decision)
        return failures[0].stored.name if failures else None

    def failures_kept_recorded(self) -> list[StepFailure]:
        """Return the failures that have escaped, and that the next attempt raises again."""
        return self._failures_with(*_STAYING)

    def failures_to_rerun(self) -> list[StepFailure]:
        """Return the failures whose steps run again in the next attempt, in order."""
        failures = {failure for failure, decision in self.decisions if decision not in _STAYING}
        return sorted(failures, key=lambda failure: failure.number)

    def withdrawals(self) -> Iterator[tuple[FailedStep, bool]]:
        """Yield `(record, has_dependents)` for each failure to withdraw, so that its step reruns.

        `has_dependents` is true if a later operation, such as a refund, may have acted on the
        failure.
        """
        for failure in self.failures_to_rerun():
            for retry in failure.operation.failed_tries:
                yield retry.failure, False  # An earlier try, whose failure the task never saw.
            # A failure that is only held is included too, unless it is a mere cancellation.
            if failure.is_recorded or not failure.is_cancellation:
                yield failure.stored, failure.is_recorded


def decide(
    error: BaseException,
    received: Sequence[StepFailure],
    contexts: ExceptionContexts,
    *,
    is_strict: bool,
) -> Verdict:
    """Decide, for each step failure that has led to `error`, whether its step runs again.

    Args:
        error: The exception that has ended the attempt. Each member of a group counts separately.
        received: The failures of operations that the task has received in this run.
        contexts: The exceptions that have ended the run's asyncio tasks.
        is_strict: Whether the task is an `@app.durable`.
    """
    search = CauseSearch(received, contexts)
    verdict = Verdict([])
    for raised, *groups in paths(error):
        for failure in search.causes_of(raised, *groups):
            verdict.decisions.append((failure, _decision_for(failure, raised, is_strict)))
    # If a step runs again, the failures that followed from its failure must not be replayed.
    repeated = verdict.failures_to_rerun()
    for failure in _with_consequences(repeated, received):
        if failure not in repeated:
            verdict.decisions.append((failure, Decision.RERUN_STEP_UNCONDITIONALLY))
    return verdict


def _decision_for(failure: StepFailure, raised: BaseException, is_strict: bool) -> Decision:
    """Decide whether a step runs again after its failure has ended the attempt as `raised`."""
    # `raised` is either the step's own exception, or one that a handler of it has raised.
    is_from_handler = raised not in leaves(failure.error)
    if is_from_handler and isinstance(raised, RetryLater):
        return Decision.RERUN_STEP_UNCONDITIONALLY
    if not failure.is_recorded:  # No later operation has acted on the failure.
        return Decision.RERUN_STEP
    if is_strict:  # An `@app.durable` may have run a refund since, so the step must stay failed.
        # `raise` or `raise … from error` gives up. An unrelated error, as in the refund, does not.
        has_given_up = isinstance(raised, DoNotRetry) or _is_raised_from(raised, failure)
        return Decision.END_TASK if has_given_up else Decision.RERUN_ONLY_HANDLER
    # An `@app.task` runs the step again, unless its tries are used up or its handler gives up.
    if failure.note.is_last_try or (is_from_handler and isinstance(raised, DoNotRetry)):
        return Decision.END_TASK
    return Decision.RERUN_STEP_WITH_WARNING


def _is_raised_from(raised: BaseException, failure: StepFailure) -> bool:
    """Return whether `raised` is the failure itself, or leads to it through `from` clauses."""
    failure_error_ids = set(map(id, leaves(failure.error)))
    visited_ids: set[int] = set()
    pending = [raised]
    while pending:
        error = pending.pop()
        if id(error) in failure_error_ids:
            return True
        if failure.is_cancellation and _reports_cancellation(error):
            return True  # asyncio may replace a step's CancelledError with another exception.
        if error.__cause__ is not None and id(error) not in visited_ids:
            visited_ids.add(id(error))
            pending += leaves(error.__cause__)
    return False


def _reports_cancellation(error: BaseException) -> bool:
    """Return whether `gather`, a TaskGroup or a timeout may have raised it for a cancelled step."""
    return isinstance(error, asyncio.CancelledError) or is_from_timeout(error)


def _with_consequences(
    repeated: Sequence[StepFailure], received: Sequence[StepFailure]
) -> list[StepFailure]:
    """Return the `repeated` failures, whose steps run again, and those that followed from them.

    Suppose that "pay" fails in a TaskGroup, which then cancels "ship". If "pay" runs again, the
    cancellation of "ship" must not be replayed, and neither must a later failure of "pay". Both
    lists are in the order in which the task received the failures.
    """
    if not repeated:
        return []
    first_failure_of_step: dict[str, StepFailure] = {}
    for failure in repeated:
        first_failure_of_step.setdefault(failure.stored.name, failure)
    earliest_number = min(failure.number for failure in first_failure_of_step.values())

    affected: list[StepFailure] = []
    for failure in received:
        first = first_failure_of_step.get(failure.stored.name)
        is_of_repeated_step = first is not None and failure.number >= first.number
        is_later = failure.number > earliest_number
        if is_of_repeated_step or (is_later and _is_cancelled_by_outcome(failure)):
            affected.append(failure)
    return affected


def _is_cancelled_by_outcome(failure: StepFailure) -> bool:
    """Return whether the result of another operation, not a timer, has cancelled this one."""
    return failure.is_cancellation and not failure.operation.is_cancelled_by_timer
