"""The result of a repair's baseline dry run: which failed steps should run again."""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.repair.observed_calls import ObservedCalls


class FailureChoice(NamedTuple):
    """The recorded failures that a repair has chosen, by their positions."""

    positions_to_hide: list[int]
    """The failures that the next dry run replays as if their steps were still running."""
    positions_to_withdraw: list[int]
    """The failures whose steps run again, if no call depends on a hidden failure."""


def choose_failures(
    *,
    task_ending_failures: Sequence[StepFailure],
    subtask_ending_failures: Sequence[StepFailure],
    calls: ObservedCalls,
) -> FailureChoice:
    """Choose the failures that a repair hides in its next dry run, and those that it withdraws.

    In `gather(ship(), bill())`, both steps fail, but only "ship" ends the task. "ship" is then the
    cause, and "bill" is its sibling. The causes are always hidden and withdrawn.
    """
    causes = [
        failure for failure in task_ending_failures if _is_replayed_and_not_retried(failure, calls)
    ]
    siblings = [
        failure
        for failure in dict.fromkeys(subtask_ending_failures)  # Without duplicates, in order.
        if failure not in causes and _is_unhandled_in_its_subtask(failure, calls)
    ]
    # If no step has ended the task directly, the last sibling counts as the cause.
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
    """Return the position that the task had reached when it called the first of these steps."""
    return min([failure.note.called_after_position for failure in failures], default=0)


def _siblings_to_hide(siblings: Sequence[StepFailure], cause_called_at: int) -> list[StepFailure]:
    """Return the failures that arrived after the call of the step that has ended the task.

    A repair's dry run hides all of them together, because any one may be enough to cause a refund.

    Args:
        siblings: The failures that have ended only a subtask.
        cause_called_at: The position that the task had reached when it called that step.
    """
    return [failure for failure in siblings if failure.stored.position > cause_called_at]


def _siblings_to_withdraw(
    siblings: Sequence[StepFailure], cause_called_at: int
) -> list[StepFailure]:
    """Return the failures of steps that were called no earlier than the step that ended the task.

    A repair runs these steps again. An earlier step must stay failed, because the task has
    continued without it and may have replaced it, for example by asking a second courier.

    Args:
        siblings: The failures that have ended only a subtask.
        cause_called_at: The position that the task had reached when it called the step that ended
            the task.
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
