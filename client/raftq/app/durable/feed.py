"""Appends the items of one run to its task's feed, and marks those that are emitted again.

Every item belongs to a *part* of the task that either runs again as a whole or never does:

- An item from a step's function belongs to that step. It is final once the step has a record.
- Any other item belongs to the stretch between two calls of operations, which are numbered. It is
  final once a later call has a record, because all items are sent before a record is written.

The cluster keeps the position of each part's first item in the feed's *notes*, atomically with that
item. A new run compares the notes with the records, and writes a marker for each part that is not
final, which makes readers discard its items. A replay emits the items of the final stretches again,
so it *holds* them back, and drops them when a recorded call follows. See docs/decisions/feeds.md.
"""

import threading
import time
import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.durable.state import RunState, Stop
from raftq.app.errors import InvalidStep, NotRunning
from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, LeaseLost, PayloadTooLarge, RequestError
from raftq.protocol.feeds import FeedEntry
from raftq.protocol.versions import Since

_ENTRY_OVERHEAD_BYTES: Final = 16
"""What an entry counts towards the limits, in addition to its value and its names."""
_BURST_SECONDS: Final = 1.0
"""A task that has been quiet may emit this many seconds' worth of items at once."""
_opening: Final = threading.Lock()


class FeedWriter:
    """The threads of a task may share it.

    Args:
        position: The end of the feed when the attempt began.
        latest_bytes: By name, the size of the latest value.
        notes: By the key of a part, the position of its first item.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        position: int,
        latest_bytes: Mapping[str, int],
        notes: Mapping[str, int],
    ) -> None:
        self.buffer: Final = FeedBuffer(attempt.token, position)
        self.latest_bytes: Final = dict(latest_bytes)
        self.paced_until = 0.0
        """The `time.monotonic` time by which the rate limit allows all items so far."""
        self._control: Final = attempt.control
        self._latest_total_bytes = sum(latest_bytes.values())
        self._parts: Final[dict[int | str, tuple[str, int]]] = {}
        """The note of each part with items, by the number of a stretch or the name of a step."""
        for key, first in notes.items():
            _, _, step = key.partition(":")
            self._parts[step or int(key)] = key, first
        self._held: Final[list[tuple[str, bytes]]] = []
        self._held_bytes = 0

    # ------------------------------------------------------------ items

    def add(self, name: str, value: bytes, step: DurableOperation | None, stretch: int) -> None:
        """Append an item of a step or, without one, of a stretch.

        Raises:
            InvalidRequest, PayloadTooLarge: A limit is exceeded. The feed is unchanged.
            RaftqError: The cluster has rejected earlier items, or the attempt has ended.
        """
        buffer, step_name = self.buffer, None if step is None else step.name
        size = len(value) + len(name) + len(step_name or "") + _ENTRY_OVERHEAD_BYTES
        with buffer.lock:
            if buffer.error is not None:
                if isinstance(buffer.error, LeaseLost):
                    return  # The attempt is about to be interrupted.
                raise buffer.error.with_traceback(None)
            if buffer.is_closed:
                raise NotRunning("the attempt has ended, so code that outlives it cannot emit")
            total_bytes = self._latest_total_bytes + len(value) - self.latest_bytes.get(name, 0)
            if total_bytes > limits.FEED_LATEST_BYTES_MAX or name not in self.latest_bytes:
                self._check_name_limits(name, total_bytes)
            part = stretch if step is None else step.name
            note = None if part in self._parts else self._note_for_new_part(step, stretch)
            notes = None if note is None else dict([note])
            buffer.entries.append((FeedEntry(name, value, step_name), size, notes))
            if note is not None:
                self._parts[part] = note
            buffer.size_bytes += size
            self.latest_bytes[name], self._latest_total_bytes = len(value), total_bytes
            started_at = max(self.paced_until, time.monotonic() - _BURST_SECONDS)
            self.paced_until = started_at + size / limits.FEED_BYTES_PER_SECOND_MAX
        self._control.send_feed(buffer)

    def _check_name_limits(self, name: str, total_bytes: int) -> None:
        if name not in self.latest_bytes and len(self.latest_bytes) >= limits.FEED_NAMES_MAX:
            raise InvalidRequest(
                f"the item {name!r} was not emitted, because a feed can have "
                f"{limits.FEED_NAMES_MAX} names: use one name for all items of a kind, and put "
                "what distinguishes them into the value"
            )
        if total_bytes > limits.FEED_LATEST_BYTES_MAX:
            raise PayloadTooLarge(
                f"the item {name!r} was not emitted, because the latest values of all names would "
                f"take {total_bytes} bytes, and the limit is {limits.FEED_LATEST_BYTES_MAX}: store "
                "large values elsewhere and emit references"
            )

    def _note_for_new_part(self, step: DurableOperation | None, stretch: int) -> tuple[str, int]:
        """Return the key and first position for the items of a step, or of code between steps."""
        if len(self._parts) >= limits.FEED_NOTES_MAX:
            raise InvalidStep(
                f"the task has emitted items in or between {limits.FEED_NOTES_MAX} steps, which is "
                "the limit: continue with run.again"
            )
        if step is None:
            return str(stretch), self.buffer.position + 1
        outermost = step  # Once that step has a record, the steps inside it never run again.
        while outermost.outer is not None:
            outermost = outermost.outer
        return f"{_digest(outermost.name)}:{step.name}", self.buffer.position + 1

    # ------------------------------------------------------------ replays

    def hold(self, name: str, value: bytes) -> None:
        """Keep an item of a replay, until it is known whether a recorded operation follows it."""
        self._held_bytes += len(value) + _ENTRY_OVERHEAD_BYTES
        if self._held_bytes <= limits.FEED_BYTES_MAX:
            self._held.append((name, value))

    def drop_held(self) -> None:
        self._held.clear()
        self._held_bytes = 0

    def release_held(self, stretch: int) -> None:
        """Append the held items, because the replay has skipped the remaining records."""
        held, held_bytes = list(self._held), self._held_bytes
        self.drop_held()
        if held_bytes > limits.FEED_BYTES_MAX:  # `hold` has not kept the items beyond this limit.
            raise InvalidStep(
                f"the replay has emitted more than {limits.FEED_BYTES_MAX} bytes outside of steps, "
                "and has then skipped recorded steps: emit these items inside a step"
            )
        for name, value in held:
            self.add(name, value, step=None, stretch=stretch)

    # ------------------------------------------------------------ markers

    def discard_unrecorded(self, recorded_steps: Collection[str], last_call: int) -> None:
        """Discard the items of earlier runs whose code has no record, and so emits them again."""
        step_keys = {name: key for name, (key, _) in self._parts.items() if isinstance(name, str)}
        recorded_digests = set(map(_digest, recorded_steps)) if step_keys else set[str]()
        for name, key in step_keys.items():
            outermost_digest, _, _ = key.partition(":")  # Its record covers its nested steps.
            if name not in recorded_steps and outermost_digest not in recorded_digests:
                self.discard_step(name)
        stretches = [part for part in self._parts if isinstance(part, int) and part >= last_call]
        if stretches:  # Stretch N follows the Nth call, so no recorded call follows these.
            first_position = min(self._parts.pop(stretch)[1] for stretch in stretches)
            self._mark(None, first_position, [str(stretch) for stretch in stretches])

    def discard_step(self, name: str) -> None:
        """Mark the items of a step, if it has any, because its function runs again."""
        if name in self._parts:
            key, first_position = self._parts[name]
            self._mark(name, first_position, [key])
            del self._parts[name]

    def _mark(self, step: str | None, first_position: int, note_keys: list[str]) -> None:
        """Make readers discard the items of a step or, for None, the items outside steps."""
        marker = FeedEntry("", step=step, discard_after=first_position - 1)
        with self.buffer.lock:
            if self.buffer.error is None and not self.buffer.is_closed:
                size_bytes, cleared_notes = 0, dict.fromkeys(note_keys, 0)
                self.buffer.entries.append((marker, size_bytes, cleared_notes))
        self._control.send_feed(self.buffer)


def _digest(step: str) -> str:
    return f"{zlib.crc32(step.encode(errors='replace')):08x}"


class RunFeed:
    """Relates the feed of a task to the operations of one run."""

    def __init__(self, attempt: DurableAttempt, state: RunState) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self.writer: FeedWriter | None = None
        """Present once the task has emitted an item, in this run or an earlier one."""
        self.stretch = 0
        """The number of the latest call of an operation; see `Note.call`."""
        self._replay_end: StepRecord | None = None
        """The record whose operation was called last, until this run has called it too."""
        self.is_muted = False
        """Whether this is a dry run, which leaves the feed as it is."""

    @property
    def is_replaying(self) -> bool:
        """Whether the items that the task emits outside of steps are already in its feed."""
        return self._replay_end is not None or self.is_muted

    async def load(self, driver: StepDriver, replay: Replay, position: int) -> None:
        """Continue the feed of earlier runs, and mark the items that this run may emit again."""
        self._replay_end, self.stretch = replay.last_called, replay.last_call
        if not position:
            return
        read = driver.send(lambda client: client.feed_head(self._attempt.task_id, ""))
        head = await self._state.unless_lease_is_lost(read)
        self.writer = FeedWriter(self._attempt, position, head.latest_bytes, head.notes)
        if not self.is_muted:
            self.writer.discard_unrecorded(replay.ended_steps(), replay.last_call)

    def open(self) -> FeedWriter:
        """Start the feed of a task that has never emitted."""
        self._state.require_nodes_since(Since.FEEDS, "emit")
        with _opening:  # The task's threads may emit their first items together.
            self.writer = self.writer or FeedWriter(self._attempt, 0, {}, {})
        return self.writer

    def note_call(self, operation: DurableOperation) -> None:
        """Begin a new stretch at a call outside of steps or, during a replay, pass its records."""
        if self._replay_end is None:
            self.stretch = operation.note.call = self.stretch + 1
        else:
            self.pass_records(operation)

    def pass_records(self, operation: DurableOperation) -> None:
        """Drop the items before a call that has records, because an earlier run has sent them."""
        if self.writer is not None and (operation.record or operation.tries):
            self.writer.drop_held()
        if self._replay_end is operation.record or self._replay_end in operation.tries:
            self._replay_end = None  # This was the last recorded call, so later items are new.

    def skip_records(self, open_operations: Iterable[DurableOperation]) -> None:
        """End a replay before its last record. Held items and unrecorded calls count as new."""
        self._replay_end, stretch = None, self.stretch
        for operation in list(open_operations):
            if operation.record is None and operation.outer is None and not operation.note.call:
                self.note_call(operation)  # Calls get no number during a replay.
        if self.writer is not None:
            self.writer.release_held(stretch)  # They keep the stretch before those new calls.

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
