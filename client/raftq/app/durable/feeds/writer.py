"""Appends the items of one run to its task's feed, and marks those that are emitted again.

Every item belongs to a *section* of the task that either runs again as a whole or never does:

- An item from a step's function belongs to that step. It is final once the step has a record.
- Any other item belongs to the code after the latest call of an operation, which has a number. It
  is final once a later call has a record, because all items are sent before a record is written.

The cluster keeps the position of each section's first item, atomically with that item. A new run
compares these sections with the records, and writes a marker for each one that is not final, which
makes readers discard its items. See docs/decisions/feeds.md.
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
_DELETE_SECTION: Final = 0
"""The cluster deletes a section whose first position is set to this."""


class _Section(NamedTuple):
    """The items of one step, or those between two calls, which are discarded only together."""

    key: str
    """What the cluster stores it under: "CALL_NUMBER", or "DIGEST_OF_OUTERMOST_STEP:STEP"."""
    first_position: int

    @property
    def is_of_step(self) -> bool:
        return self.step_name != ""

    @property
    def step_name(self) -> str:
        """For the key "0a1b2c3d:pay", this is "pay"."""
        return self.key.partition(":")[2]

    @property
    def outermost_step_digest(self) -> str:
        """For the key "0a1b2c3d:pay", this is "0a1b2c3d"."""
        return self.key.partition(":")[0]

    @property
    def call_number(self) -> int:
        """For the key "3", whose items lie between the task's third and fourth call, this is 3."""
        return int(self.key)


class _Item(NamedTuple):
    name: str
    value: bytes


class FeedWriter:
    """Buffers the items of one run, and the markers that discard items of earlier tries.

    The threads of a task may share it.

    Args:
        position: The end of the feed when the attempt began.
        latest_size_by_name: The size in bytes of the latest value of each item name.
        first_positions: By the key of a section, the position of its first item.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        position: int,
        latest_size_by_name: Mapping[str, int],
        first_positions: Mapping[str, int],
    ) -> None:
        self.buffer: Final = FeedBuffer(attempt.token, position)
        self.latest_size_by_name: Final = dict(latest_size_by_name)
        self.rate_limit_deadline = 0.0
        """The `time.monotonic` time by which the rate limit allows all items so far."""
        self._control: Final = attempt.control
        self._latest_total_bytes = sum(latest_size_by_name.values())
        self._sections_by_step: Final[dict[str, _Section]] = {}
        self._sections_by_call: Final[dict[int, _Section]] = {}
        """The sections outside of steps, by the number of the call that precedes their items."""
        for key, first_position in first_positions.items():
            section = _Section(key, first_position)
            if section.is_of_step:
                self._sections_by_step[section.step_name] = section
            else:
                self._sections_by_call[section.call_number] = section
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
            self._check_latest_value_limits(name, self._latest_total_bytes + growth_bytes)
            self._append(name, value, step, call_number)
            self.latest_size_by_name[name] = len(value)
            self._latest_total_bytes += growth_bytes
        self._control.send_feed(buffer)

    def _check_latest_value_limits(self, name: str, total_bytes: int) -> None:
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

        A *section* is the items of one step, or those between two calls of the task's function.
        """
        if step is None:
            entry = FeedEntry(name, value)
            is_first_in_section = call_number not in self._sections_by_call
        else:
            entry = FeedEntry(name, value, step.name)
            is_first_in_section = step.name not in self._sections_by_step
        size_bytes = len(value) + len(name) + len(entry.step or "") + _ENTRY_OVERHEAD_BYTES
        if is_first_in_section:
            self._append_first_in_section(entry, size_bytes, step, call_number)
        else:
            self.buffer.entries.append(BufferedEntry(entry, size_bytes))
        self.buffer.size_bytes += size_bytes
        self._count_towards_rate_limit(size_bytes)

    def _append_first_in_section(
        self, entry: FeedEntry, size_bytes: int, step: DurableOperation | None, call_number: int
    ) -> None:
        """Buffer the first item of a step or, outside of steps, the first item after a call.

        The cluster stores its position, so that a later run can discard the items from there on.
        """
        self._raise_if_too_many_sections()
        key = str(call_number) if step is None else _section_key_of_step(step)
        section = _Section(key, first_position=self.buffer.position + 1)
        self.buffer.entries.append(
            BufferedEntry(entry, size_bytes, section_changes={key: section.first_position})
        )
        if step is None:
            self._sections_by_call[call_number] = section
        else:
            self._sections_by_step[step.name] = section

    def _raise_if_too_many_sections(self) -> None:
        section_count = len(self._sections_by_step) + len(self._sections_by_call)
        if section_count >= limits.FEED_NOTES_MAX:  # Each section takes one of the feed's `notes`.
            raise InvalidStep(
                f"the task has emitted items in or between {limits.FEED_NOTES_MAX} steps, which is "
                "the limit: continue with run.again"
            )

    def _count_towards_rate_limit(self, size_bytes: int) -> None:
        """Move the rate limit's deadline ahead by the time that an item takes at the allowed rate.

        After a quiet period the item counts as sent up to `_BURST_SECONDS` ago, to allow a burst.
        """
        started_at = max(self.rate_limit_deadline, time.monotonic() - _BURST_SECONDS)
        self.rate_limit_deadline = started_at + size_bytes / limits.FEED_BYTES_PER_SECOND_MAX

    # ------------------------------------------------------------ replays

    def withhold_item(self, name: str, value: bytes) -> None:
        """Withhold an item that a replay emits, because an earlier run has probably sent it.

        It is dropped if a recorded call follows, and sent if the replay skips its records instead.
        """
        self._withheld_bytes += len(value) + _ENTRY_OVERHEAD_BYTES
        if not self._has_lost_withheld_items:  # The loss is an error only if they must be sent.
            self._withheld_items.append(_Item(name, value))

    @property
    def _has_lost_withheld_items(self) -> bool:
        """Whether the withheld items exceed the size of a feed, above which no more are kept."""
        return self._withheld_bytes > limits.FEED_BYTES_MAX

    def drop_withheld_items(self) -> None:
        self._withheld_items.clear()
        self._withheld_bytes = 0

    def send_withheld_items(self, call_number: int) -> None:
        """Add the items that a replay has withheld as likely repeats, but that turn out to be new.

        Args:
            call_number: The number of the task's last call before it emitted them.
        """
        items = list(self._withheld_items)
        has_lost_items = self._has_lost_withheld_items
        self.drop_withheld_items()
        if has_lost_items:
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
        step_names = list(self._sections_by_step)
        if not step_names:
            return
        recorded_digests = set(map(_digest, recorded_steps))
        for name in step_names:
            section = self._sections_by_step[name]
            is_inside_recorded_step = section.outermost_step_digest in recorded_digests
            if name not in recorded_steps and not is_inside_recorded_step:
                self.discard_step(name)

    def discard_after_call(self, call_number: int) -> None:
        """Discard the items that were emitted outside of steps after the call with this number.

        Section 3 holds the items between calls 3 and 4, so "after call 3" includes section 3.
        """
        numbers = [number for number in self._sections_by_call if number >= call_number]
        if not numbers:
            return
        sections = [self._sections_by_call.pop(number) for number in numbers]
        first_position = min(section.first_position for section in sections)
        section_keys = [section.key for section in sections]
        step_name = None  # These items were emitted outside of steps.
        self._add_discard_marker(step_name, first_position, section_keys)

    def discard_step(self, name: str) -> None:
        """Discard the items of a step, if it has any, because its function runs again."""
        if (section := self._sections_by_step.get(name)) is not None:
            self._add_discard_marker(name, section.first_position, [section.key])
            del self._sections_by_step[name]

    def _add_discard_marker(
        self, step_name: str | None, first_position: int, section_keys: list[str]
    ) -> None:
        """Buffer an entry that makes the feed's readers discard earlier items.

        Args:
            step_name: The step whose items are discarded, or None for the items outside of steps.
            first_position: The position of the first item to discard.
            section_keys: The keys under which the cluster stores where those items begin. It
                deletes them.
        """
        last_kept_position = first_position - 1
        marker = FeedEntry(name="", step=step_name, discard_after=last_kept_position)
        deletions = dict.fromkeys(section_keys, _DELETE_SECTION)
        with self.buffer.lock:
            if self.buffer.is_writable:  # Otherwise the marker could never be sent.
                self.buffer.entries.append(
                    BufferedEntry(marker, size_bytes=0, section_changes=deletions)
                )
        self._control.send_feed(self.buffer)


def _section_key_of_step(step: DurableOperation) -> str:
    """Return the key under which the cluster stores where a step's items begin.

    It identifies the outermost step too: once that has a record, no step inside it runs again.
    """
    outermost = step
    while outermost.enclosing_step is not None:
        outermost = outermost.enclosing_step
    return f"{_digest(outermost.name)}:{step.name}"


def _digest(step_name: str) -> str:
    """Return eight hex digits for a step's name. They are stored, so they must not change."""
    return f"{zlib.crc32(step_name.encode(errors='replace')):08x}"
