"""Suspends, requeues or cancels a task instead of failing it, where a retry would not help."""

from typing import Final

from raftq.app.durable.code_changes.missing_classes import MissingClasses
from raftq.app.durable.code_changes.newer_code import NewerCode
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop, stop_for_upgrade
from raftq.app.errors import CancelRequested, Suspended
from raftq.app.errors.groups import leaves
from raftq.protocol.commands import CancelledItem


class FinalStops:
    """Decides, after the function has ended, whether to requeue, suspend or cancel the task."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        missing_classes: MissingClasses,
        newer_code: NewerCode,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._missing_classes: Final = missing_classes
        self._newer_code: Final = newer_code

    def suspend_requeue_or_cancel_if_needed(self, error: BaseException | None) -> Stop | None:
        """Store a stop, without raising, if the task should not simply fail its attempt.

        Args:
            error: What the task's function has raised, or None if it has returned.

        Returns:
            The run's stop, which may be an earlier one. None if the run simply succeeds or fails.
        """
        is_stopped_or_interrupted = self._state.stop is not None or is_interrupt(error)
        if not is_stopped_or_interrupted and self._attempt.is_strict:
            self._suspend_or_requeue_if_replay_failed(error)
        self._stop_if_cancelled_or_nodes_too_old(error)
        return self._state.stop

    def _suspend_or_requeue_if_replay_failed(self, error: BaseException | None) -> None:
        """Give an `@app.durable` whose replay has failed a chance to replay with other code.

        The task first tries the other branches of its patches, or waits for newer code. If neither
        applies, the task waits for a worker that has a missing class of a recorded exception.

        Args:
            error: What the task's function has raised, or None if it has returned.
        """
        self._store_missing_class_name_if_any(error)
        # A task that already waits for a class has ruled out other branches and newer code.
        if not self._missing_classes.is_already_waiting_for_class:
            self._newer_code.try_branches_or_suspend_if_replay_failed(error)
        if self._state.stop is None:
            self._missing_classes.suspend_if_class_is_missing()

    def _store_missing_class_name_if_any(self, error: BaseException | None) -> None:
        """Store the name of an exception class that the replay needs and this worker lacks."""
        if self._state.missing_class_name:
            return  # The replay of a failed step has already stored one.
        if class_name := self._missing_classes.find_unimported_class_to_wait_for(error):
            self._state.missing_class_name = class_name

    def _stop_if_cancelled_or_nodes_too_old(self, error: BaseException | None) -> None:
        """Cancel the task if it has raised `CancelRequested`, or requeue it for newer nodes."""
        if error is None or self._state.fatal_error is not None:
            return  # The function has returned, or a fatal error replaces its exception.
        if stop := self._cancellation_or_upgrade_stop(error):
            self._state.stop_unless_stopped(stop)

    def _cancellation_or_upgrade_stop(self, error: BaseException) -> Stop | None:
        """Return the stop for an error that means "cancelled" or "the nodes are too old"."""
        if self._state.has_cancel_request and _is_cancel_request(error):
            return Stop("the task is cancelled", CancelledItem(self._attempt.token))
        return stop_for_upgrade(error)


def _is_cancel_request(error: BaseException) -> bool:
    """Return whether an exception consists only of the task's graceful cancellation."""
    return all(isinstance(leaf, CancelRequested) for leaf in leaves(error))


def is_interrupt(error: BaseException | None) -> bool:
    """Return whether the worker or the user stopped the function, for example at its time limit."""
    if error is None:
        return False
    # An interrupt, such as KeyboardInterrupt, is not an `Exception`. Nor are `Suspended` and
    # `CancelRequested`, but operations raise those as part of an ordinary run.
    is_ordinary = all(
        isinstance(leaf, Exception | Suspended | CancelRequested) for leaf in leaves(error)
    )
    return not is_ordinary
