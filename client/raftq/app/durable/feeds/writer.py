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
from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, LeaseLost, PayloadTooLarge
from raftq.protocol.feeds import FeedEntry

_ENTRY_OVERHEAD_BYTES: Final = 16
"""What an entry counts towards the limits, in addition to its value and its names."""
_BURST_SECONDS: Final = 1.0
"""A task that has been quiet may emit this many seconds' worth of items at once."""


class _Section(NamedTuple):
    """The items of one step, or of the code after one call, which are discarded only together."""

    key: str
    """What the cluster stores it under: "CALL_NUMBER", or "DIGEST_OF_OUTERMOST_STEP:STEP"."""
    first_position: int


class FeedWriter:
    """Buffers the items of one run, and the markers that discard items of earlier tries.

    The threads of a task may share it.

    Args:
        position: The end of the feed when the attempt began.
        latest_bytes: By name, the size of the latest value.
        sections: By the key of a section, the position of its first item.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        position: int,
        latest_bytes: Mapping[str, int],
        sections: Mapping[str, int],
    ) -> None:
        self.buffer: Final = FeedBuffer(attempt.token, position)
        self.latest_bytes: Final = dict(latest_bytes)
        self.paced_until = 0.0
        """The `time.monotonic` time by which the rate limit allows all items so far."""
        self._control: Final = attempt.control
        self._latest_total_bytes = sum(latest_bytes.values())
        self._sections: Final[dict[int | str, _Section]] = {}
        """The sections that have items, by the number of a call or the name of a step."""
        for key, first_position in sections.items():
            self._sections[_owner_of(key)] = _Section(key, first_position)
        self._replayed: Final[list[tuple[str, bytes]]] = []
        """The items that a replay has emitted since its latest recorded call."""
        self._replayed_bytes = 0

    # ------------------------------------------------------------ items

    def add(self, name: str, value: bytes, step: DurableOperation | None, call_number: int) -> None:
        """Append an item of a step or, without one, of the code after a numbered call.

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
            total_bytes = self._latest_total_bytes + len(value) - self.latest_bytes.get(name, 0)
            if total_bytes > limits.FEED_LATEST_BYTES_MAX or name not in self.latest_bytes:
                self._check_name_limits(name, total_bytes)
            self._append(name, value, step, call_number)
            self.latest_bytes[name] = len(value)
            self._latest_total_bytes = total_bytes
        self._control.send_feed(buffer)

    def _append(
        self, name: str, value: bytes, step: DurableOperation | None, call_number: int
    ) -> None:
        """Buffer an item, and count it towards the rate limit.

        The first item of a step, or the first after a call, also starts a *section*. The cluster
        stores where that begins, so that a later run can discard the items from there.
        """
        step_name = None if step is None else step.name
        entry = FeedEntry(name, value, step_name)
        size = len(value) + len(name) + len(step_name or "") + _ENTRY_OVERHEAD_BYTES
        owner = call_number if step_name is None else step_name
        # The third element of a buffered entry is the section that the cluster must store with it.
        if owner in self._sections:
            self.buffer.entries.append((entry, size, None))
        else:
            section = self._new_section(step, call_number)
            self.buffer.entries.append((entry, size, {section.key: section.first_position}))
            self._sections[owner] = section
        self.buffer.size_bytes += size
        # Each item moves `paced_until` ahead by the time that it takes at the allowed rate. After a
        # quiet period that starts in the past, by at most `_BURST_SECONDS`, to allow a burst.
        started_at = max(self.paced_until, time.monotonic() - _BURST_SECONDS)
        self.paced_until = started_at + size / limits.FEED_BYTES_PER_SECOND_MAX

    def _check_name_limits(self, name: str, total_bytes: int) -> None:
        """Raise if the feed would have too many names, or their latest values too many bytes."""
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

    def _new_section(self, step: DurableOperation | None, call_number: int) -> _Section:
        """Return a section that starts with the next item, or raise if there are too many."""
        if len(self._sections) >= limits.FEED_NOTES_MAX:
            raise InvalidStep(
                f"the task has emitted items in or between {limits.FEED_NOTES_MAX} steps, which is "
                "the limit: continue with run.again"
            )
        if step is None:
            return _Section(str(call_number), self.buffer.position + 1)
        outermost = step  # Once that step has a record, the steps inside it never run again.
        while outermost.enclosing_step is not None:
            outermost = outermost.enclosing_step
        return _Section(f"{_digest(outermost.name)}:{step.name}", self.buffer.position + 1)

    # ------------------------------------------------------------ replays

    def keep_replayed(self, name: str, value: bytes) -> None:
        """Hold back an item that a replay emits, because the feed probably has it already.

        `drop_replayed` drops it if a recorded call follows. Otherwise `add_replayed` sends it.
        """
        self._replayed_bytes += len(value) + _ENTRY_OVERHEAD_BYTES
        # Above the limit items are only counted, and `add_replayed` raises if they are needed.
        if self._replayed_bytes <= limits.FEED_BYTES_MAX:
            self._replayed.append((name, value))

    def drop_replayed(self) -> None:
        """Drop the kept items, because the feed already has them."""
        self._replayed.clear()
        self._replayed_bytes = 0

    def add_replayed(self, call_number: int) -> None:
        """Append the items that `keep_replayed` has kept, because they have turned out to be new.

        That happens if the replay skips its remaining records. The items belong to the code after
        the call with `call_number`.
        """
        items = list(self._replayed)
        are_all_kept = self._replayed_bytes <= limits.FEED_BYTES_MAX
        self.drop_replayed()
        if not are_all_kept:
            raise InvalidStep(
                f"the replay has emitted more than {limits.FEED_BYTES_MAX} bytes outside of steps, "
                "and has then skipped recorded steps: emit these items inside a step"
            )
        for name, value in items:
            self.add(name, value, step=None, call_number=call_number)

    # ------------------------------------------------------------ markers

    def discard_unrecorded_steps(self, recorded_steps: Collection[str]) -> None:
        """Discard the items of the steps that will run again, because they have no record.

        A step inside another one keeps its items if the outermost step has a record.
        """
        steps = [owner for owner in self._sections if isinstance(owner, str)]
        if not steps:
            return
        recorded_digests = set(map(_digest, recorded_steps))
        for name in steps:
            outermost_digest, _, _ = self._sections[name].key.partition(":")
            is_skipped_by_replay = name in recorded_steps or outermost_digest in recorded_digests
            if not is_skipped_by_replay:
                self.discard_step(name)

    def discard_after_call(self, call_number: int) -> None:
        """Discard the items that were emitted outside of steps after the call with this number.

        Section 3 holds the items between calls 3 and 4, so "after call 3" includes section 3.
        """
        numbers = [owner for owner in self._sections if isinstance(owner, int)]
        sections = [self._sections.pop(number) for number in numbers if number >= call_number]
        if sections:
            first_position = min(section.first_position for section in sections)
            self._add_discard_marker(None, first_position, [section.key for section in sections])

    def discard_step(self, name: str) -> None:
        """Discard the items of a step, if it has any, because its function runs again."""
        if (section := self._sections.get(name)) is not None:
            self._add_discard_marker(name, section.first_position, [section.key])
            del self._sections[name]

    def _add_discard_marker(
        self, step: str | None, first_position: int, section_keys: list[str]
    ) -> None:
        """Buffer an entry that makes the feed's readers discard earlier items.

        Args:
            step: The step whose items are discarded, or None for the items outside of steps.
            first_position: The first item to discard.
            section_keys: The sections of those items, which the cluster then deletes.
        """
        marker = FeedEntry("", step=step, discard_after=first_position - 1)
        with self.buffer.lock:
            if self.buffer.error is None and not self.buffer.is_closed:
                size_bytes = 0
                deleted_sections = dict.fromkeys(section_keys, 0)  # Position 0 deletes a section.
                self.buffer.entries.append((marker, size_bytes, deleted_sections))
        self._control.send_feed(self.buffer)


def _owner_of(section_key: str) -> int | str:
    """Return the call number or the step of a section: 3 for "3", and "pay" for "0a1b2c3d:pay"."""
    _, _, step = section_key.partition(":")
    return step or int(section_key)


def _digest(step: str) -> str:
    """Return eight hex digits for a step's name. They are stored, so they must not change."""
    return f"{zlib.crc32(step.encode(errors='replace')):08x}"
