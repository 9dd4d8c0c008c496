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
        state = self._state
        has_ended_by_itself = state.stop is None and not is_interrupt(error)
        if self._attempt.is_strict and has_ended_by_itself:
            self._stop_for_other_code(error)
        if error is None or state.fatal_error is not None:
            return  # The function has returned, or a fatal error replaces its exception.
        if state.has_cancel_request and _is_cancel_request(error):
            state.stop_unless_stopped(
                Stop("the task is cancelled", CancelledItem(self._attempt.token))
            )
        elif stop := stop_for_upgrade(error):
            state.stop_unless_stopped(stop)

    def _stop_for_other_code(self, error: BaseException | None) -> None:
        """Stop the run if its replay has failed, and could succeed with other code.

        That may be a newer release, the other branch of a patch, or a worker that has the class of
        a recorded exception.
        """
        self._missing_classes.detect_unimported_class(error)
        # If an earlier run already waited for a class, it has found that no patch helps.
        was_waiting_for_class = self._missing_classes.missing_since() is not None
        if not was_waiting_for_class:
            self._newer_code.stop_if_replay_failed(error)
        self._missing_classes.stop_if_missing()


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
