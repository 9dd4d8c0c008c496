"""Reading the feed of a task: `job.feed` and `job.latest`.

The feed of a debounced call continues with that of its *replacement*, the newer call. If the old
call has entries of its own, a marker that discards them takes the position in between.
"""

import asyncio
import math
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Mapping,
    Sequence,
)
from dataclasses import dataclass, field
from typing import Any, Final, Literal, TypeVar, cast, overload
from uuid import UUID

from msgspec import structs

from raftq.app.codecs.pipeline import Codecs
from raftq.app.errors import ResultTimeout
from raftq.app.errors.failed_task import failure_of
from raftq.app.jobs import waiting
from raftq.app.jobs.blocked_loop import EARLIER_ITEMS_SECONDS, without_deadlock
from raftq.app.jobs.connections import Connections
from raftq.app.jobs.run_control import waiting_for
from raftq.app.jobs.timeout_reasons import Situation, explain
from raftq.app.jobs.waiting import time_left, wait_seconds
from raftq.app.serialization.serializer import Serializer
from raftq.app.serialization.value_types import item_decoder
from raftq.client.arguments.times import Duration
from raftq.client.async_client import AsyncClient
from raftq.client.transport.clock import monotonic
from raftq.client.transport.slow_transfers import allow_slow_transfers
from raftq.protocol.errors import Conflict, InvalidRequest, RaftqError, UnavailableError
from raftq.protocol.feeds import FeedPage, FeedRecord, parse_cursor
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.replies import TaskStatus

T = TypeVar("T")


@dataclass(slots=True)  # A frozen class takes five times as long to create.
class FeedItem:
    """An entry of a task's feed: an item that the task has emitted, or a marker.

    Attributes:
        position: Its place in the feed, from 1.
        kind: "item" for an emitted item. "retry" if code that has emitted items runs again; see
            `discards`. "gap" if the items after the previous entry, up to `position`, are no longer
            kept.
        name: The item's name. It is empty for a marker.
        value: The item's value. It is None for a marker.
        step: The step whose function emitted the item, or whose items a retry marker discards. It
            is None outside of steps.
        discard_after: For a retry marker, the position after which it discards items.
        is_replacement: Whether this retry marker discards all earlier items, whatever their step,
            because a newer debounced call has replaced the one that emitted them.
        cursor: An opaque string. Pass it as `after` to continue after this entry.
    """

    position: int
    kind: Literal["item", "retry", "gap"]
    name: str = ""
    value: Any = None
    step: str | None = None
    discard_after: int | None = None
    is_replacement: bool = False
    cursor: str = field(default="", compare=False, repr=False)

    def discards(self, item: FeedItem) -> bool:
        """Return whether this is a retry marker that withdraws an earlier item.

        Example:
            >>> shown = [FeedItem(1, "item", "status", "busy"), FeedItem(2, "item", "t", "Hi", "a")]
            >>> marker = FeedItem(3, "retry", step="a", discard_after=1)
            >>> [item.value for item in shown if not marker.discards(item)]
            ['busy']
        """
        return (
            self.discard_after is not None
            and item.kind == "item"
            and (self.is_replacement or item.step == self.step)
            and self.discard_after < item.position < self.position
        )


class NotEmitted(RaftqError, LookupError):
    """The task has succeeded without emitting an item of the name that `job.latest` asked for."""

    code = "not_emitted"


class JobFeed:
    """The methods of `Job` that read its task's feed, and the attributes that they need."""

    id: UUID
    _access: Connections
    _serializer: Serializer
    _codecs: Codecs
    _remote_exceptions: Iterable[type[Exception]]

    def feed(
        self,
        after: int | str = 0,
        *,
        type: Any = Any,
        timeout: Duration | None = None,
        follow: bool = True,
    ) -> Generator[FeedItem]:
        """Yield what the task emits, in order, until it has finished.

        The reader continues through failovers and outages. A task that fails also ends its feed, so
        call `result` afterwards to get the outcome.

        Example:
            >>> @app.task
            ... def greet() -> None:
            ...     for word in ("Hello", "world"):
            ...         current().emit("word", word)
            >>> job = greet.enqueue()
            >>> _ = testing.run_pending()
            >>> [(item.position, item.value) for item in job.feed()]
            [(1, 'Hello'), (2, 'world')]

        Args:
            after: The `cursor` of the last entry that the reader already has, or a position.
                Defaults to 0, the start of the feed.
            type: The type to which values are decoded, or a dict with a type for some names. By
                default, values stay as they were sent.
            timeout: How long to wait for each next entry. Unlimited by default.
            follow: Whether to wait for new entries. Defaults to True.

        Raises:
            ResultTimeout: No entry arrived in time.
            UnknownTask: The task does not exist, or its outcome has been evicted.
            Conflict: The cluster has been restored from a backup or the id reused since an earlier
                read, or `after` is beyond the end of the feed. Read again from the start.
            UnreadableResult: A value does not match `type`.
            UnavailableError: The cluster was unavailable until the timeout.
        """
        reader = _FeedReader(self, after, type, timeout, follow)
        while not reader.has_ended:
            yield from map(reader.item, reader.wait(reader.next_records))

    async def afeed(
        self,
        after: int | str = 0,
        *,
        type: Any = Any,
        timeout: Duration | None = None,
        follow: bool = True,
    ) -> AsyncGenerator[FeedItem]:
        """Async version of `feed`. The readers of one event loop share their requests."""
        reader = _FeedReader(self, after, type, timeout, follow)
        while not reader.has_ended:
            for record in await reader.await_(reader.next_records):
                yield reader.item(record)

    @overload
    def latest(self, name: str, type: type[T], *, timeout: Duration | None = None) -> T: ...
    @overload
    def latest(self, name: str, type: Any = Any, *, timeout: Duration | None = None) -> Any: ...
    def latest(self, name: str, type: Any = Any, *, timeout: Duration | None = None) -> Any:
        """Return the value that the task has last emitted under a name, or wait for the first one.

        Example:
            >>> @app.task
            ... def checkout() -> None:
            ...     current().emit("payment_url", "https://pay.example.org/17")
            ...     current().wait_signal("paid")
            >>> job = checkout.enqueue()
            >>> _ = testing.run_pending()
            >>> job.latest("payment_url", str, timeout="10s")
            'https://pay.example.org/17'

        Args:
            name: The name that the task passes to `emit`.
            type: The type to which the value is decoded. By default it stays as it was sent.
            timeout: How long to wait. Unlimited by default.

        Raises:
            ResultTimeout: The task has not emitted such an item in time.
            TaskFailed: The task is dead, cancelled or expired, and has not emitted one.
            NotEmitted: The task has succeeded without emitting one.
            UnknownTask: The task does not exist, or its outcome has been evicted.
            UnreadableResult: The value does not match `type`.
            UnavailableError: The cluster was unavailable until the timeout.
        """
        reader = _FeedReader(self, 0, type, timeout)
        return reader.value(name, reader.wait(lambda client: reader.latest(client, name)))

    @overload
    async def alatest(self, name: str, type: type[T], *, timeout: Duration | None = None) -> T: ...
    @overload
    async def alatest(
        self, name: str, type: Any = Any, *, timeout: Duration | None = None
    ) -> Any: ...
    async def alatest(self, name: str, type: Any = Any, *, timeout: Duration | None = None) -> Any:
        """Async version of `latest`."""
        reader = _FeedReader(self, 0, type, timeout)
        return reader.value(name, await reader.await_(lambda client: reader.latest(client, name)))


class _FeedReader:
    """Reads a feed page by page, and tracks its position."""

    def __init__(
        self,
        job: JobFeed,
        after: int | str,
        types: Any,
        timeout: Duration | None,
        follow: bool = True,
    ) -> None:
        self._job: Final = job
        self._task_id = job.id.bytes
        self._position, self._origin = parse_cursor(after)
        """The position is that in the feed of `_task_id`."""
        self._offset = 0
        """The number of positions that the replaced calls take."""
        self._end: int | None = None
        """The position at which a reader that does not follow the feed stops."""
        self._has_read = False
        self._follows: Final = follow
        self._timeout_seconds: Final = wait_seconds(job._access, timeout)
        self._deadline = 0.0  # Each wait for an entry sets it.
        self.has_ended = False
        self._decode_inline: Final = job._codecs.decode_inline
        serializer = job._serializer
        by_name = cast("Mapping[str, Any]", types) if isinstance(types, Mapping) else None
        self._decode: Final = item_decoder(serializer, types if by_name is None else Any)
        self._decoders: Final = {
            name: item_decoder(serializer, kind) for name, kind in (by_name or {}).items()
        }

    def wait(self, read: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        """Run a read. A task that reads another one's feed lends its slot meanwhile."""
        with waiting_for([self._job.id]):
            return self._job._access.run(
                without_deadlock(read, lambda: [[self._job.id]], EARLIER_ITEMS_SECONDS)
            )

    async def await_(self, read: Callable[[AsyncClient], Awaitable[T]]) -> T:
        with waiting_for([self._job.id]):
            return await read(await self._job._access.client())

    def item(self, record: FeedRecord | FeedItem) -> FeedItem:
        """Decode a record from the cluster. A marker that this reader has created is unchanged."""
        if isinstance(record, FeedItem):
            return record
        position, cursor = record.position, self._origin.cursor(record.position)
        if record.kind == "item":
            name, decode = record.name, self._decoders.get(record.name, self._decode)
            value = decode(name, self._decode_inline(record.value))
            return FeedItem(position, "item", name, value, record.step, cursor=cursor)
        return FeedItem(
            position,
            record.kind,
            step=record.step,
            discard_after=record.discard_after,
            cursor=cursor,
        )

    def value(self, name: str, stored: bytes) -> Any:
        return self._decoders.get(name, self._decode)(name, self._decode_inline(stored))

    async def next_records(self, client: AsyncClient) -> Sequence[FeedRecord | FeedItem]:
        """Wait for at least one record, or for the end of the feed."""
        self._deadline = monotonic() + self._timeout_seconds
        while True:
            page = await self._next_page(client)
            records = page.records
            if self._offset:  # A replacement's positions continue after those of the replaced call.
                records = [self._shifted(record) for record in records]
            self._position, self._origin, self._has_read = page.position, page.origin, True
            is_cancelled = page.is_finished and page.state is TaskState.CANCELLED
            if is_cancelled and await self._follow_replacement(client):
                if not page.position:  # The replaced call has no entries to discard.
                    continue
                # A newer debounced call has taken over, so the reader must discard all items.
                marker = FeedItem(self._offset, "retry", discard_after=0, is_replacement=True)
                marker.cursor = self._origin.cursor(marker.position)
                return [*records, marker]
            if page.is_finished:
                self.has_ended = True
            elif not self._follows:  # With `follow=False`, only the present entries are read.
                self.has_ended = not records or await self._is_at_end(client)
            if records or self.has_ended:
                return records
            await self._check_deadline(client, "a new item", page.state)

    def _page(self, client: AsyncClient, wait: float, timeout: float) -> Awaitable[FeedPage]:
        wait = wait if self._follows else 0.0
        cursor = self._origin.cursor(self._position)
        return client.read_feed(self._task_id, cursor, wait=wait, timeout=timeout)

    def _shifted(self, record: FeedRecord) -> FeedRecord:
        """Number a record of a replacement after those of the replaced calls."""
        position, is_retry = record.position + self._offset, record.kind == "retry"
        discard_after = (record.discard_after or 0) + self._offset if is_retry else None
        return structs.replace(record, position=position, discard_after=discard_after)

    async def _next_page(self, client: AsyncClient) -> FeedPage:
        """Read the page at the cursor, which may be in the feed of a newer debounced call."""
        while True:
            try:
                return await self._request(lambda wait, limit: self._page(client, wait, limit))
            except Conflict:  # The cursor does not fit this feed.
                if self._has_read:
                    raise  # It did fit earlier, so the task's id has been reused.
                if not await self._start_in_replacement(client):
                    raise

    async def _is_at_end(self, client: AsyncClient) -> bool:
        """Return whether the reader has reached the end that the feed had at the first check."""
        if self._end is None:  # A task that emits quickly would keep moving the end.
            head = await self._request(
                lambda _, limit: client.feed_head(self._task_id, "", timeout=limit)
            )
            # Read one position beyond a cancelled task's feed, to find a possible replacement.
            self._end = head.position + (head.state is TaskState.CANCELLED)
        return self._position >= self._end

    async def latest(self, client: AsyncClient, name: object) -> bytes:
        """Return the newest encoded value under `name`, or wait for one. See `Job.latest`."""
        if not isinstance(name, str) or not name:
            raise InvalidRequest(f"invalid item name {name!r}: expected a string that is not empty")
        self._deadline = monotonic() + self._timeout_seconds
        while True:
            head = await self._request(
                lambda wait, limit: client.feed_head(self._task_id, name, wait=wait, timeout=limit)
            )
            if head.state is TaskState.CANCELLED and await self._follow_replacement(client):
                continue
            if head.latest:
                return head.latest[0].value
            if head.state is TaskState.DONE:
                raise NotEmitted(f"task {self._job.id} has finished without emitting {name!r}")
            if head.state not in FINISHED_STATES:
                await self._check_deadline(client, repr(name), head.state)
            else:
                status = await self._status(client)
                if status.state is head.state:  # Otherwise it has just been retried or replaced.
                    raise failure_of(status, self._job._remote_exceptions)

    async def _status(self, client: AsyncClient) -> TaskStatus:
        return await self._request(lambda _, limit: client.task(self._task_id, timeout=limit))

    async def _start_in_replacement(self, client: AsyncClient) -> bool:
        """Move the caller's cursor to a replacement, if any. A foreign cursor raises Conflict."""
        task_id = self._task_id
        if not await self._follow_replacement(client):
            return False
        if not self._position:
            # Position 0 is never validated, so let a read of the replaced feed check the cursor.
            cursor = self._origin.cursor(1)
            await self._request(lambda _, limit: client.read_feed(task_id, cursor, timeout=limit))
        return True

    async def _follow_replacement(self, client: AsyncClient) -> bool:
        """Move to the feed of the call that has replaced this one, or return False if none has."""
        status = await self._status(client)
        if status.replaced_by is None:
            return False
        # After 3 old entries, position 4 is the retry marker, and the new feed starts at 5.
        skipped = status.feed_position + 1 if status.feed_position else 0
        self._task_id, self._has_read, self._end = status.replaced_by, False, None
        self._position, self._offset = max(self._position - skipped, 0), self._offset + skipped
        return True

    async def _request(self, send: Callable[[float, float], Awaitable[T]]) -> T:
        """Call `send` with a wait and a timeout, until the cluster answers or the time is up."""
        while True:
            timeout = max(
                time_left(self._deadline, waiting.CALL_SECONDS_MAX), waiting.CALL_SECONDS_MIN
            )
            try:
                with allow_slow_transfers(time_left(self._deadline, math.inf)):
                    return await send(time_left(self._deadline, waiting.WAIT_SECONDS), timeout)
            except UnavailableError:
                if not time_left(self._deadline, waiting.PAUSE_SECONDS):
                    raise
            await asyncio.sleep(time_left(self._deadline, waiting.PAUSE_SECONDS))

    async def _check_deadline(self, client: AsyncClient, what: str, state: TaskState) -> None:
        if time_left(self._deadline, waiting.WAIT_SECONDS):
            return
        access = self._job._access
        situation = await explain(access, client, Situation(self._task_id, state))
        text = f"task {self._job.id} did not emit {what} in time; {situation.text(access.is_live)}"
        if not access.is_live:
            text += (
                "; nothing runs by itself while testing: use run_pending or advance, or read "
                "the present items with job.feed(follow=False)"
            )
        raise ResultTimeout(text, self._job.id, state)
