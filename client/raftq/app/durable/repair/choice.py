"""The result of a repair's first dry run: which failed steps should run again."""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.repair.observed_calls import ObservedCalls


class FailureChoice(NamedTuple):
    """The recorded failures that a repair has chosen, by their positions."""

    positions_to_hide: list[int]
    """The second dry run replays the task as if the steps of these were still running."""
    positions_to_withdraw: list[int]
    """The steps of these run again if that dry run finds nothing that depends on the hidden."""


def choose_failures(
    ended_task: Sequence[StepFailure], ended_subtasks: Sequence[StepFailure], calls: ObservedCalls
) -> FailureChoice:
    """Choose the failures that have ended the task, and those of steps that ran alongside them.

    In `gather(ship(), bill())`, both steps fail, but only "ship" ends the task. Both are chosen.

    Args:
        ended_task: The recorded failures that have ended the whole task.
        ended_subtasks: The recorded failures that have ended an asyncio task that it started.
    """
    causes = [failure for failure in ended_task if _is_last_replayed_call(failure, calls)]
    siblings = [
        failure
        for failure in dict.fromkeys(ended_subtasks)  # Without duplicates, in order.
        if failure not in causes and _is_unhandled_in_its_subtask(failure, calls)
    ]
    # If no step has ended the task directly, the last one that has failed counts as the cause.
    cause_called_at = _position_at_first_call(causes or siblings[-1:])
    return FailureChoice(
        positions_to_hide=_positions_with_tries(causes + _failed_after(cause_called_at, siblings)),
        positions_to_withdraw=_positions_with_tries(
            causes + _called_since(cause_called_at, siblings)
        ),
    )


def _is_last_replayed_call(failure: StepFailure, calls: ObservedCalls) -> bool:
    """Return whether a failure came from a record, and the task has not called its step again."""
    call = failure.operation
    return not call.is_new and call is calls.last_call_of_name(call.name)


def _is_unhandled_in_its_subtask(failure: StepFailure, calls: ObservedCalls) -> bool:
    """Return whether a replayed failure was followed by no other call in its asyncio task.

    Any later call there, such as a refund, may have acted on the failure.
    """
    if not _is_last_replayed_call(failure, calls):
        return False
    return failure.operation is calls.last_call_of_asyncio_task(failure.asyncio_task)


def _position_at_first_call(failures: Sequence[StepFailure]) -> int:
    """Return the position that the task had reached when it called the first of these steps."""
    return min([failure.note.called_after_position for failure in failures], default=0)


def _failed_after(position: int, failures: Sequence[StepFailure]) -> list[StepFailure]:
    """Return the failures that the task received after the outcome at `position`."""
    return [failure for failure in failures if failure.stored.position > position]


def _called_since(position: int, failures: Sequence[StepFailure]) -> list[StepFailure]:
    """Return the failures of the steps that the task called once it had reached `position`.

    An earlier step must stay failed, because the task has continued without it and may have
    replaced it, for example by asking a second courier.
    """
    return [failure for failure in failures if failure.note.called_after_position >= position]


def _positions_with_tries(failures: Sequence[StepFailure]) -> list[int]:
    """Return the positions of failures, and of the earlier tries of their steps.

    Withdrawing those tries too lets a step with `max_attempts` start again from its first try.
    """
    tries = [record.position for failure in failures for record in failure.operation.failed_tries]
    return tries + [failure.stored.position for failure in failures]
