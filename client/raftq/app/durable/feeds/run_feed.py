"""Relates the feed of a task to the operations of one run.

A replay emits again the items that precede its recorded calls. The writer withholds them, and
drops them as soon as a recorded call follows. After the last recorded call, all items are new.
"""

import threading
from collections.abc import Iterable
from typing import Final

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.feeds.writer import FeedWriter
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.protocol.errors import LeaseLost, RequestError
from raftq.protocol.versions import Since

_WRITER_STATE: Final = ""
"""For this item name, `feed_head` returns what a `FeedWriter` needs, instead of a value."""
_NO_CALL_NUMBER: Final = 0
_opening_lock: Final = threading.Lock()


class RunFeed:
    """Tracks whether the items that a run emits are new, or repeat those of an earlier run.

    It numbers the calls of operations outside of steps. An item between two calls belongs to the
    number of the first one.
    """

    def __init__(self, attempt: DurableAttempt, state: RunState) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self.writer: FeedWriter | None = None
        """Present once the task has emitted an item, in this run or an earlier one."""
        self.last_call_number = 0
        """The number of the latest call of an operation; see `Note.call_number`."""
        self._last_record_to_replay: StepRecord | None = None
        """The record of the last call that a replay repeats, or None once this run is past it."""
        self.is_dry_run = False
        """Whether this is a repair's dry run, which leaves the feed as it is."""

    @property
    def is_replaying(self) -> bool:
        """Whether the items that the task emits outside of steps are already in its feed."""
        return self._last_record_to_replay is not None or self.is_dry_run

    @property
    def _has_recorded_calls_ahead(self) -> bool:
        return self._last_record_to_replay is not None

    async def load(self, driver: StepDriver, records: LoadedRecords, last_offset: int) -> None:
        """Continue the feed of earlier runs, and discard their items from code that runs again.

        For example, a worker crashed in a step that had emitted two items. The step has no record
        and runs again, so its two old items are discarded. The old items that the task's function
        emitted after its last recorded call are discarded too.

        Args:
            last_offset: The offset of the feed's last entry, or 0 if the feed is empty.
        """
        last_record_to_replay = records.last_surely_repeated_call()
        self._last_record_to_replay = last_record_to_replay
        self.last_call_number = (
            last_record_to_replay.note.call_number if last_record_to_replay else 0
        )
        is_feed_empty = last_offset == 0
        if is_feed_empty:
            return
        self.writer = await self._resume_writer(driver, last_offset)
        if not self.is_dry_run:  # A repair's dry run must not change the feed.
            self.writer.discard_steps_except(records.finished_names())
            self.writer.discard_after_call(self.last_call_number)

    async def _resume_writer(self, driver: StepDriver, last_offset: int) -> FeedWriter:
        """Read the state of this task's feed from the cluster, and return a writer for the feed."""
        task_id = self._attempt.task_id
        request = driver.send(lambda client: client.feed_head(task_id, _WRITER_STATE))
        head = await self._state.abandon_if_lease_is_lost(request)
        # The protocol's `notes` are the offsets at which earlier runs began to emit in a step, or
        # after a call. They are unrelated to a record's `Note`.
        return FeedWriter(
            self._attempt,
            last_offset,
            latest_size_by_name=head.latest_bytes,
            first_offsets=head.notes,
        )

    def create_writer(self) -> FeedWriter:
        """Create and return the writer for a task that has never emitted."""
        self._state.require_nodes_since(Since.FEEDS, "emit")
        with _opening_lock:  # The task's threads may emit their first items together.
            if self.writer is None:
                self.writer = FeedWriter(
                    self._attempt, last_offset=0, latest_size_by_name={}, first_offsets={}
                )
            return self.writer

    def on_top_level_call(self, operation: DurableOperation) -> None:
        """Update the feed when the task calls a step, spawn or wait that is not nested in a step.

        During a replay, a recorded call shows that the items before it are repeats. After the
        replay, each call gets a number, by which a later run finds the items that followed it.
        """
        if self._has_recorded_calls_ahead:
            self.drop_withheld_items_if_recorded(operation)
        else:
            self._assign_next_number(operation)

    def _assign_next_number(self, operation: DurableOperation) -> None:
        """Number a call in its note, so that a later run can find the items emitted after it."""
        self.last_call_number += 1
        operation.note.call_number = self.last_call_number

    def drop_withheld_items_if_recorded(self, operation: DurableOperation) -> None:
        """If an earlier run has recorded this call, drop the items that were withheld before it.

        A replay withholds its items as likely repeats. A run sends its items before it writes any
        record, so a record of the call proves that the feed has them. If this is the last recorded
        call, later items are new, and are no longer withheld.
        """
        has_outcome_record = not operation.is_new
        has_failed_try_record = bool(operation.failed_tries)
        if not (has_outcome_record or has_failed_try_record):
            return
        if self.writer is not None:
            self.writer.clear_withheld_items()
        if self._is_last_call_to_replay(operation):
            self._stop_withholding_items()

    def _is_last_call_to_replay(self, operation: DurableOperation) -> bool:
        """Return whether the last record to replay is an operation's outcome or its failed try."""
        last_record = self._last_record_to_replay
        if last_record is None:
            return False
        return last_record is operation.loaded_record or last_record in operation.failed_tries

    def _stop_withholding_items(self) -> None:
        self._last_record_to_replay = None

    def end_replay(self, open_operations: Iterable[DurableOperation]) -> None:
        """Stop withholding items as likely repeats, and send the items withheld so far.

        For example, changed code emits an item, and then begins a new step instead of the recorded
        one. The item is new after all. The new step needs a call number, like every call after a
        replay, so that a later run knows that the item came before the step.
        """
        self._stop_withholding_items()
        call_before_withheld_items = self.last_call_number
        for operation in list(open_operations):
            if _lacks_call_number(operation):
                self._assign_next_number(operation)  # This increases `last_call_number`.
        if self.writer is not None:
            self.writer.add_withheld_items(call_number=call_before_withheld_items)

    def discard_step(self, name: str) -> None:
        """Discard the items that a step has emitted, before its function runs again."""
        if self.writer is not None:
            self.writer.discard_step(name)

    async def flush(self, driver: StepDriver) -> None:
        """Wait until the cluster has all items so far.

        If the lease is lost, the run is abandoned. If the cluster rejects the items, the attempt
        fails. The task's function is unwound with `Suspended` in both cases.
        """
        if self.writer is None:
            return
        buffer = self.writer.buffer
        is_all_confirmed = not buffer.entries and buffer.error is None
        if is_all_confirmed:
            return
        try:
            await driver.send(buffer.flush)  # It also raises the error of an earlier request.
        except LeaseLost as error:
            self._state.abandon_and_raise(error.message)
        except RequestError as error:
            self._state.fail_attempt_and_raise(error)


def _lacks_call_number(operation: DurableOperation) -> bool:
    """Return whether an operation needs a `Note.call_number`, and has none yet.

    The number shows a later run which feed items preceded the call. Only new operations outside of
    steps need one, and those that were called during a replay have not received it.
    """
    needs_number = operation.is_new and not operation.is_nested
    return needs_number and operation.note.call_number == _NO_CALL_NUMBER
