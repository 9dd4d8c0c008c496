"""Relates the feed of a task to the operations of one run; `feed_writer.py` has the rules."""

import threading
from collections.abc import Iterable
from typing import Final

from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.feed_writer import FeedWriter
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.durable.state import RunState, Stop
from raftq.protocol.errors import LeaseLost, RequestError, UnknownTask
from raftq.protocol.feeds import Emit

_opening: Final = threading.Lock()


class RunFeed:
    def __init__(self, attempt: DurableAttempt, state: RunState) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self.writer: FeedWriter | None = None
        """Present once the task has emitted an item, in this run or an earlier one."""
        self.stretch = 0
        """The number of the latest call of an operation; see `Note.call`."""
        self._last_called: StepRecord | None = None
        """The record whose operation was called last, until this run has called it too."""

    @property
    def is_replaying(self) -> bool:
        """Whether the items that the task emits outside of steps are already in its feed."""
        return self._last_called is not None

    async def load(self, driver: StepDriver, replay: Replay, position: int) -> None:
        """Continue the feed of earlier runs, and mark the items that this run may emit again."""
        self._last_called, self.stretch = replay.last_called, replay.last_call
        if not position:
            return
        control, token = self._attempt.control, self._attempt.token
        try:
            head = await driver.send(lambda client: client.feed_head(self._attempt.task_id, ""))
        except (LeaseLost, UnknownTask) as error:
            self._state.abandon(error.message)
        self.writer = FeedWriter(control, token, position, head.latest_bytes, head.notes)
        self.writer.discard_unrecorded(replay.ended_steps(), replay.last_call)

    def open(self) -> FeedWriter:
        """Start the feed of a task that has never emitted."""
        self._state.require_nodes_with(Emit, "emit")
        attempt = self._attempt
        with _opening:  # The task's threads may emit their first items together.
            self.writer = self.writer or FeedWriter(attempt.control, attempt.token, 0, {}, {})
        return self.writer

    def note_call(self, operation: DurableOperation) -> None:
        """End a stretch, because the task has called an operation outside of steps."""
        if self._last_called is None:
            self.stretch = operation.note.call = self.stretch + 1
        else:
            self.pass_records(operation)

    def pass_records(self, operation: DurableOperation) -> None:
        """Drop the items before a call that has records, because an earlier run has sent them."""
        if self.writer is not None and (operation.record or operation.tries):
            self.writer.drop_held()
        if self._last_called is operation.record or self._last_called in operation.tries:
            self._last_called = None

    def skip_records(self, open_operations: Iterable[DurableOperation]) -> None:
        """End a replay that has not reached its last record. Its latest items are new."""
        self._last_called, stretch = None, self.stretch
        for operation in list(open_operations):
            if operation.record is None and operation.outer is None and not operation.note.call:
                self.note_call(operation)
        if self.writer is not None:
            self.writer.release_held(stretch)

    async def flush(self, driver: StepDriver) -> None:
        """Wait until the cluster has the items so far."""
        assert self.writer is not None
        if self.writer.buffer.entries or self.writer.buffer.error is not None:
            try:
                await driver.send(self.writer.buffer.flush)
            except LeaseLost as error:
                self._state.abandon(error.message)
            except RequestError as error:
                self._state.halt(Stop(error.message, is_abandoned=True, error=error))
