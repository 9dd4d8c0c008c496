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

    def handle(self, driver: StepDriver, operation: DurableOperation, error: BaseException) -> None:
        """Keep an interruption as the operation's failure, unless it ends the run.

        For example, `asyncio.timeout` cancels a step, and the task catches that and continues. A
        replay must then take the same path.
        """
        self._stop_if_cannot_continue(operation)
        self._record_if_unfinished(operation)
        is_suspension = any(isinstance(leaf, Suspended) for leaf in leaves(error))
        if not (self._state.is_ending or is_suspension):
            self._prepare_next_call(operation)
            self._hold_as_failure(driver, operation, error)

    def _stop_if_cannot_continue(self, operation: DurableOperation) -> None:
        """End the run if the task must not catch the interruption and continue."""
        if self._attempt.is_lost_or_stopping:
            self._state.stop_unless_stopped(
                Stop("the worker has stopped the attempt", is_abandoned=True)
            )
        has_taken_signal = operation.wait is not None and operation.new_record is not None
        if has_taken_signal:  # The signal is recorded, so the next run receives it.
            self._state.stop_unless_stopped(
                Stop("a wait was interrupted after it had taken a signal")
            )

    def _record_if_unfinished(self, operation: DurableOperation) -> None:
        """Record that a step has started, if the attempt of a strict task fails during it.

        An interrupted "charge" may have charged the card. Without a record, a later `run.patched`
        could replace that step, and charge again.
        """
        stop = self._state.stop
        attempt_error = self._state.fatal_error or (stop and stop.error)
        is_strict_step = operation.note.is_strict_step
        has_begun = operation.began_at != 0
        is_unfinished = has_begun and operation.new_record is None
        if attempt_error and is_strict_step and is_unfinished:
            text = f"interrupted by {type(attempt_error).__qualname__}"
            self._outbox.add_unfinished(operation, text)

    def _prepare_next_call(self, operation: DurableOperation) -> None:
        """Keep the outcome that an interrupted call did not return, in case the task calls again.

        For example, a timeout cancels "pay" just after its value was recorded. If the task catches
        that and calls "pay" again, it gets the value, and does not pay twice.
        """
        record = operation.loaded_record
        has_outcome_to_replay = record is not None and not record.is_cancellation
        if not has_outcome_to_replay:
            self._cursor.consume_records(operation.name)
        # Its value was recorded just before the interruption.
        if operation.new_record is not None:
            self._cursor.keep_for_next_call(operation.new_record)

    def _hold_as_failure(
        self, driver: StepDriver, operation: DurableOperation, error: BaseException
    ) -> None:
        """Keep a cancellation or a time limit as a failure to record, as the task may catch it."""
        record, note = operation.loaded_record, operation.note
        if _is_cancelled_by_task(operation, error):
            if record is not None and record.is_cancellation:
                self._failures.add_replayed_failure(operation, record, error)
                return  # This repeats a recorded cancellation, so there is nothing new to record.
            assert driver.turns is not None
            note = structs.replace(  # A replay needs to know when to expect the cancellation.
                note,
                cancelled_after_ms=self._attempt.elapsed_ms,
                cancellation_point=driver.turns.cancellation_point,
            )
        operation.position = self._outbox.next_position()
        self._failures.hold(operation, error, note)


def _is_cancelled_by_task(operation: DurableOperation, error: BaseException) -> bool:
    """Return whether the task's own code has cancelled the asyncio task of an operation."""
    if not isinstance(error, asyncio.CancelledError) or isinstance(error, TimeLimitExceeded):
        return False
    return operation.asyncio_task is not None and operation.asyncio_task.cancelling() > 0
