"""Decides which failed steps run again, after an exception has ended the attempt.

A step's failure *escapes* if the attempt ends with it, or with an exception that its handler has
raised. An escaped failure either stays recorded, so that the retry raises it again, or it is
*withdrawn*, so that the retry runs the step again. docs/decisions/replays.md has the reasons.
"""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

from raftq.app.durable.failures.causes import CauseSearch, ungroup
from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.failures.tracebacks import is_from_timeout
from raftq.app.errors import DoNotRetry, RetryLater
from raftq.app.errors.groups import leaves
from raftq.protocol.steps import FailedStep


class Decision(Enum):
    """What happens after a step's failure has escaped."""

    RERUN_STEP_IF_TRIES_LEFT = auto()
    """No operation has acted on the failure, so the step runs again, unless it has no try left."""
    RERUN_STEP = auto()
    """The step runs again, after `RetryLater`, or as its failure followed from a withdrawn one."""
    RERUN_STEP_WITH_WARNING = auto()
    """The step runs again, with a warning, although a lenient task has acted on its failure."""
    RETRY_KEEPING_STEP_FAILED = auto()
    """The failure stays, and the retry repeats its handler, which raised an unrelated exception."""
    END_TASK = auto()
    """The failure stays, and the task is dead, because a retry would only raise it again."""


_KEEPING_FAILURE: Final = (Decision.RETRY_KEEPING_STEP_FAILED, Decision.END_TASK)
"""The decisions that leave the failure recorded. All others run the step again."""


class Withdrawal(NamedTuple):
    """A failure that replays must not raise, so that its step runs again."""

    record: FailedStep
    may_have_been_handled: bool
    """Whether a later operation, such as a refund, may have acted on the failure."""


@dataclass(slots=True)
class Verdict:
    """The decisions for all step failures that have escaped from one attempt."""

    decisions: list[tuple[StepFailure, Decision]]
    """A failure appears once for each member of an exception group that it has led to."""

    @property
    def ends_task(self) -> bool:
        """Whether the task is dead, by a decision or because a step has used up its own tries."""
        failures_to_retry = self._failures_with(Decision.RERUN_STEP_IF_TRIES_LEFT)
        has_used_up_tries = any(failure.note.is_last_try for failure in failures_to_retry)
        return has_used_up_tries or bool(self._failures_with(Decision.END_TASK))

    def _failures_with(self, *wanted: Decision) -> list[StepFailure]:
        return [failure for failure, decision in self.decisions if decision in wanted]

    def first_step_name(self, decision: Decision) -> str | None:
        """Return the name of the first step that got `decision`, or None if no step did."""
        failures = self._failures_with(decision)
        return failures[0].stored.name if failures else None

    def failures_kept_recorded(self) -> list[StepFailure]:
        """Return the failures that have escaped, and that the next attempt raises again."""
        return self._failures_with(*_KEEPING_FAILURE)

    def failures_to_rerun(self) -> list[StepFailure]:
        """Return the failures whose steps run again in the next attempt, in order."""
        failures = {
            failure for failure, decision in self.decisions if decision not in _KEEPING_FAILURE
        }
        return sorted(failures, key=lambda failure: failure.sequence_number)

    def withdrawals(self) -> Iterator[Withdrawal]:
        """Yield the failures to withdraw, so that the next attempt runs their steps again.

        A withdrawn failure is stored to show that its step has started, but no replay raises it.
        """
        for failure in self.failures_to_rerun():
            for earlier_try in failure.operation.failed_tries:
                # The step starts again from its first try. The task never saw this try's failure.
                yield Withdrawal(earlier_try.failure, may_have_been_handled=False)
            if failure.is_recorded:  # It was recorded because the task continued after it.
                yield Withdrawal(failure.stored, may_have_been_handled=True)
            # Skip unrecorded cancellations: a large TaskGroup could use up the limit of failures.
            elif not failure.is_cancellation:
                yield Withdrawal(failure.stored, may_have_been_handled=False)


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
    verdict = Verdict(decisions=[])
    for raised in ungroup(error):
        for failure in search.causes_of(raised):
            decision = _decision_for(failure, raised.error, is_strict=is_strict)
            verdict.decisions.append((failure, decision))
    # If a step runs again, the failures that followed from its failure must not be replayed.
    failures_to_rerun = verdict.failures_to_rerun()
    for failure in _with_resulting_failures(failures_to_rerun, received):
        if failure not in failures_to_rerun:
            verdict.decisions.append((failure, Decision.RERUN_STEP))
    return verdict


def _decision_for(failure: StepFailure, raised: BaseException, *, is_strict: bool) -> Decision:
    """Decide whether a failed step runs again.

    Args:
        raised: The exception that has ended the attempt. Either the step itself has raised it, or
            an `except` block that has caught the step's exception.
    """
    is_from_except_block = raised not in leaves(failure.error)
    if is_from_except_block and isinstance(raised, RetryLater):
        return Decision.RERUN_STEP
    if not failure.is_recorded:  # No later operation has acted on the failure.
        return Decision.RERUN_STEP_IF_TRIES_LEFT
    # The task has acted on the failure, for example with a refund in its `except` block.
    if is_strict:
        # An `@app.durable` keeps the step failed. DoNotRetry, `raise` or `raise … from error` gives
        # up. Any other exception, such as a network error in the refund, retries only the block.
        has_given_up = isinstance(raised, DoNotRetry) or _is_raised_from(raised, failure)
        return Decision.END_TASK if has_given_up else Decision.RETRY_KEEPING_STEP_FAILED
    # An `@app.task` runs the step again if it can, and warns that the refund has already happened.
    if failure.note.is_last_try or (is_from_except_block and isinstance(raised, DoNotRetry)):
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
    """Return whether `error` is how `gather`, a TaskGroup or a timeout reports a cancellation."""
    return isinstance(error, asyncio.CancelledError) or is_from_timeout(error)


def _with_resulting_failures(
    failures_to_rerun: Sequence[StepFailure], received: Sequence[StepFailure]
) -> list[StepFailure]:
    """Return the failures whose steps run again, and the failures that have followed from them.

    Suppose that "pay" fails in a TaskGroup, which then cancels "ship". If "pay" runs again, the
    cancellation of "ship" must not be replayed, and neither must a later failure of "pay".

    Both arguments are sorted by `sequence_number`, the order in which the task received failures.
    """
    if not failures_to_rerun:
        return []
    first_rerun_by_step: dict[str, StepFailure] = {}
    for failure in failures_to_rerun:
        first_rerun_by_step.setdefault(failure.stored.name, failure)
    first_rerun = failures_to_rerun[0]

    def is_same_or_later_failure_of_rerun_step(failure: StepFailure) -> bool:
        first_of_step = first_rerun_by_step.get(failure.stored.name)
        if first_of_step is None:
            return False
        return failure.sequence_number >= first_of_step.sequence_number

    def is_resulting_cancellation(failure: StepFailure) -> bool:
        is_later = failure.sequence_number > first_rerun.sequence_number
        return is_later and _is_cancelled_because_of_other_operation(failure)

    return [
        failure
        for failure in received
        if is_same_or_later_failure_of_rerun_step(failure) or is_resulting_cancellation(failure)
    ]


def _is_cancelled_because_of_other_operation(failure: StepFailure) -> bool:
    """Return whether an operation was cancelled because another one ended, and not by a timer.

    If one timeout cancels several operations, this is true for all but the first of them.
    """
    return failure.is_cancellation and not failure.operation.is_first_cancelled_by_timer
