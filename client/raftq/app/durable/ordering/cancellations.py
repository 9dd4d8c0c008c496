"""Defers the cancellations that reach a replay earlier than they reached the original run.

For example, `asyncio.timeout` expires in a slow replay of a step that once finished within it. The
step still returns its record. The cancellation is deferred to that asyncio task's next operation
without an outcome, unless it is uncancelled first, as `asyncio.timeout` does at its exit. A
recorded cancellation that would overtake an earlier outcome is deferred to its own turn.
"""

import asyncio
from typing import Any, Final

from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import CancellationMoment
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
        self._last_position_received_earlier: Final = max(
            [record.note.called_after_position for record in records.outcomes], default=0
        )
        """An earlier run is known to have received the outcomes up to this position."""
        self._cancelled_asyncio_tasks: Final[set[asyncio.Task[Any] | None]] = set()
        """The asyncio tasks whose cancellation is deferred."""
        self.moment_replayed_in_this_iteration: CancellationMoment | None = None
        """The `Note.cancellation_moment` of a cancellation that this loop iteration has replayed.
        Cancellations that originally came in the same iteration have the same point."""

    @property
    def is_empty(self) -> bool:
        return not self._cancelled_asyncio_tasks

    def add(self, operation: DurableOperation) -> None:
        """Defer the cancellation that an operation's asyncio task has just received."""
        self._cancelled_asyncio_tasks.add(operation.asyncio_task)

    def remove(self, operation: DurableOperation) -> None:
        """Mark the cancellation of an operation's asyncio task as delivered."""
        self._cancelled_asyncio_tasks.remove(operation.asyncio_task)

    def has_cancellation_for(self, operation: DurableOperation) -> bool:
        """Return whether an operation must raise a deferred cancellation when it gets its turn.

        The cancellation passes over operations with a recorded value or failure, which replay that.
        It reaches the first one that is new, or that the original run cancelled too.
        """
        asyncio_task, record = operation.asyncio_task, operation.loaded_record
        if asyncio_task is None or asyncio_task not in self._cancelled_asyncio_tasks:
            return False
        if asyncio_task.cancelling() == 0:
            return False  # It has been uncancelled, as `asyncio.timeout` does at its exit.
        return record is None or record.is_cancellation

    def must_defer(
        self,
        operation: DurableOperation,
        error: asyncio.CancelledError,
        next_record: StepRecord | None,
        *,
        is_stalled: bool,
    ) -> bool:
        """Return whether an operation must ignore a cancellation for now, to replay its record.

        For example, a step once returned within `asyncio.timeout(1)`, and the task continued with
        its value. If that timeout expires in a slow replay, the step must still return the value.

        Args:
            error: The cancellation that the operation has just received.
            next_record: The record that is due to return next, if any.
            is_stalled: Whether the replay itself is delaying the operations.
        """
        if isinstance(error, TimeLimitExceeded) or self._attempt.is_interrupted:
            return False  # The worker is stopping the task, which must not be delayed.
        record = operation.loaded_record
        if record is None:
            return False  # A new operation has nothing to replay.
        if record.is_cancellation:
            # The original run cancelled it too, so only the order matters. A record that a replay
            # may skip has no fixed order.
            return record.is_required and self._overtakes_earlier_outcome(record, next_record)
        # During a stall, a timeout may have expired only because the replay held the outcome back.
        return self._has_earlier_run_acted_on(record) or is_stalled

    def _has_earlier_run_acted_on(self, outcome: StepRecord) -> bool:
        """Return whether an earlier run continued after an outcome that no replay may skip."""
        return outcome.is_required and outcome.position <= self._last_position_received_earlier

    def _overtakes_earlier_outcome(
        self, cancellation: StepRecord, next_record: StepRecord | None
    ) -> bool:
        """Return whether a recorded cancellation has come before something that once preceded it.

        For example, step a returned, and then a timeout cancelled step b. If that timeout expires
        in the replay while a has yet to return, it overtakes a.

        Args:
            next_record: The record that is due to return next, if any.
        """
        if self._state.is_ending:
            return False  # No more records are replayed, so their order no longer matters.
        if self._coincides_with_earlier_cancellation(cancellation):
            return True  # The task must handle that one before it receives this one.
        if next_record is None or next_record is cancellation:
            return False  # Nothing is queued ahead of it.
        return next_record.is_required  # Another outcome is first, and no replay may skip it.

    def _coincides_with_earlier_cancellation(self, cancellation: StepRecord) -> bool:
        """Return whether this loop iteration has replayed a cancellation that once came separately.

        Replayed steps take no time, so two timeouts that once expired apart can expire together.
        Cancellations that really came together have the same `cancellation_moment`.
        """
        other_point = self.moment_replayed_in_this_iteration
        return other_point is not None and other_point != cancellation.note.cancellation_moment
