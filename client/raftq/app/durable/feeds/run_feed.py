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

_opening_lock: Final = threading.Lock()


class RunFeed:
    """Tracks whether the items that a run emits are new, or repeat those of an earlier run.

    It numbers the task's steps, spawns and waits, except nested ones. An item that is emitted
    between call 3 and call 4 is stored under the call number 3.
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
        # Replayed calls are not numbered again, so new numbers continue after the last of them.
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
        # With an empty item name, the reply has the feed's sizes and offsets instead of a value.
        request = driver.send(lambda client: client.feed_head(task_id, name=""))
        head = await self._state.abandon_if_lease_is_lost(request)
        return FeedWriter(
            self._attempt,
            last_offset,
            latest_size_by_name=head.latest_bytes,
            first_offsets=head.notes,  # The protocol calls the stored offsets "notes".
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
        """Handle the call of a step, spawn or wait that is not nested in a step.

        During a replay, a recorded call drops the items that were withheld as likely repeats.
        After the replay, each call gets a number, under which the items that follow are stored.
        """
        has_records_left_to_replay = self._last_record_to_replay is not None
        if has_records_left_to_replay:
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
            self._last_record_to_replay = None  # This ends the replay.

    def _is_last_call_to_replay(self, operation: DurableOperation) -> bool:
        """Return whether the last record to replay is an operation's outcome or its failed try."""
        last_record = self._last_record_to_replay
        if last_record is None:
            return False
        return last_record is operation.loaded_record or last_record in operation.failed_tries

    def end_replay(self, open_operations: Iterable[DurableOperation]) -> None:
        """End the replay early, and add the items that it has withheld as repeats to the feed.

        For example, the records end with call 4, but changed code emits an item and begins a new
        step instead. That step becomes call 5, and the item is stored under the call number 4.
        """
        self._last_record_to_replay = None
        call_before_withheld_items = self.last_call_number
        self._number_unrecorded_calls(open_operations)  # This increases `last_call_number`.
        if self.writer is not None:
            self.writer.add_withheld_items(call_number=call_before_withheld_items)

    def _number_unrecorded_calls(self, operations: Iterable[DurableOperation]) -> None:
        """Number the new top-level calls that were made during the replay, which numbers none.

        A later run finds the last call to replay by its number, and keeps the items before that
        call. It would overlook a record without a number.
        """
        for operation in list(operations):
            has_number = operation.note.call_number > 0
            if operation.is_new and not operation.is_nested and not has_number:
                self._assign_next_number(operation)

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
