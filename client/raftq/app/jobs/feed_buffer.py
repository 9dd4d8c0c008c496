"""The feed entries of one attempt that the cluster has not confirmed yet.

The holder of a lease is the only writer of its task's feed, so it knows the *offset* of every
entry: its number in the feed, from 1. The protocol calls that its position. The cluster skips the
offsets that it already has. The worker's sender and a step that is about to be recorded can
therefore send the same entries without waiting for each other.
"""

import threading
from collections.abc import Mapping
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec import Struct

from raftq.client.async_client import AsyncClient
from raftq.client.consuming.outages import OUTAGE
from raftq.protocol import limits
from raftq.protocol.errors import RaftqError, error_from_code
from raftq.protocol.feeds import FeedBatch, FeedEntry, pack_entries
from raftq.protocol.replies import SettledTask

_get_size_bytes: Final = attrgetter("size_bytes")


class BufferedEntry(Struct, array_like=True, frozen=True):
    """A feed entry that waits to be sent. Child processes send these to their worker."""

    entry: FeedEntry
    size_bytes: int
    """Approximately how much of the buffer it takes."""
    first_offsets: Mapping[str, int] | None = None
    """By key, where the items of a step or those after a call begin. 0 deletes the key.

    The cluster stores these atomically with the entry; see `FeedBatch.notes`.
    """


class EntrySlice(NamedTuple):
    """Consecutive entries of a feed."""

    preceding_offset: int
    entries: list[BufferedEntry]


class UnsentFeedBatch(NamedTuple):
    """A batch to send, and the offset that the cluster's reply will confirm."""

    batch: FeedBatch
    last_offset: int


class FeedBuffer:
    """Holds an attempt's feed entries until the cluster confirms them. It is thread-safe.

    Args:
        token: The fencing token of the attempt's lease.
        offset: The offset of the feed's last entry when the attempt began.
    """

    def __init__(self, token: int, offset: int) -> None:
        self.token: Final = token
        self.lock: Final = threading.RLock()
        self.confirmed_offset = offset
        """The offset up to which the cluster has the entries."""
        self.entries: Final[list[BufferedEntry]] = []
        """The entries after `confirmed_offset`. Hold `lock` to append one."""
        self.size_bytes = 0
        self.error: RaftqError | None = None
        """Why no more entries can be written, such as the loss of the lease."""
        self.is_closed = False
        """Whether the attempt has ended. Only code that outlives it can still emit."""

    @property
    def last_offset(self) -> int:
        """The offset of the newest entry."""
        with self.lock:
            return self.confirmed_offset + len(self.entries)

    @property
    def is_writable(self) -> bool:
        """Whether a new entry can still reach the cluster."""
        return self.error is None and not self.is_closed

    def entries_after(self, offset: int) -> EntrySlice:
        """Return the unconfirmed entries after an offset."""
        with self.lock:
            preceding_offset = max(offset, self.confirmed_offset)
            skipped_count = preceding_offset - self.confirmed_offset
            return EntrySlice(preceding_offset, self.entries[skipped_count:])

    def merge(self, preceding_offset: int, entries: list[BufferedEntry]) -> None:
        """Append the entries that a child process has forwarded, except those already known.

        Args:
            preceding_offset: The offset in the feed after which `entries` begin.
        """
        with self.lock:
            if self.error is not None:
                return  # No more entries can be written.
            has_gap = preceding_offset > self.last_offset
            if has_gap:  # The child has sent the missing entries directly to the cluster.
                self.confirm(preceding_offset)
            known_count = self.last_offset - preceding_offset
            new_entries = entries[known_count:]
            self.entries.extend(new_entries)
            self.size_bytes += sum(map(_get_size_bytes, new_entries))

    def next_batch(self) -> UnsentFeedBatch | None:
        """Return the oldest entries that fit into one batch, or None if the buffer is empty."""
        with self.lock:
            preceding_offset = self.confirmed_offset
            entries = self.entries[: limits.FEED_BATCH_ENTRIES_MAX]
        if not entries:
            return None
        while len(packed := _pack(entries)) > limits.FEED_BATCH_BYTES_MAX:
            del entries[len(entries) // 2 :]  # The second half waits for a later batch.
        batch = FeedBatch(self.token, preceding_offset, packed, _merge_first_offsets(entries))
        return UnsentFeedBatch(batch, last_offset=preceding_offset + len(entries))

    def confirm(self, offset: int) -> None:
        """Drop the entries up to and including an offset, because the cluster has them."""
        with self.lock:
            if (count := offset - self.confirmed_offset) > 0:
                self.size_bytes -= sum(map(_get_size_bytes, self.entries[:count]))
                del self.entries[:count]
                self.confirmed_offset = offset

    def apply_reply(self, reply: SettledTask, last_offset: int) -> RaftqError | None:
        """Apply the cluster's reply to the batch that ends at `last_offset`. Return any error.

        Success confirms the batch. An outage leaves the batch in the buffer, to be sent again. Any
        other error drops all entries.
        """
        if not reply.error_code:
            self.confirm(last_offset)
            return None
        reason = reply.error_message or reply.error_code
        error = error_from_code(reply.error_code, f"the cluster rejected feed items: {reason}", {})
        if not isinstance(error, OUTAGE):
            self.drop_all_with_error(error)
        return error

    def drop_all_with_error(self, error: RaftqError) -> None:
        """Drop all entries, because they can never be written. The first error is kept."""
        with self.lock:
            self.error = self.error or error
            self.entries.clear()
            self.size_bytes = 0

    async def flush(self, client: AsyncClient) -> None:
        """Send the entries that are buffered now, and raise if the cluster has rejected any.

        This is idempotent, so it can be retried.
        """
        end_offset = self.last_offset  # Entries that are added meanwhile must not extend the loop.
        while self.confirmed_offset < end_offset and (pending := self.next_batch()) is not None:
            (reply,) = await client.emit([pending.batch])
            if (error := self.apply_reply(reply, pending.last_offset)) is not None:
                raise error
        if self.error is not None:  # An earlier or a concurrent request was rejected.
            raise self.error


def _pack(entries: list[BufferedEntry]) -> bytes:
    return pack_entries([buffered.entry for buffered in entries])


def _merge_first_offsets(entries: list[BufferedEntry]) -> dict[str, int]:
    """Merge the `first_offsets` of all entries. If a key repeats, the latest entry wins."""
    merged: dict[str, int] = {}
    for buffered in entries:
        if buffered.first_offsets:
            merged.update(buffered.first_offsets)
    return merged
