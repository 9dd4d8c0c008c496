"""Handles an exception that ends an operation before it has an outcome.

That is usually a cancellation by the task, its time limit, or the end of the run.
"""

import asyncio
from typing import Final

from msgspec import structs

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.notes import Note
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.errors import Suspended, TimeLimitExceeded
from raftq.app.errors.groups import leaves


class Interruptions:
    """Keeps what a replay must know about an operation that was interrupted."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        cursor: ReplayCursor,
        failures: Failures,
        outbox: RecordOutbox,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._cursor: Final = cursor
        self._failures: Final = failures
        self._outbox: Final = outbox

    def hold_unless_run_ends(
        self, driver: StepDriver, operation: DurableOperation, error: BaseException
    ) -> None:
        """Keep an interruption as the operation's failure, unless it ends the run.

        For example, `asyncio.timeout` cancels a step, and the task catches that and continues. A
        replay must then take the same path.
        """
        self._stop_run_if_task_must_not_continue(operation)
        self._record_unfinished_step_if_attempt_fails(operation)
        is_suspension = any(isinstance(leaf, Suspended) for leaf in leaves(error))
        if self._state.is_ending or is_suspension:
            return  # The task cannot continue, so it cannot act on the interruption.
        self._keep_undelivered_outcome(operation)
        if _is_asyncio_cancellation(operation, error):
            self._add_cancellation(driver, operation, error)
        else:  # For example, the task's time limit.
            self._hold_failure(operation, error, operation.note)

    def _stop_run_if_task_must_not_continue(self, operation: DurableOperation) -> None:
        """Mark the run as stopped if it would be unsafe to catch the interruption and continue."""
        if self._attempt.is_lost_or_stopping:
            stop = Stop("the worker has stopped the attempt", is_abandoned=True)
            self._state.stop_unless_stopped(stop)
        elif _has_taken_signal(operation):  # The next run receives it, so it is not lost.
            stop = Stop("a wait was interrupted after it had taken a signal")
            self._state.stop_unless_stopped(stop)

    def _record_unfinished_step_if_attempt_fails(self, operation: DurableOperation) -> None:
        """Record that a step has started, if the attempt of a strict task fails during it.

        An interrupted "charge" may have charged the card. Without a record, a later `run.patched`
        could replace that step, and charge again.
        """
        attempt_error = self._attempt_error()
        has_recorded_value = operation.new_record is not None
        is_unfinished = operation.has_started and not has_recorded_value
        if attempt_error and operation.note.is_strict_step and is_unfinished:
            text = f"interrupted by {type(attempt_error).__qualname__}"
            self._outbox.add_unfinished(operation, text)

    def _attempt_error(self) -> BaseException | None:
        """Return the error with which the attempt is bound to fail, if there is one."""
        stop = self._state.stop
        error_of_stop = None if stop is None else stop.error
        return self._state.fatal_error or error_of_stop

    def _keep_undelivered_outcome(self, operation: DurableOperation) -> None:
        """Keep the outcome that an interrupted call did not return, in case the task calls again.

        For example, a timeout cancels "pay" just after its value was recorded. If the task catches
        that and calls "pay" again, it gets the value, and does not pay twice.
        """
        record = operation.loaded_record
        was_replaying_outcome = record is not None and not record.is_cancellation
        if was_replaying_outcome:
            return  # The cursor still has that record, and gives it to the next call.
        # This call has used up its failed tries, and its recorded cancellation if it has one.
        self._cursor.consume_records(operation.name)
        if operation.new_record is not None:  # This run has just recorded its value.
            self._cursor.keep_for_next_call(operation.new_record)

    def _add_cancellation(
        self, driver: StepDriver, operation: DurableOperation, error: BaseException
    ) -> None:
        """Add a cancellation to this run's failures, either as a replayed one or as a new one."""
        record = operation.loaded_record
        if record is not None and record.is_cancellation:  # An earlier run has cancelled it too.
            self._failures.add_replayed_failure(operation, record, error)
        else:
            self._hold_failure(operation, error, self._note_with_cancellation(driver, operation))

    def _note_with_cancellation(self, driver: StepDriver, operation: DurableOperation) -> Note:
        """Return a copy of a call's note that shows a replay when to expect its cancellation."""
        assert driver.turns is not None  # Only async calls are cancelled, and they have turns.
        return structs.replace(
            operation.note,
            cancelled_at_run_ms=self._attempt.elapsed_ms,
            cancellation_moment=driver.turns.cancellation_moment,
        )

    def _hold_failure(self, operation: DurableOperation, error: BaseException, note: Note) -> None:
        """Keep a new failure in memory. It is recorded once the task calls another operation."""
        operation.position = self._outbox.take_position()
        self._failures.hold(operation, error, note)


def _has_taken_signal(operation: DurableOperation) -> bool:
    """Return whether an operation is a wait that has taken a signal in this run.

    Only then does a wait have a new record. Any other end is recorded while the task is suspended.
    """
    return operation.wait is not None and operation.new_record is not None


def _is_asyncio_cancellation(operation: DurableOperation, error: BaseException) -> bool:
    """Return whether the user's code has cancelled the asyncio task that awaits an operation.

    For example, `asyncio.timeout` does that. The time limit of the raftq task does not count.
    """
    if not isinstance(error, asyncio.CancelledError) or isinstance(error, TimeLimitExceeded):
        return False
    return operation.asyncio_task is not None and operation.asyncio_task.cancelling() > 0
