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

    def request_if_needed(self, error: BaseException | None) -> None:
        """Request a stop if the task needs other code or newer nodes, or has been cancelled."""
        state = self._state
        if self._attempt.is_strict and state.stop is None and not is_interrupt(error):
            self._stop_for_other_code(error)
        if error is None or state.fatal is not None:
            return
        if state.has_cancel_request and _is_cancel_request(error):
            state.request_stop(Stop("the task is cancelled", CancelledItem(self._attempt.token)))
        elif stop := stop_for_upgrade(error):
            state.request_stop(stop)

    def _stop_for_other_code(self, error: BaseException | None) -> None:
        """If the replay has failed, try another branch of a patch, or wait for newer code."""
        self._missing_classes.detect_unimported_class(error)
        is_waiting_for_class = self._missing_classes.missing_since() is not None
        if not is_waiting_for_class:  # Otherwise an earlier run has found that no patch helps.
            self._newer_code.stop_if_replay_failed(error)
        self._missing_classes.stop_if_missing()


def _is_cancel_request(error: BaseException) -> bool:
    """Return whether an exception consists only of the task's graceful cancellation."""
    return all(isinstance(leaf, CancelRequested) for leaf in leaves(error))


def is_interrupt(error: BaseException | None) -> bool:
    """Return whether the worker or the user stopped the function, for example at its time limit."""
    return error is not None and not all(
        isinstance(leaf, Exception | Suspended | CancelRequested) for leaf in leaves(error)
    )
