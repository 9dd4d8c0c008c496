"""Replaces the failure of a function with a stop, where a retry of the attempt would not help."""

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

    def stop_unless_task_is_at_fault(self, error: BaseException | None) -> None:
        """Stop the run instead of failing it, if the task itself is not at fault.

        Its replay may need other code, it may have let `CancelRequested` propagate, or it may have
        used a feature for which the nodes are too old.
        """
        is_stopped_or_interrupted = self._state.stop is not None or is_interrupt(error)
        if self._attempt.is_strict and not is_stopped_or_interrupted:
            self._stop_if_other_code_may_help(error)
        if error is None or self._state.fatal_error is not None:
            return  # The function has returned, or a fatal error replaces its exception.
        if stop := self._cancellation_or_upgrade_stop(error):
            self._state.stop_unless_stopped(stop)

    def _stop_if_other_code_may_help(self, error: BaseException | None) -> None:
        """Stop the run if its replay has failed, and could succeed with other code.

        Newer code or another branch of a patch comes first, because the first stop is kept. The
        last resort is to wait for a worker that has the class of a recorded exception.
        """
        self._missing_classes.remember_unimported_class_if_at_fault(error)
        # An earlier run that came to the last resort has already ruled out the first two.
        if not self._missing_classes.is_continuing_earlier_wait:
            self._newer_code.stop_if_replay_failed(error)
        self._missing_classes.suspend_if_class_is_missing()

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
    # An interrupt is a BaseException, such as KeyboardInterrupt. Operations raise two others.
    is_ordinary = all(
        isinstance(leaf, Exception | Suspended | CancelRequested) for leaf in leaves(error)
    )
    return not is_ordinary
