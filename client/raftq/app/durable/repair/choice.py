"""Evaluates the first dry run of a repair: chooses the failed steps that should run again."""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.repair.observed_calls import ObservedCalls


class FailureChoice(NamedTuple):
    """The recorded failures that a repair has chosen, by their positions."""

    positions_to_hide: list[int]
    """The failures that the second dry run replays as if their steps were still running."""
    positions_to_withdraw: list[int]
    """The failures whose steps run again, if no call depends on a hidden failure."""


def choose_failures(
    *,
    task_ending_failures: Sequence[StepFailure],
    subtask_ending_failures: Sequence[StepFailure],
    calls: ObservedCalls,
) -> FailureChoice:
    """Choose the failures to hide in the second dry run, and those whose steps then run again.

    In `gather(ship(), bill())`, both steps fail, but only "ship" ends the task. "ship" is then the
    *cause*. "bill" ends only a subtask, and is a *sibling*. A cause is always in both lists. For a
    sibling, that depends on whether it failed, and was called, before or after the cause's call.
    """
    causes = [
        failure for failure in task_ending_failures if _is_replayed_and_not_retried(failure, calls)
    ]
    siblings = [
        failure
        for failure in dict.fromkeys(subtask_ending_failures)  # Without duplicates, in order.
        if failure not in causes and _is_unhandled_in_its_subtask(failure, calls)
    ]
    # There may be no cause, for example if the task raised its own error after
    # `gather(…, return_exceptions=True)`. The call of the last sibling is then used instead.
    cause_called_at = _position_at_first_call(causes or siblings[-1:])
    failures_to_hide = causes + _siblings_to_hide(siblings, cause_called_at)
    failures_to_withdraw = causes + _siblings_to_withdraw(siblings, cause_called_at)
    return FailureChoice(
        positions_to_hide=_positions_with_tries(failures_to_hide),
        positions_to_withdraw=_positions_with_tries(failures_to_withdraw),
    )


def _is_replayed_and_not_retried(failure: StepFailure, calls: ObservedCalls) -> bool:
    """Return whether a failure came from a record, and the task has not called its step again."""
    call = failure.operation
    return not call.is_new and call is calls.last_call_of_name(call.name)


def _is_unhandled_in_its_subtask(failure: StepFailure, calls: ObservedCalls) -> bool:
    """Return whether a replayed failure was followed by no other call in its asyncio task.

    Any later call there, such as a refund, may have acted on the failure.
    """
    if not _is_replayed_and_not_retried(failure, calls):
        return False
    return failure.operation is calls.last_call_of_asyncio_task(failure.asyncio_task)


def _position_at_first_call(failures: Sequence[StepFailure]) -> int:
    """Return the position of the last outcome received before any of these steps was called."""
    return min([failure.note.called_after_position for failure in failures], default=0)


def _siblings_to_hide(siblings: Sequence[StepFailure], cause_called_at: int) -> list[StepFailure]:
    """Return the siblings that failed after the call of the step that ended the task.

    They are hidden together, because any one of them may be enough to cause a refund. An earlier
    failure stays visible, because the task may need it to reach that step at all.
    """
    return [failure for failure in siblings if failure.stored.position > cause_called_at]


def _siblings_to_withdraw(
    siblings: Sequence[StepFailure], cause_called_at: int
) -> list[StepFailure]:
    """Return the siblings that were called no earlier than the step that ended the task.

    A repair runs these steps again. An earlier step must stay failed, because the task has
    continued without it and may have replaced it, for example by asking a second courier.
    """
    return [
        failure for failure in siblings if failure.note.called_after_position >= cause_called_at
    ]


def _positions_with_tries(failures: Sequence[StepFailure]) -> list[int]:
    """Return the positions of failures, and of the earlier tries of their steps.

    Withdrawing those tries too lets a step with `max_attempts` start again from its first try.
    """
    tries = [record.position for failure in failures for record in failure.operation.failed_tries]
    return tries + [failure.stored.position for failure in failures]
