"""Appends to the feeds of tasks, and ends them with their tasks."""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from google_crc32c import value as crc32c

from raftq.core.state.effects import FeedEnded
from raftq.core.state.feeds import Feed, note_size_bytes, value_size_bytes
from raftq.core.state.table import Table
from raftq.core.tasks.task import CANCELLED, LEASED, TaskRecord
from raftq.protocol import limits
from raftq.protocol.errors import (
    Conflict,
    InvalidRequest,
    LeaseLost,
    PayloadTooLarge,
    QueueFull,
    TaskCancelled,
)
from raftq.protocol.feeds import (
    Emitted,
    FeedBatch,
    FeedChunk,
    LatestValue,
    pack_entries,
    unpack_entries,
)
from raftq.protocol.fields import TASK_NAME_PATTERN
from raftq.protocol.replies import SettledTask
from raftq.protocol.wire.codec import MALFORMED

_NAME: Final = re.compile(TASK_NAME_PATTERN)
_ACCEPTED: Final = SettledTask(LEASED)
_LEASE_LOST: Final = SettledTask(None, LeaseLost.code)
_CANCELLED: Final = SettledTask(CANCELLED, TaskCancelled.code)
_MALFORMED: Final = SettledTask(
    LEASED,
    InvalidRequest.code,
    f"invalid feed entries: expected 1 to {limits.FEED_BATCH_ENTRIES_MAX} packed entries, with "
    f"values of at most {limits.FEED_ITEM_BYTES_MAX} bytes and names of 1 to "
    f"{limits.FEED_NAME_CHARACTERS_MAX} characters without control characters",
)
_ALL_FULL: Final = SettledTask(
    LEASED,
    QueueFull.code,
    "the latest values of all feeds have reached their size limit: let some tasks finish, or "
    "discard dead ones",
)


def emit(table: Table, batch: FeedBatch) -> SettledTask:
    """Append the entries of a batch that are new. A rejected batch changes nothing."""
    task = table.by_token.get(batch.token)
    if task is None or task.state is not LEASED:
        is_cancelled = task is not None and task.state is CANCELLED and task.lease is not None
        return _CANCELLED if is_cancelled else _LEASE_LOST
    feeds, packed = table.feeds, batch.entries
    feed = feeds.by_sequence.get(task.sequence) or Feed(latest={})
    after = feed.position
    # A lease can repeat only its own entries. Skipping any others would lose the new ones.
    token_after = feed.token_after if feed.token == batch.token else after
    if not token_after <= batch.after <= after:
        text = f"the entries cannot follow position {batch.after}: continue after {after}"
        return SettledTask(LEASED, Conflict.code, text)
    try:
        entries = unpack_entries(packed)
    except MALFORMED:
        return _MALFORMED
    table.work += 10 + len(entries) // 3 + len(batch.notes)
    if batch.after < after:
        entries = entries[after - batch.after :]
        if not entries:
            return _ACCEPTED
        packed = pack_entries(entries)
    newest = {entry.name: at for at, entry in enumerate(entries) if entry.discard_after is None}
    latest = feed.latest
    assert latest is not None
    changed: dict[str, LatestValue] = {}
    names, value_growth, growth = len(latest), 0, 0
    for name, at in newest.items():
        entry = entries[at]
        value = changed[name] = LatestValue(name, entry.value, after + at + 1, entry.step)
        if (earlier := latest.get(name)) is not None:
            difference = len(entry.value) - len(earlier.value)
            value_growth, growth = value_growth + difference, growth + difference
        elif _NAME.match(name):
            names += 1
            value_growth, growth = value_growth + len(entry.value), growth + value_size_bytes(value)
        else:
            return _MALFORMED
    notes = len(feed.notes)
    if batch.notes:
        added, note_growth = _note_growth(feed.notes, batch.notes)
        notes, growth = notes + added, growth + note_growth
    if rejection := _limit_rejection(names, feed.value_bytes + value_growth, notes):
        return rejection
    if growth > 0 and feeds.live_bytes + growth > limits.FEEDS_LIVE_BYTES_MAX:
        return _ALL_FULL
    feeds.by_sequence[task.sequence] = feed
    feeds.live_bytes += growth
    latest.update(changed)
    feed.token, feed.token_after = batch.token, token_after
    feed.position += len(entries)
    feed.total_bytes += len(packed)
    feed.value_bytes += value_growth
    feed.size_bytes += growth
    table.mix(task.sequence, feed.position, crc32c(packed))
    for key, number in batch.notes.items():
        if number:
            feed.notes[key] = number
        else:
            feed.notes.pop(key, None)
        table.mix(crc32c(key.encode()), number)
    chunk = FeedChunk(after, feed.position, feed.total_bytes, table.index, packed)
    feeds.emitted.append(Emitted(task.id, task.sequence, task.queue, chunk))
    return _ACCEPTED


def _note_growth(notes: Mapping[str, int], changes: Mapping[str, int]) -> tuple[int, int]:
    """Return by how many keys and bytes a feed's notes grow. A change to 0 deletes its key."""
    count = size_bytes = 0
    for key, value in changes.items():
        added = bool(value) - (key in notes)  # 1 if created, -1 if deleted, otherwise 0.
        count += added
        size_bytes += added * note_size_bytes(key)
    return count, size_bytes


def _limit_rejection(names: int, value_bytes: int, notes: int) -> SettledTask | None:
    if names > limits.FEED_NAMES_MAX:
        text = f"a feed can have {limits.FEED_NAMES_MAX} names: put what varies into the value"
        return SettledTask(LEASED, InvalidRequest.code, text)
    if value_bytes > limits.FEED_LATEST_BYTES_MAX:
        text = (
            f"the latest values of this feed would take {value_bytes} bytes, and the limit is "
            f"{limits.FEED_LATEST_BYTES_MAX}: use fewer names or smaller values"
        )
        return SettledTask(LEASED, PayloadTooLarge.code, text)
    if notes > limits.FEED_NOTES_MAX:
        text = f"a feed can have {limits.FEED_NOTES_MAX} notes: delete some"
        return SettledTask(LEASED, InvalidRequest.code, text)
    return None


def start_run(table: Table, task: TaskRecord) -> None:
    """Drop the notes of a task that starts again without its steps. Its entries stay."""
    if (feed := table.feeds.by_sequence.get(task.sequence)) is not None:
        _drop_notes(table, feed)


def _drop_notes(table: Table, feed: Feed) -> None:
    """Delete the notes that workers stored for later attempts, and stop counting their bytes."""
    table.work += 2 + len(feed.notes) // 5
    size_bytes = sum(map(note_size_bytes, feed.notes))
    feed.size_bytes -= size_bytes
    table.feeds.live_bytes -= size_bytes
    feed.notes = {}


def end_finished(table: Table) -> None:
    """End the feeds of the tasks that the current entry has finished for good.

    The history receives their latest values. Memory keeps those of the newest feeds too.
    """
    feeds = table.feeds
    for task, _, _ in table.finished:
        if task.sequence in feeds.by_sequence:
            _end(table, task)
    # Over the limit, the oldest feeds lose their values and keep only their final position.
    while feeds.retained_bytes > limits.FEEDS_RETAINED_BYTES_MAX:
        sequence, feed = next(iter(feeds.retained.items()))
        feeds.remove(sequence)
        feeds.add(sequence, Feed(feed.position, feed.total_bytes, has_ended=True))
        table.work += 2


def evict(table: Table, tasks: Iterable[TaskRecord]) -> None:
    """Remove the feeds of evicted tasks, which may have finished in the current entry."""
    for task in tasks:
        if task.sequence in table.feeds.by_sequence:
            _end(table, task)
            table.feeds.remove(task.sequence)


def _end(table: Table, task: TaskRecord) -> None:
    feed = table.feeds.by_sequence[task.sequence]
    if not feed.has_ended:
        assert feed.latest is not None
        _drop_notes(table, feed)
        table.feeds.remove(task.sequence)
        feed.has_ended = True
        table.feeds.add(task.sequence, feed)
        table.history_events.append(FeedEnded(task, feed.position, [*feed.latest.values()]))
