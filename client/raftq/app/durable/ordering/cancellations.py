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
            [record.note.called_after for record in records.outcomes], default=0
        )
        """An earlier run is known to have received the outcomes up to this position."""
        self.tasks: Final[set[asyncio.Task[Any] | None]] = set()
        """The asyncio tasks whose cancellation is deferred."""
        self.replayed_now: tuple[int, int] | None = None
        """The `Note.cancelled_after` of a cancellation that this loop iteration has replayed.
        Cancellations that originally came in the same iteration have the same value."""

    def is_early(
        self,
        operation: DurableOperation,
        error: asyncio.CancelledError,
        next_record: StepRecord | None,
        *,
        is_stalled: bool,
    ) -> bool:
        """Return whether an operation is cancelled earlier than in the original run.

        Args:
            error: The cancellation that the operation has just received.
            next_record: The record that is due to return next, if any.
            is_stalled: Whether the replay itself is delaying the operations.
        """
        record = operation.record
        is_from_worker = isinstance(error, TimeLimitExceeded) or self._attempt.is_interrupted
        if record is None or is_from_worker:
            return False  # A new operation has no original, and the worker must not be delayed.
        if record.is_cancellation:
            return record.is_required and self._overtakes(record, next_record)
        # The record is a value or a failure. It must still return if an earlier run has acted on
        # it, or if the replay's own delay may have let a timeout expire.
        was_received = record.is_required and record.position <= self._last_position_received
        return was_received or is_stalled

    def _overtakes(self, cancellation: StepRecord, next_record: StepRecord | None) -> bool:
        """Return whether repeating a recorded cancellation now would change the original order."""
        if self._state.has_ended:
            return False
        if self.replayed_now not in (None, cancellation.note.cancelled_after):
            # This event-loop iteration has delivered a cancellation that originally came in a
            # different iteration. The two timers now coincide, as replayed steps take no time.
            return True
        if next_record is None or next_record is cancellation:
            return False
        return next_record.is_required

    def is_due(self, operation: DurableOperation) -> bool:
        """Return whether to deliver a deferred cancellation to an operation when it continues.

        An operation with a recorded value or failure returns that, so it is never the one.
        """
        task, record = operation.task, operation.record
        # `cancelling` is 0 again if the cancellation was withdrawn, as `asyncio.timeout` does.
        is_deferred = task is not None and task in self.tasks and task.cancelling() > 0
        return is_deferred and (record is None or record.is_cancellation)
