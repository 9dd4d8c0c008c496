"""The feed of a task: the items that it emits while it runs, and each name's latest value.

The entries of a feed have *positions*, which start at 1, have no holes, and never start again.
Only the holder of a task's lease writes, so it knows the position of each entry before it sends
it, and the cluster recognizes a retry by those positions. Entries stay packed as the worker sent
them until a reader unpacks them. See docs/decisions/feeds.md.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Final, Literal, NamedTuple, TypeAlias

import msgspec
from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import Count, Index, TaskId, TaskState, Token, UuidOf, WaitMs

_Name: TypeAlias = Annotated[str, Meta(max_length=limits.FEED_NAME_CHARACTERS_MAX)]
_NoteKey: TypeAlias = Annotated[str, Meta(max_length=limits.FEED_NOTE_CHARACTERS_MAX)]
FeedKind: TypeAlias = Literal["item", "retry", "gap"]


class FeedEntry(Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """An item, or with `discard_after` a retry marker. See `FeedRecord`."""

    name: _Name
    value: Annotated[bytes, Meta(max_length=limits.FEED_ITEM_BYTES_MAX)] = b""
    step: _Name | None = None
    discard_after: Count | None = None


_Entries: TypeAlias = Annotated[
    list[FeedEntry], Meta(min_length=1, max_length=limits.FEED_BATCH_ENTRIES_MAX)
]
_encode: Final = msgspec.msgpack.Encoder().encode
unpack_entries: Final = msgspec.msgpack.Decoder[list[FeedEntry]](_Entries).decode


def pack_entries(entries: Sequence[FeedEntry]) -> bytes:
    return _encode(entries)


class FeedBatch(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """Entries for the feed of a leased task, which get the positions after `after`."""

    token: Token
    after: Count
    entries: Annotated[bytes, Meta(max_length=limits.FEED_BATCH_BYTES_MAX)]
    """The result of `pack_entries`."""
    notes: Annotated[dict[_NoteKey, Count], Meta(max_length=limits.FEED_NOTES_MAX)] = {}
    """Changes to what the worker stores for later attempts. A value of 0 deletes its key. They
    apply if the batch has a new entry."""


class Emit(Struct, array_like=True, frozen=True, tag=71, forbid_unknown_fields=True):
    """Append to the feeds of leased tasks (entry version 10).

    Each batch succeeds or fails as a whole. Entries at positions that are in use are skipped.
    """

    items: Annotated[
        list[FeedBatch], Meta(min_length=1, max_length=limits.SETTLEMENTS_PER_CALL_MAX)
    ]


class FeedChunk(Struct, array_like=True, frozen=True, gc=False):
    """The entries that one batch appended, as caches and histories store them."""

    after: int
    position: int
    """The position of the last entry."""
    total_bytes: int
    """The size of all chunks of the feed up to and including this one."""
    index: int
    entries: bytes


class Emitted(Struct, array_like=True, frozen=True, gc=False):
    """What one batch appended to the feed of a task."""

    task_id: bytes
    sequence: int
    queue: str
    chunk: FeedChunk


def first_page(chunks: Iterable[FeedChunk]) -> list[FeedChunk]:
    """Return the leading consecutive chunks, up to and including the one that fills a reply."""
    page: list[FeedChunk] = []
    for chunk in chunks:
        if page and chunk.after != page[-1].position:
            break
        page.append(chunk)
        # `total_bytes` is cumulative, so the difference leaves out the first chunk.
        is_large = chunk.total_bytes - page[0].total_bytes >= limits.FEED_PAGE_BYTES
        if is_large or chunk.position - page[0].after >= limits.FEED_BATCH_ENTRIES_MAX:
            break
    return page


class FeedCall(Struct, array_like=True, frozen=True, tag=72, forbid_unknown_fields=True):
    """Read a feed after a position, waiting up to `wait_ms` for an entry or the task's end."""

    task_id: TaskId
    after: Count = 0
    sequence: Index = 0
    """The task's sequence number from the previous reply, or 0 for a reader's first call."""
    wait_ms: WaitMs = 0
    epoch: Index = 0
    """The group's epoch from the previous reply; see `FeedOrigin`."""


class FeedPart(Struct, array_like=True, frozen=True, gc=False, tag=72):
    """Consecutive entries of a feed, whose positions follow `after`.

    They may start before the requested position. If they start later, the others are lost.
    """

    id: TaskId
    sequence: int
    queue: str
    state: TaskState
    is_call: bool
    after: int
    chunks: list[bytes]
    is_finished: bool = False
    """Whether the task has finished, and no entry follows these."""
    group: int = 0
    epoch: int = 0


class FeedCursor(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    task_id: TaskId
    after: Count
    sequence: Index
    epoch: Index = 0


class FeedsCall(Struct, array_like=True, frozen=True, tag=73, forbid_unknown_fields=True):
    """Continue reading many feeds, waiting up to `wait_ms` until one of them has changed."""

    cursors: Annotated[
        list[FeedCursor], Meta(min_length=1, max_length=limits.FEED_CURSORS_PER_CALL_MAX)
    ]
    wait_ms: WaitMs = 0


class FeedParts(Struct, array_like=True, frozen=True, tag=73):
    """The feeds that have changed, each with the index of its cursor in the call.

    A part is null if the feed must be read with a `FeedCall`, for example because its task has
    finished, or because its next entry is not in the node's memory.
    """

    parts: list[tuple[int, FeedPart | None]]


class FeedHeadCall(Struct, array_like=True, frozen=True, tag=74, forbid_unknown_fields=True):
    """Read the latest value of one name, or without a name those of all names.

    It waits up to `wait_ms` for a value or the task's end. The empty name reads the notes instead.
    """

    task_id: TaskId
    name: _Name | None = None
    wait_ms: WaitMs = 0


class LatestValue(Struct, array_like=True, frozen=True, gc=False):
    """The newest item of a name."""

    name: str
    value: bytes
    position: int
    step: str | None = None


class FeedHead(Struct, array_like=True, frozen=True, tag=74):
    """The last position of a feed, and the requested latest values."""

    id: TaskId
    state: TaskState
    position: int = 0
    latest: list[LatestValue] = []
    latest_bytes: dict[str, int] = {}
    """The size of each name's latest value. This and `notes` are only for the empty name."""
    notes: dict[str, int] = {}
    queue: str = ""
    is_call: bool = False

    uuid = UuidOf("id")


FeedRead: TypeAlias = FeedCall | FeedsCall | FeedHeadCall
FeedReply: TypeAlias = FeedPart | FeedParts | FeedHead


_CURSOR: Final = re.compile("([0-9]{1,18})(?:-([0-9]{1,2})-([0-9]{1,18})-([0-9a-f]{1,8}))?")


class FeedOrigin(NamedTuple):
    """Identifies a feed. A `sequence` or an `epoch` of 0 is unknown, and matches any feed.

    A position alone is ambiguous: a later task can have the same id, and a restored cluster assigns
    the positions that follow its backup again. A cursor therefore also names the feed of its
    position.
    """

    group: int = 0
    sequence: int = 0
    """The task's sequence number."""
    epoch: int = 0
    """A number that changes when the group is restored from a backup."""

    def cursor(self, position: int) -> str:
        return f"{position}-{self.group}-{self.sequence}-{self.epoch:x}"


def parse_cursor(after: object) -> tuple[int, FeedOrigin]:
    """Split a cursor such as "5-0-17-a3" into position 5 and its feed. "5" matches any feed."""
    match = _CURSOR.fullmatch(str(after)) if isinstance(after, int | str) else None
    if match is None:
        raise InvalidRequest(
            f"invalid feed position {after!r:.80}: expected the cursor of an earlier read, or an "
            "integer of at least 0"
        )
    position, group, sequence, epoch = match.groups("0")
    return int(position), FeedOrigin(int(group), int(sequence), int(epoch, 16))


class FeedRecord(Struct, frozen=True, gc=False):
    """An entry of a feed, as a reader receives it.

    A `retry` discards the earlier items of its `step` whose position is above `discard_after`. A
    `gap` stands for all entries after the previous record, up to and including its position.
    """

    position: int
    kind: FeedKind
    name: str = ""
    value: bytes = b""
    step: str | None = None
    discard_after: int | None = None


class FeedPage(Struct, frozen=True):
    """The next records of a feed. Pass `cursor` to the next read."""

    records: list[FeedRecord]
    position: int
    state: TaskState
    is_finished: bool = False
    """Whether the task has finished, and no record follows these. A dead task counts."""
    origin: FeedOrigin = FeedOrigin()
    is_call: bool = False
    """Whether the task is an App's call, whose values are serialized by that App."""

    @property
    def cursor(self) -> str:
        return self.origin.cursor(self.position)


def page_of(part: FeedPart, after: int) -> FeedPage:
    """Unpack the entries of a part that follow a position."""
    position = part.after
    records = [FeedRecord(position, "gap")] if position > after else []
    for chunk in part.chunks:
        for entry in unpack_entries(chunk):
            position += 1
            if position > after:
                kind: FeedKind = "item" if entry.discard_after is None else "retry"
                records.append(
                    FeedRecord(
                        position, kind, entry.name, entry.value, entry.step, entry.discard_after
                    )
                )
    origin = FeedOrigin(part.group, part.sequence, part.epoch)
    return FeedPage(
        records, max(position, after), part.state, part.is_finished, origin, part.is_call
    )
