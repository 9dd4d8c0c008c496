"""Defers the cancellations that reach a replay earlier than they reached the original run.

For example, `asyncio.timeout` expires in a slow replay of a step that once finished within it. The
step still returns its record. The cancellation is deferred to that asyncio task's next operation
without an outcome, unless it is withdrawn first, as `asyncio.timeout` does at its exit. A recorded
cancellation that would overtake an earlier outcome is deferred to its own turn.
"""

import asyncio
from typing import Any, Final

from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.errors import TimeLimitExceeded


class DeferredCancellations:
    """Decides which cancellations reach a replay too early, and when to deliver them instead."""

    def __init__(self, attempt: DurableAttempt, state: RunState, records: LoadedRecords) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._last_position_received: Final = max(
            [record.note.called_after_position for record in records.outcomes], default=0
        )
        """An earlier run is known to have received the outcomes up to this position."""
        self.tasks: Final[set[asyncio.Task[Any] | None]] = set()
        """The asyncio tasks whose cancellation is deferred."""
        self.replayed_now: tuple[int, int] | None = None
        """The `Note.cancellation_point` of a cancellation that this loop iteration has replayed.
        Cancellations that originally came in the same iteration have the same value."""

    def is_early(
        self,
        operation: DurableOperation,
        error: asyncio.CancelledError,
        next_record: StepRecord | None,
        *,
        is_stalled: bool,
    ) -> bool:
        """Return whether a cancellation must be deferred, because the original run had it later.

        For example, a step once returned within `asyncio.timeout(1)`, and the task continued with
        its value. If that timeout expires in a slow replay, the step must still return the value.

        Args:
            error: The cancellation that the operation has just received.
            next_record: The record that is due to return next, if any.
            is_stalled: Whether the replay itself is delaying the operations.
        """
        record = operation.loaded_record
        is_from_worker = isinstance(error, TimeLimitExceeded) or self._attempt.is_interrupted
        if record is None or is_from_worker:
            return False  # A new operation has no original, and the worker must not be delayed.
        if record.is_cancellation:
            return record.is_required and self._overtakes(record, next_record)
        # The original run did not cancel the operation, so its record is a value or a failure.
        was_received = record.is_required and record.position <= self._last_position_received
        # During a stall, a timeout may have expired only because the replay held the outcome back.
        return was_received or is_stalled

    def _overtakes(self, cancellation: StepRecord, next_record: StepRecord | None) -> bool:
        """Return whether a recorded cancellation has come before something that once preceded it.

        For example, step a returned, and then a timeout cancelled step b. If that timeout expires
        in the replay while a has yet to return, it overtakes a.
        """
        if self._state.is_ending:
            return False
        has_just_replayed_another = self.replayed_now is not None
        if has_just_replayed_another and self.replayed_now != cancellation.note.cancellation_point:
            # Two timeouts that once expired apart now coincide, as replayed steps take no time.
            # The task must handle the first one before it receives this one.
            return True
        if next_record is None or next_record is cancellation:
            return False
        return next_record.is_required  # Another outcome is first, and no replay may skip it.

    def is_due(self, operation: DurableOperation) -> bool:
        """Return whether an operation must raise its asyncio task's deferred cancellation.

        The cancellation passes over operations with a recorded value or failure, which replay that.
        It reaches the first one that is new, or that the original run cancelled too.
        """
        task, record = operation.asyncio_task, operation.loaded_record
        # `cancelling` is 0 again if the cancellation was withdrawn, as `asyncio.timeout` does.
        is_deferred = task is not None and task in self.tasks and task.cancelling() > 0
        return is_deferred and (record is None or record.is_cancellation)
