"""Appends the items of one run to its task's feed, and marks those that are emitted again.

Every item belongs to a part of the task that either runs again as a whole or never does:

- An item from a step's function belongs to that step. It is final once the step has a record.
- Any other item belongs to the code after the latest call of an operation, which has a number. It
  is final once a later call has a record, because all items are sent before a record is written.

The cluster stores the offset of each part's first item, atomically with that item. A new run
compares these parts with the records, and writes a marker for each part that is not final, which
makes readers discard its items. See docs/decisions/feeds.md, which calls the parts *sections*.
"""

import time
import zlib
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.errors import InvalidStep, NotRunning
from raftq.app.jobs.feed_buffer import BufferedEntry, FeedBuffer
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, LeaseLost, PayloadTooLarge
from raftq.protocol.feeds import FeedEntry

_ENTRY_OVERHEAD_BYTES: Final = 16
"""What an entry counts towards the limits, in addition to its value and its names."""
_BURST_SECONDS: Final = 1.0
"""A task that has been quiet may emit this many seconds' worth of items at once."""
_OFFSET_THAT_DELETES: Final = 0
"""The cluster deletes a key of `BufferedEntry.first_offsets` that is set to this."""


class _FirstOffset(NamedTuple):
    """The start of a group of items that is discarded as a whole: a step's, or between calls."""

    key: str
    """The cluster's key for the offset: "CALL_NUMBER", or "DIGEST_OF_OUTERMOST_STEP:STEP"."""
    offset: int

    @property
    def step_name(self) -> str:
        """For the key "0a1b2c3d:pay", this is "pay". For a call number, it is empty."""
        return self.key.partition(":")[2]

    @property
    def outermost_step_digest(self) -> str:
        """For the key "0a1b2c3d:pay", this is "0a1b2c3d"."""
        return self.key.partition(":")[0]


class _Item(NamedTuple):
    name: str
    value: bytes


class FeedWriter:
    """Buffers the items of one run, and the markers that discard items of earlier tries.

    The threads of a task may share it.

    Args:
        last_offset: The offset of the feed's last entry when the attempt began.
        latest_size_by_name: The size in bytes of the latest value of each item name.
        first_offsets: Where the items of each step, and those after each call, begin in the feed.
            The keys are those of `_FirstOffset`.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        last_offset: int,
        latest_size_by_name: Mapping[str, int],
        first_offsets: Mapping[str, int],
    ) -> None:
        self.buffer: Final = FeedBuffer(attempt.token, last_offset)
        self.latest_size_by_name: Final = dict(latest_size_by_name)
        self.rate_limit_deadline = 0.0
        """The `time.monotonic` time by which the rate limit allows all items so far."""
        self._control: Final = attempt.control
        self._latest_total_bytes = sum(latest_size_by_name.values())
        self._first_offset_by_step: Final[dict[str, _FirstOffset]] = {}
        self._first_offset_after_call: Final[dict[int, _FirstOffset]] = {}
        """For items outside of steps, by the number of the call that precedes them."""
        for key, offset in first_offsets.items():
            first = _FirstOffset(key, offset)
            if first.step_name != "":
                self._first_offset_by_step[first.step_name] = first
            else:
                self._first_offset_after_call[int(key)] = first
        self._withheld_items: Final[list[_Item]] = []
        """The items that a replay has emitted since its latest recorded call."""
        self._withheld_bytes = 0
        """The size of those items, including any that did not fit into the list."""

    def seconds_ahead_of_rate_limit(self) -> float:
        """Return how long the task must pause to meet the rate limit. It may be negative."""
        return self.rate_limit_deadline - time.monotonic()

    def bytes_ahead_of_rate_limit(self) -> float:
        """Return how much more the task has emitted than the rate limit allows by now."""
        return self.seconds_ahead_of_rate_limit() * limits.FEED_BYTES_PER_SECOND_MAX

    # ------------------------------------------------------------ items

    def add(self, name: str, value: bytes, step: DurableOperation | None, call_number: int) -> None:
        """Buffer an item, and have the worker send it to the cluster.

        Args:
            step: The step whose function has emitted the item, or None outside of steps.
            call_number: The number of the latest step, spawn or wait, which the item follows.

        Raises:
            InvalidRequest, PayloadTooLarge: A limit is exceeded. The feed is unchanged.
            RaftqError: The cluster has rejected earlier items, or the attempt has ended.
        """
        buffer = self.buffer
        with buffer.lock:
            if buffer.error is not None:
                if isinstance(buffer.error, LeaseLost):
                    return  # The attempt is about to be interrupted.
                raise buffer.error.with_traceback(None)
            if buffer.is_closed:
                raise NotRunning("the attempt has ended, so code that outlives it cannot emit")
            # The cluster keeps the latest value of each name, and limits their number and size.
            growth_bytes = len(value) - self.latest_size_by_name.get(name, 0)
            self._raise_if_latest_values_exceed_limits(
                name, self._latest_total_bytes + growth_bytes
            )
            self._append(name, value, step, call_number)
            self.latest_size_by_name[name] = len(value)
            self._latest_total_bytes += growth_bytes
        self._control.send_feed(buffer)

    def _raise_if_latest_values_exceed_limits(self, name: str, total_bytes: int) -> None:
        """Raise if the feed would have too many names, or their latest values too many bytes."""
        is_new_name = name not in self.latest_size_by_name
        if is_new_name and len(self.latest_size_by_name) >= limits.FEED_NAMES_MAX:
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

    def _append(
        self, name: str, value: bytes, step: DurableOperation | None, call_number: int
    ) -> None:
        """Buffer an item, and count it towards the rate limit.

        Items are grouped by their step, or outside of steps by the number of the preceding call.
        The first item of a group also stores its offset, from which a retry discards the group.
        """
        entry = FeedEntry(name, value, step=None if step is None else step.name)
        size_bytes = len(value) + len(name) + len(entry.step or "") + _ENTRY_OVERHEAD_BYTES
        if step is not None and step.name not in self._first_offset_by_step:
            first = self._append_and_store_offset(entry, size_bytes, key=_offset_key_of(step))
            self._first_offset_by_step[step.name] = first
        elif step is None and call_number not in self._first_offset_after_call:
            first = self._append_and_store_offset(entry, size_bytes, key=str(call_number))
            self._first_offset_after_call[call_number] = first
        else:
            self.buffer.entries.append(BufferedEntry(entry, size_bytes))
        self.buffer.size_bytes += size_bytes
        self._count_towards_rate_limit(size_bytes)

    def _append_and_store_offset(self, entry: FeedEntry, size_bytes: int, key: str) -> _FirstOffset:
        """Buffer an item, and have the cluster store the item's offset in the feed under `key`.

        The cluster stores one offset for each step that emits, and one for each gap between steps
        in which the task emits. Raise InvalidStep if it cannot store another offset.
        """
        offsets_max = limits.FEED_NOTES_MAX  # The protocol calls the stored offsets "notes".
        if len(self._first_offset_by_step) + len(self._first_offset_after_call) >= offsets_max:
            raise InvalidStep(
                f"the task has emitted items in or between {offsets_max} steps, which is "
                "the limit: continue with run.again"
            )
        offset = self.buffer.last_offset + 1
        self.buffer.entries.append(BufferedEntry(entry, size_bytes, first_offsets={key: offset}))
        return _FirstOffset(key, offset)

    def _count_towards_rate_limit(self, size_bytes: int) -> None:
        """Move the rate limit's deadline ahead by the time that an item takes at the allowed rate.

        After a quiet period the item counts as sent up to `_BURST_SECONDS` ago, to allow a burst.
        """
        started_at = max(self.rate_limit_deadline, time.monotonic() - _BURST_SECONDS)
        self.rate_limit_deadline = started_at + size_bytes / limits.FEED_BYTES_PER_SECOND_MAX

    # ------------------------------------------------------------ replays

    def withhold_item(self, name: str, value: bytes) -> None:
        """Keep an item of a replay out of the feed, because an earlier run has probably sent it.

        The item waits in memory. It is dropped if the replay reaches a recorded call, and sent
        after all if the replay begins a new operation or returns instead.
        """
        self._withheld_bytes += len(value) + _ENTRY_OVERHEAD_BYTES
        # Items above the limit are lost. That raises an error only if they must be sent later.
        if not self._are_withheld_items_over_limit:
            self._withheld_items.append(_Item(name, value))

    @property
    def _are_withheld_items_over_limit(self) -> bool:
        """Whether the withheld items exceed the size of a feed, above which no more are kept."""
        return self._withheld_bytes > limits.FEED_BYTES_MAX

    def clear_withheld_items(self) -> None:
        self._withheld_items.clear()
        self._withheld_bytes = 0

    def add_withheld_items(self, call_number: int) -> None:
        """Add the items that a replay has withheld as likely repeats, but that turn out to be new.

        Raise InvalidStep instead if the items were too large to be kept in memory.

        Args:
            call_number: The number of the task's last step, spawn or wait before the items.
        """
        items = list(self._withheld_items)
        was_over_limit = self._are_withheld_items_over_limit
        self.clear_withheld_items()
        if was_over_limit:
            raise InvalidStep(
                f"the replay has emitted more than {limits.FEED_BYTES_MAX} bytes outside of steps, "
                "and has then skipped recorded steps: emit these items inside a step"
            )
        for item in items:
            self.add(item.name, item.value, step=None, call_number=call_number)

    # ------------------------------------------------------------ markers

    def discard_steps_except(self, recorded_steps: Collection[str]) -> None:
        """Discard the items of the steps that will run again, because they have no record.

        A nested step keeps its items if its outermost step has a record, since a replay skips both.
        """
        step_names = list(self._first_offset_by_step)
        if not step_names:
            return
        recorded_digests = set(map(_digest, recorded_steps))
        for name in step_names:
            outermost_step_digest = self._first_offset_by_step[name].outermost_step_digest
            is_inside_recorded_step = outermost_step_digest in recorded_digests
            if name not in recorded_steps and not is_inside_recorded_step:
                self.discard_step(name)

    def discard_after_call(self, call_number: int) -> None:
        """Discard the items that the task has emitted outside of steps since a numbered call.

        For `call_number=3`, these are the items between calls 3 and 4, calls 4 and 5, and so on.
        The offsets at which those groups of items begin are deleted, here and in the cluster.
        """
        numbers = [number for number in self._first_offset_after_call if number >= call_number]
        if not numbers:
            return
        group_starts = [self._first_offset_after_call.pop(number) for number in numbers]
        first_offset = min(start.offset for start in group_starts)
        offset_keys = [start.key for start in group_starts]
        step_name = None  # These items were emitted outside of steps.
        self._add_discard_marker(step_name, first_offset, offset_keys)

    def discard_step(self, name: str) -> None:
        """Discard the items of a step, if it has any, because its function runs again."""
        if (first := self._first_offset_by_step.get(name)) is not None:
            self._add_discard_marker(name, first.offset, [first.key])
            del self._first_offset_by_step[name]

    def _add_discard_marker(
        self, step_name: str | None, first_offset: int, offset_keys: list[str]
    ) -> None:
        """Buffer an entry that makes the feed's readers discard earlier items, and send the buffer.

        Args:
            step_name: The step whose items are discarded, or None for the items outside of steps.
            first_offset: The offset in the feed of the first item to discard.
            offset_keys: The cluster keeps a dictionary of the offsets at which groups of items
                begin. These are the keys of the discarded groups, which the marker deletes.
        """
        marker = FeedEntry(name="", step=step_name, discard_after=first_offset - 1)
        offset_updates = dict.fromkeys(offset_keys, _OFFSET_THAT_DELETES)
        buffered_marker = BufferedEntry(marker, size_bytes=0, first_offsets=offset_updates)
        with self.buffer.lock:
            if self.buffer.is_writable:  # Otherwise the marker could never be sent.
                self.buffer.entries.append(buffered_marker)
        self._control.send_feed(self.buffer)


def _offset_key_of(step: DurableOperation) -> str:
    """Return the key under which the cluster stores the offset of a step's first item.

    For "upload" nested in "publish", the key is "DIGEST_OF_PUBLISH:upload". If "publish" has a
    record, a replay skips both steps, so the items of "upload" must stay. A digest suffices to find
    that record, whereas the marker that discards the items needs the full name "upload".
    """
    outermost = step
    while outermost.enclosing_step is not None:
        outermost = outermost.enclosing_step
    return f"{_digest(outermost.name)}:{step.name}"


def _digest(step_name: str) -> str:
    """Return eight hex digits for a step's name. They are stored, so they must not change."""
    return f"{zlib.crc32(step_name.encode(errors='replace')):08x}"
