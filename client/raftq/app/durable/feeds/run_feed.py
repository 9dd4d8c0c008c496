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

_SIZES_AND_SECTIONS: Final = ""
"""For this item name, `feed_head` returns the sizes of the latest values and the sections."""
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
        self.call_number = 0
        """The number of the latest call of an operation; see `Note.call_number`."""
        self._record_ending_replay: StepRecord | None = None
        """The record of the last call of earlier runs, or None once this run has got past it."""
        self.is_dry_run = False
        """Whether this is a repair's dry run, which leaves the feed as it is."""

    @property
    def is_replaying(self) -> bool:
        """Whether the items that the task emits outside of steps are already in its feed."""
        return self._record_ending_replay is not None or self.is_dry_run

    @property
    def _is_past_recorded_calls(self) -> bool:
        return self._record_ending_replay is None

    async def load(self, driver: StepDriver, records: LoadedRecords, end_position: int) -> None:
        """Continue the feed of earlier runs, and discard the items that this run emits again.

        For example, a worker crashed in a step that had emitted two items. That step has no record
        and runs again, so its items are discarded. So are those that the task's function emitted
        after its last recorded call.

        Args:
            end_position: The position of the feed's last entry, or 0 if it has none.
        """
        last_record = records.last_surely_repeated_call()
        self._record_ending_replay = last_record
        self.call_number = last_record.note.call_number if last_record else 0
        is_feed_empty = end_position == 0
        if is_feed_empty:
            return
        self.writer = await self._resume_writer(driver, end_position)
        if not self.is_dry_run:  # A repair's dry run must not change the feed.
            self.writer.discard_steps_except(records.finished_names())
            self.writer.discard_after_call(self.call_number)

    async def _resume_writer(self, driver: StepDriver, end_position: int) -> FeedWriter:
        """Return a writer that continues the feed that the cluster has stored for this task."""
        request = driver.send(
            lambda client: client.feed_head(self._attempt.task_id, _SIZES_AND_SECTIONS)
        )
        head = await self._state.abandon_if_lease_is_lost(request)
        return FeedWriter(
            self._attempt,
            end_position,
            latest_size_by_name=head.latest_bytes,
            first_positions=head.notes,
        )

    def open(self) -> FeedWriter:
        """Start the feed of a task that has never emitted."""
        self._state.require_nodes_since(Since.FEEDS, "emit")
        with _opening_lock:  # The task's threads may emit their first items together.
            if self.writer is None:
                self.writer = FeedWriter(
                    self._attempt, position=0, latest_size_by_name={}, first_positions={}
                )
            return self.writer

    def number_call(self, operation: DurableOperation) -> None:
        """Give a call outside of steps the next number, unless the run is still replaying.

        The number is stored in the call's record. It shows a later run which items were emitted
        before the call, and so must stay in the feed.
        """
        if self._is_past_recorded_calls:
            self._assign_next_number(operation)
        else:
            self.on_replayed_call(operation)

    def _assign_next_number(self, operation: DurableOperation) -> None:
        self.call_number += 1
        operation.note.call_number = self.call_number

    def on_replayed_call(self, operation: DurableOperation) -> None:
        """Drop the items that the replay has withheld, if they precede a recorded call.

        The earlier run sent them before it wrote that record, so the feed already has them. After
        the last recorded call, no more items are withheld.
        """
        if operation.is_new and not operation.failed_tries:
            return  # Without a record, it is still unknown whether the items were sent.
        if self.writer is not None:
            self.writer.drop_withheld_items()
        final_record = self._record_ending_replay
        if final_record is operation.loaded_record or final_record in operation.failed_tries:
            self._stop_withholding_items()

    def _stop_withholding_items(self) -> None:
        self._record_ending_replay = None

    def end_replay(self, open_operations: Iterable[DurableOperation]) -> None:
        """Treat all items as new from now on, even if the task has skipped recorded calls.

        For example, changed code emits an item, and then begins a new step instead of the recorded
        one. The item was withheld as a likely repeat, so it is sent now.
        """
        self._stop_withholding_items()
        number_before_new_calls = self.call_number  # The withheld items precede the new calls.
        self._number_new_calls(open_operations)
        if self.writer is not None:
            self.writer.send_withheld_items(call_number=number_before_new_calls)

    def _number_new_calls(self, open_operations: Iterable[DurableOperation]) -> None:
        """Number the new calls outside of steps, which got no number while the run replayed."""
        for operation in list(open_operations):
            has_number = operation.note.call_number != 0
            if operation.is_new and not operation.is_nested and not has_number:
                self._assign_next_number(operation)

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
