"""Relates the feed of a task to the operations of one run.

A replay emits again the items that precede its recorded calls. The writer keeps them back, and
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

_opening: Final = threading.Lock()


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
        self._last_recorded_call: StepRecord | None = None
        """The record whose operation was called last, until this run has called it too."""
        self.is_dry_run = False
        """Whether this is a repair's dry run, which leaves the feed as it is."""

    @property
    def is_replaying(self) -> bool:
        """Whether the items that the task emits outside of steps are already in its feed."""
        return self._last_recorded_call is not None or self.is_dry_run

    async def load(self, driver: StepDriver, records: LoadedRecords, end_position: int) -> None:
        """Continue the feed of earlier runs, and discard the items that this run emits again.

        For example, a worker crashed in a step that had emitted two items. That step has no record
        and runs again, so its items are discarded. So are those that the task's body emitted after
        its last recorded call.

        Args:
            end_position: The position of the feed's last entry, or 0 if it has none.
        """
        last_call = self._last_recorded_call = records.last_called()
        self.call_number = last_call.note.call_number if last_call else 0
        if not end_position:  # The feed is empty.
            return
        read = driver.send(lambda client: client.feed_head(self._attempt.task_id, ""))
        head = await self._state.abandon_if_lease_is_lost(read)
        self.writer = FeedWriter(self._attempt, end_position, head.latest_bytes, head.notes)
        if not self.is_dry_run:
            self.writer.discard_unrecorded_steps(records.finished_names())
            self.writer.discard_after_call(self.call_number)

    def open(self) -> FeedWriter:
        """Start the feed of a task that has never emitted."""
        self._state.require_nodes_since(Since.FEEDS, "emit")
        with _opening:  # The task's threads may emit their first items together.
            self.writer = self.writer or FeedWriter(
                self._attempt, position=0, latest_bytes={}, sections={}
            )
        return self.writer

    def number_call(self, operation: DurableOperation) -> None:
        """Number a call that the task has made outside of steps, or handle it as a replayed one."""
        is_past_recorded_calls = self._last_recorded_call is None
        if is_past_recorded_calls:
            self.call_number += 1
            operation.note.call_number = self.call_number
        else:
            self.on_replayed_call(operation)

    def on_replayed_call(self, operation: DurableOperation) -> None:
        """Advance the feed's replay past a call, and end it if that is the last recorded one.

        If the task emits an item and then calls a recorded step, the earlier run sent that item
        before it wrote the record. The copy that this run has kept back is therefore dropped.
        """
        has_records = operation.loaded_record or operation.failed_tries
        if self.writer is not None and has_records:
            self.writer.drop_replayed()
        last = self._last_recorded_call
        is_last_recorded_call = last is operation.loaded_record or last in operation.failed_tries
        if is_last_recorded_call:
            self._last_recorded_call = None  # All later items are new.

    def end_replay(self, open_operations: Iterable[DurableOperation]) -> None:
        """Treat all items as new from now on, even if the task has skipped recorded calls.

        For example, changed code emits an item, and then begins a new step instead of the recorded
        one. The item was kept back as a likely repeat, so it is sent now.
        """
        self._last_recorded_call = None
        number_before_new_calls = self.call_number
        # New operations that were called during the replay have no call number yet.
        for operation in list(open_operations):
            is_new_in_body = operation.loaded_record is None and operation.enclosing_step is None
            if is_new_in_body and not operation.note.call_number:
                self.number_call(operation)
        if self.writer is not None:
            self.writer.add_replayed(number_before_new_calls)

    def discard_step(self, name: str) -> None:
        """Discard the items that a step has emitted, before its function runs again."""
        if self.writer is not None:
            self.writer.discard_step(name)

    async def flush(self, driver: StepDriver) -> None:
        """Wait until the cluster has all items so far.

        If the lease is lost or the cluster rejects them, this stops the run and raises `Suspended`.
        """
        if self.writer is None:
            return
        buffer = self.writer.buffer
        if buffer.entries or buffer.error is not None:  # `flush` raises an earlier error too.
            try:
                await driver.send(buffer.flush)
            except LeaseLost as error:
                self._state.abandon_run(error.message)
            except RequestError as error:
                self._state.stop_and_fail_attempt(error)
