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

    def end_run_or_keep_as_failure(
        self, driver: StepDriver, operation: DurableOperation, error: BaseException
    ) -> None:
        """Prepare for the task to receive an exception that has interrupted an operation.

        Either the run ends, or the task may catch the exception, as with `asyncio.timeout`. In the
        second case the exception becomes the operation's failure, so that every replay repeats it.
        """
        self._stop_run_if_unsafe_to_continue(operation)
        self._queue_unfinished_step_if_attempt_is_failing(operation)
        if _contains_suspension(error) or self._state.is_ending:
            return  # The task cannot call another operation, so no replay needs the exception.

        self._prepare_cursor_in_case_task_calls_again(operation)
        record = operation.loaded_record
        if not _is_asyncio_cancellation(operation, error):  # For example, the task's time limit.
            self._hold_new_failure(operation, error, operation.note)
        elif record is not None and record.is_cancellation:  # An earlier run cancelled it too.
            self._failures.add_replayed_failure(operation, record, error)
        else:
            note = self._note_with_time_of_cancellation(driver, operation)
            self._hold_new_failure(operation, error, note)

    def _stop_run_if_unsafe_to_continue(self, operation: DurableOperation) -> None:
        """Mark the run as stopped if the task must not continue after an interrupted operation."""
        if self._attempt.is_lost_or_stopping:
            stop = Stop("the worker has stopped the attempt", is_abandoned=True)
            self._state.stop_unless_stopped(stop)
        elif _has_taken_signal(operation):
            # This run would never receive the signal. The next run receives it from the record.
            stop = Stop("a wait was interrupted after it had taken a signal")
            self._state.stop_unless_stopped(stop)

    def _queue_unfinished_step_if_attempt_is_failing(self, operation: DurableOperation) -> None:
        """Queue a record that a step has started, if an `@app.durable` fails during that step.

        An interrupted "charge" may have charged the card. Without a record, a later `run.patched`
        could replace that step, and charge again.
        """
        attempt_error = self._attempt_error()
        if not (attempt_error and operation.note.is_step_of_durable_task):
            return
        if operation.has_started and operation.new_record is None:  # A replayed step never starts.
            description = f"interrupted by {type(attempt_error).__qualname__}"
            self._outbox.add_unfinished(operation, description)

    def _attempt_error(self) -> BaseException | None:
        """Return the error with which the attempt is bound to fail, if there is one."""
        stop = self._state.stop
        error_of_stop = None if stop is None else stop.error
        return self._state.fatal_error or error_of_stop

    def _prepare_cursor_in_case_task_calls_again(self, operation: DurableOperation) -> None:
        """Leave the right record in the cursor, in case the task repeats an interrupted call.

        For example, a timeout cancels "pay" just after its value was recorded. If the task catches
        the timeout and calls "pay" again, it gets that value, and does not pay twice.
        """
        record = operation.loaded_record
        was_replaying_outcome = record is not None and not record.is_cancellation
        if was_replaying_outcome:
            return  # The cursor still has that outcome, and gives it to the repeated call.
        # Any recorded tries or recorded cancellation belong to the interrupted call. The repeated
        # call must not replay them a second time.
        self._cursor.consume_records(operation.name)
        if operation.new_record is not None:  # The value was recorded, but has not been returned.
            self._cursor.keep_for_next_call(operation.new_record)

    def _note_with_time_of_cancellation(
        self, driver: StepDriver, operation: DurableOperation
    ) -> Note:
        """Return a copy of a call's note that shows a replay when to expect the cancellation."""
        assert driver.turns is not None  # Only async calls are cancelled, and they have turns.
        return structs.replace(
            operation.note,
            cancelled_at_run_ms=self._attempt.elapsed_ms,
            # This is not a time, but the last received position and the event-loop iteration.
            cancellation_moment=driver.turns.cancellation_moment,
        )

    def _hold_new_failure(
        self, operation: DurableOperation, error: BaseException, note: Note
    ) -> None:
        """Give a failure the next position, and hold it until the task calls another operation."""
        operation.position = self._outbox.take_position()
        self._failures.hold(operation, error, note)


def _contains_suspension(error: BaseException) -> bool:
    """Return whether an exception is `Suspended`, or is a group that contains one."""
    return any(isinstance(leaf, Suspended) for leaf in leaves(error))


def _has_taken_signal(operation: DurableOperation) -> bool:
    """Return whether an operation is a wait that has taken a signal in this run."""
    is_wait = operation.wait is not None
    # A wait returns within its run only by taking a signal that has already arrived. Any other end
    # of a wait reaches the task in a later run.
    return is_wait and operation.new_record is not None


def _is_asyncio_cancellation(operation: DurableOperation, error: BaseException) -> bool:
    """Return whether the user's code has cancelled the asyncio task that awaits an operation.

    For example, `asyncio.timeout` cancels it. The time limit of the raftq task does not count.
    """
    if not isinstance(error, asyncio.CancelledError) or isinstance(error, TimeLimitExceeded):
        return False
    return operation.asyncio_task is not None and operation.asyncio_task.cancelling() > 0
