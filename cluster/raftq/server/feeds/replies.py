"""Builds the replies to reads of feeds. Nodes and the in-memory broker share these functions.

A feed is the stream of entries that a task, its *owner*, emits. Entries have consecutive positions
and are stored in *chunks*; `after` is the position before the first. The *epoch* changes when the
cluster is restored. A reader that does not know the epoch or the owner's sequence number sends 0.
"""

import zlib
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec import Raw, Struct, structs

from raftq.core.machine import Machine
from raftq.core.tasks.task import state_of
from raftq.protocol import limits
from raftq.protocol.errors import Conflict, ForgottenTask
from raftq.protocol.feeds import (
    FeedCall,
    FeedChunk,
    FeedHead,
    FeedHeadCall,
    FeedPart,
    FeedParts,
    FeedRead,
    FeedReply,
    FeedsCall,
    LatestValue,
)
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.replies import TaskStatus
from raftq.server.feeds.cache import FeedCache

_PART_BYTES: Final = 200
"""An upper estimate of the size of a part without its chunks."""


class FeedOwner(Struct, frozen=True, gc=False):
    """A task and the last position of its feed, at one log index."""

    id: bytes
    sequence: int
    queue: str
    state: TaskState
    is_call: bool
    enqueued_at_ms: int
    position: int

    @property
    def is_finished(self) -> bool:
        return self.state in FINISHED_STATES


def stored_owner(machine: Machine, task_id: bytes) -> FeedOwner | None:
    """Describe a task if it is still in memory, with the last position of its feed."""
    task = machine.record_of(task_id)
    if task is None:
        return None
    position = machine.feeds.position_of(task.sequence)
    state, is_call = state_of(task), task.label.is_call
    return FeedOwner(
        task.id, task.sequence, task.queue, state, is_call, task.enqueued_at_ms, position
    )


def evicted_owner(task: TaskStatus) -> FeedOwner:
    return FeedOwner(
        *(task.id, task.sequence, task.queue, task.state, task.is_call),
        *(task.enqueued_at_ms, task.feed_position),
    )


def _epoch_of(machine: Machine) -> int:
    """Every restore gives a group a new cluster id."""
    return zlib.crc32((machine.cluster_id or "").encode())


def cursor_error(machine: Machine, call: FeedCall, owner: FeedOwner) -> Conflict | None:
    """Return the error if a cursor is from another feed. An epoch or sequence of 0 is unset."""
    if call.after and call.epoch not in (0, _epoch_of(machine)):
        return Conflict(
            "the cluster has been restored from a backup since this feed was read, or the cursor "
            "is from another cluster: read from position 0"
        )
    if call.after and call.sequence not in (0, owner.sequence):
        return Conflict(
            "the task whose feed was being read has expired, and a new task has its id: read from "
            "position 0"
        )
    if call.after > owner.position:
        return Conflict(
            f"the feed ends at position {owner.position}, before {call.after}; the id may have "
            "been reused, or the cluster restored from a backup: read from position 0"
        )
    return None


def part_of(machine: Machine, owner: FeedOwner, chunks: Sequence[FeedChunk]) -> FeedPart:
    """Build a reply from consecutive chunks. Without any, the reader skips to the feed's end."""
    after = chunks[0].after if chunks else owner.position
    last_position = chunks[-1].position if chunks else owner.position
    return FeedPart(
        *(owner.id, owner.sequence, owner.queue, owner.state, owner.is_call, after),
        chunks=[chunk.entries for chunk in chunks],
        is_finished=owner.is_finished and last_position == owner.position,
        group=machine.groups.number,
        epoch=_epoch_of(machine),
    )


def changed_parts(machine: Machine, cache: FeedCache, call: FeedsCall) -> FeedParts:
    """Return `(index in call.cursors, new entries)` for each feed that has changed.

    None instead of entries makes the client read that feed separately. This runs for every reader
    several times a second, so it avoids function calls.
    """
    parts: list[tuple[int, FeedPart | None]] = []
    feeds, group, task_at = machine.feeds.by_sequence, machine.groups.number, machine.record_at
    epoch, bytes_left = _epoch_of(machine), limits.LEASE_REPLY_BYTES_MAX
    for index, cursor in enumerate(call.cursors):
        task_id, sequence, after = cursor.task_id, cursor.sequence, cursor.after
        task = task_at(sequence)
        was_restored = cursor.epoch not in (0, epoch)  # Restoring a backup changes the epoch.
        if task is None or task.id != task_id or was_restored or task.state in FINISHED_STATES:
            parts.append((index, None))  # The cursor's task is gone or has finished.
            continue
        feed = feeds.get(sequence)
        last_position = 0 if feed is None else feed.position
        if after == last_position:
            continue
        chunks = cache.read(task_id, sequence, after)
        cache_lacks_next_entry = not chunks or chunks[0].after > after
        if cache_lacks_next_entry or bytes_left < 0:
            parts.append((index, None))
            continue
        first, state, is_call = chunks[0], task.state, task.label.is_call
        assert state is not None
        packed = [chunk.entries for chunk in chunks]
        part = FeedPart(  # `is_finished` is False.
            task_id, sequence, task.queue, state, is_call, first.after, packed, False, group, epoch
        )
        parts.append((index, part))
        later_chunks_bytes = chunks[-1].total_bytes - first.total_bytes  # Both are running totals.
        bytes_left -= _PART_BYTES + len(first.entries) + later_chunks_bytes
    return FeedParts(parts)


def stored_latest(machine: Machine, owner: FeedOwner) -> list[LatestValue] | None:
    """Return the latest values of a feed, or None if only the history has them."""
    if not owner.position:
        return []
    feed = machine.feeds.by_sequence.get(owner.sequence)
    return None if feed is None or feed.latest is None else [*feed.latest.values()]


def head_of(
    machine: Machine, call: FeedHeadCall, owner: FeedOwner, latest: list[LatestValue] | None
) -> FeedHead:
    """Return a feed's last position and the latest value of `call.name`, or of all if it is None.

    The empty name asks instead for the values' sizes and the notes that a worker stored for later
    attempts. `latest` is None if the values are lost.

    Raises:
        ForgottenTask: The call asks for values, but they are lost.
    """
    wants_sizes_and_notes = call.name == ""
    wants_all_values = call.name is None
    are_values_lost = latest is None
    if are_values_lost and not wants_sizes_and_notes:
        raise ForgottenTask(
            "the task has finished, and the latest values of its feed have left memory and are in "
            "no history"
        )
    values = latest or []
    sizes: dict[str, int] = {}
    notes: dict[str, int] = {}
    if wants_sizes_and_notes:
        sizes = {value.name: len(value.value) for value in values}
        feed = machine.feeds.by_sequence.get(owner.sequence)
        if feed is not None:
            notes = dict(feed.notes)
    wanted = [value for value in values if wants_all_values or value.name == call.name]
    return FeedHead(
        owner.id, owner.state, owner.position, wanted, sizes, notes, owner.queue, owner.is_call
    )


def ends_wait(call: FeedRead, reply: FeedReply) -> bool:
    """Return whether a long poll can end: there is data, the task finished, or entries are lost."""
    if isinstance(reply, FeedParts):
        return bool(reply.parts)
    if reply.state in FINISHED_STATES:
        return True
    if isinstance(reply, FeedHead):
        return bool(reply.latest)
    # A reply that starts later than the requested position means that entries are lost.
    return bool(reply.chunks) or (isinstance(call, FeedCall) and reply.after > call.after)


_ENTRY_BYTES: Final = 64
"""Added to the size of each entry, because even an empty one takes time and space as JSON."""
_unpack_chunk: Final = msgspec.msgpack.Decoder(list[Raw]).decode
_pack_chunk: Final = msgspec.msgpack.encode


def packed_bytes(part: FeedPart) -> int:
    return sum(map(len, part.chunks))


def first_slice(part: FeedPart, after: int, size_bytes: int) -> tuple[FeedPart, FeedPart | None]:
    """Split a part into about `size_bytes` of entries after a position, and the rest or None.

    The slice has at least one entry, if any. The rest keeps whole chunks: cutting [1, 2, 3] [4] may
    give [1, 2] and the rest [1, 2, 3] [4], so the caller passes `after=2` for the next slice.
    """
    entries: list[Raw] = []
    used_bytes, rest = 0, None
    for entry, chunk_index, chunk_after in _entries_after(part, after):
        used_bytes += len(entry) + _ENTRY_BYTES
        if entries and used_bytes > size_bytes:
            rest = structs.replace(part, after=chunk_after, chunks=part.chunks[chunk_index:])
            break
        entries.append(entry)
    chunks = [_pack_chunk(entries)] if entries else []
    is_last = part.is_finished and rest is None
    first = structs.replace(part, after=max(after, part.after), chunks=chunks, is_finished=is_last)
    return first, rest


def _entries_after(part: FeedPart, after: int) -> Iterator[tuple[Raw, int, int]]:
    """Yield each entry after a position, its chunk's index, and the position before that chunk."""
    chunk_after = part.after
    for chunk_index, chunk in enumerate(part.chunks):
        entries = _unpack_chunk(chunk)
        already_read = max(after - chunk_after, 0)
        for entry in entries[already_read:]:
            yield entry, chunk_index, chunk_after
        chunk_after += len(entries)
