"""Defers the cancellations that reach a replay earlier than they reached the original run.

For example, `asyncio.timeout` expires in a slow replay of a step that once finished within it. The
step still returns its record. The cancellation is deferred to that asyncio task's next operation
without an outcome, unless it is uncancelled first, as `asyncio.timeout` does at its exit. A
recorded cancellation that arrives before an earlier outcome is deferred to its own turn.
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
        self.is_empty = True
        self._moment_of_just_replayed_cancellation: CancellationMoment | None = None
        """If the last operation to end in this event-loop iteration has replayed a cancellation,
        when the original run cancelled that operation."""

    def add(self, operation: DurableOperation) -> None:
        """Defer the cancellation that an operation's asyncio task has just received."""
        self._cancelled_asyncio_tasks.add(operation.asyncio_task)
        self.is_empty = False

    def remove(self, operation: DurableOperation) -> None:
        """Mark the cancellation of an operation's asyncio task as delivered."""
        self._cancelled_asyncio_tasks.remove(operation.asyncio_task)
        self.is_empty = not self._cancelled_asyncio_tasks

    def on_operation_ended(self, recorded_cancellation_moment: CancellationMoment | None) -> None:
        """Remember when the original run cancelled the operation that has just ended.

        The moment is None if that run did not cancel it. Otherwise, cancellations with another
        recorded moment are deferred to a later event-loop iteration.
        """
        self._moment_of_just_replayed_cancellation = recorded_cancellation_moment

    def on_new_loop_iteration(self) -> None:
        """Stop treating the last replayed cancellation as simultaneous with the next ones."""
        self._moment_of_just_replayed_cancellation = None

    def has_cancellation_for(self, operation: DurableOperation) -> bool:
        """Return whether an operation must raise a deferred cancellation when it gets its turn.

        A deferred cancellation belongs to an asyncio task. Operations with a recorded value or
        failure replay that outcome instead. The cancellation is raised by the asyncio task's next
        operation that is new, or that the original run cancelled too.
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
            is_stalled: Whether the replay is pausing until the task repeats a call.
        """
        if isinstance(error, TimeLimitExceeded) or self._attempt.is_interrupted:
            return False  # The worker is stopping the task, which must not be delayed.
        record = operation.loaded_record
        if record is None:
            return False  # A new operation has nothing to replay.
        if record.is_cancellation:
            # The original run cancelled the operation too, so only the order can be wrong. A record
            # that is not required has no fixed order.
            return record.is_required and self._would_change_recorded_order(record, next_record)
        if self._has_earlier_run_continued_after(record):
            return True  # The replay must continue with the same value or failure.
        # During a stall, a timeout may have expired only because the replay held the outcome back.
        return is_stalled

    def _has_earlier_run_continued_after(self, outcome: StepRecord) -> bool:
        """Return whether an earlier run received a required outcome, and then made another call."""
        return outcome.is_required and outcome.position <= self._last_position_received_earlier

    def _would_change_recorded_order(
        self, cancellation_record: StepRecord, next_record: StepRecord | None
    ) -> bool:
        """Return whether cancelling an operation right now would change the recorded order.

        For example, step a returned in the original run, and then a timeout cancelled step b. In
        the replay, that timeout expires before step a has returned, so the cancellation must wait.

        Args:
            cancellation_record: The record of the operation, which the original run cancelled.
            next_record: The record that is due to return next, if any.
        """
        if self._state.is_ending:
            return False  # No more records are replayed, so their order no longer matters.
        if self._would_merge_separate_cancellations(cancellation_record):
            return True
        if next_record is None or next_record is cancellation_record:
            return False  # No other outcome is due first.
        return next_record.is_required  # Another outcome is due first, unless a replay may skip it.

    def _would_merge_separate_cancellations(self, cancellation_record: StepRecord) -> bool:
        """Return whether two originally separate cancellations would reach the task together.

        Replayed steps take no time, so two timeouts that expired apart in the original run can
        expire in one event-loop iteration. The task must still handle one before it gets the other.
        """
        moment_of_other = self._moment_of_just_replayed_cancellation
        if moment_of_other is None:
            return False  # This event-loop iteration has not just replayed another cancellation.
        were_originally_together = moment_of_other == cancellation_record.note.cancellation_moment
        return not were_originally_together
