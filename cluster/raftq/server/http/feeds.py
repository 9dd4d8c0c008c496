"""A task's feed over HTTP: server-sent events, pages, latest values, and appending items."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Raw, Struct, structs
from msgspec.json import encode
from tornado.iostream import StreamClosedError

from raftq.consensus.peers.network import wait_for_write
from raftq.presentation.feed_items import FeedItemAnswer, item_json, latest_json
from raftq.protocol import limits
from raftq.protocol.errors import (
    Forbidden,
    InvalidRequest,
    OutcomeUnknown,
    PayloadTooLarge,
    RaftqError,
    ShuttingDown,
    UnavailableError,
)
from raftq.protocol.feeds import (
    Emit,
    FeedBatch,
    FeedCall,
    FeedEntry,
    FeedHead,
    FeedHeadCall,
    FeedPage,
    FeedPart,
    pack_entries,
    page_of,
    parse_cursor,
)
from raftq.protocol.fields import Index, TaskName, TaskState, TimeoutMs, Token, WaitMs
from raftq.protocol.replies import Settled
from raftq.protocol.steps import StepName
from raftq.protocol.wire.json_form import messagepack_of
from raftq.server.feeds.readers import PACED_FROM_BYTES
from raftq.server.feeds.replies import first_slice, packed_bytes
from raftq.server.http import events, parameters, problems, single_item_answers
from raftq.server.http.handler import Handler, check_lease_group, check_task_group
from raftq.server.http.leased_calls import CONVERTER

_KEEP_ALIVE_MS: Final = 10_000
"""A silent stream gets a comment this often, so that proxies keep it open."""
_END_SUFFIX: Final = "-end"
"""Marks the id of the last event. A browser that reconnects with it is told to stop."""
_SLICE_BYTES: Final = 8 * limits.KIB
"""The entries that a stream converts and sends at a time. More are converted on a thread."""
_JSON_FACTOR: Final = 4
"""An estimate of the size of items as JSON, relative to their packed size."""
_KERNEL_UNSENT_BYTES: Final = 16 * limits.KIB
_TCP_NOTSENT_LOWAT: Final[int] = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""A Python that was built for old versions of Linux, such as conda-forge's, lacks the name."""
_TRANSIENT: Final = (UnavailableError, OutcomeUnknown)
_EMIT_BODY_BYTES_MAX: Final = 4 * limits.FEED_BATCH_BYTES_MAX


_ItemCount: Final = Meta(min_length=1, max_length=limits.FEED_BATCH_ENTRIES_MAX)


class FeedPageAnswer(Struct, frozen=True):
    """A part of a feed. Pass `cursor` as the next `after`, until `is_finished` is true."""

    items: list[FeedItemAnswer]
    position: int
    state: TaskState
    is_finished: bool
    cursor: str


class LatestAnswer(Struct, frozen=True):
    """The latest item of each name, and the position of the feed's last item."""

    items: list[FeedItemAnswer]
    position: int
    state: TaskState


class FeedItemBody(Struct, frozen=True, forbid_unknown_fields=True):
    """An item with a `name` and any JSON `value`, or a retry marker with `discard_after`."""

    kind: Literal["item", "retry"] = "item"
    name: TaskName | None = None
    value: Any = UNSET
    step: StepName | None = None
    discard_after: Index | None = None


class EmitBody(Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/leases/{token}/items. The items get the positions that follow `after`, which is the
    lease's `feed_position` or 0 at first, and then the `position` of the previous response.
    Positions that the feed already has are skipped, so the request is idempotent."""

    after: Index
    items: Annotated[list[FeedItemBody], _ItemCount]
    timeout_ms: TimeoutMs = limits.TIMEOUT_MS_DEFAULT


class EmittedAnswer(Struct, frozen=True):
    """The position of the request's last item."""

    position: int


def batch_of(token: int, body: EmitBody) -> FeedBatch:
    """Convert a request to a batch, or raise InvalidRequest or PayloadTooLarge."""
    entries = pack_entries([_entry(item) for item in body.items])
    if len(entries) > limits.FEED_BATCH_BYTES_MAX:
        raise PayloadTooLarge(
            f"the items have {len(entries)} bytes; send at most {limits.FEED_BATCH_BYTES_MAX} in "
            "one request",
            bytes_max=limits.FEED_BATCH_BYTES_MAX,
        )
    return FeedBatch(token, body.after, entries)


def _entry(item: FeedItemBody) -> FeedEntry:
    """Validate and convert an item, or a retry marker, which makes readers discard items."""
    if item.kind == "retry":
        if item.discard_after is None or item.name is not None or item.value is not UNSET:
            raise InvalidRequest("a retry marker needs discard_after, and has no name or value")
        return FeedEntry(name="", step=item.step, discard_after=item.discard_after)
    if item.name is None or item.discard_after is not None:
        raise InvalidRequest("an item needs a name, and only a retry marker has discard_after")
    value = messagepack_of(None if item.value is UNSET else item.value, "value")
    if len(value) > limits.FEED_ITEM_BYTES_MAX:
        raise PayloadTooLarge(
            f"the value of {item.name!r} has {len(value)} bytes; the limit is "
            f"{limits.FEED_ITEM_BYTES_MAX}",
            bytes_max=limits.FEED_ITEM_BYTES_MAX,
        )
    return FeedEntry(item.name, value, item.step)


class _ReadHandler(Handler):
    def task_id(self, text: str) -> bytes:
        self.grant.require(self.op)
        task_id = parameters.task_id(text)
        check_task_group(self.context.replica.machine, task_id)
        return task_id

    def query_wait_ms(self) -> int:
        return parameters.whole_number(self.get_query_argument("wait_ms", "0"), WaitMs, "wait_ms")

    async def read(self, task_id: bytes, cursor: str, wait_ms: int) -> FeedPart:
        after, origin = parse_cursor(cursor)
        call = FeedCall(task_id, after, origin.sequence, wait_ms, origin.epoch)
        return await self.ask(call, FeedPart, self.query_timeout_ms())

    async def converted(
        self, convert: Callable[[FeedPage], bytes], part: FeedPart, after: int
    ) -> tuple[bytes, FeedPage]:
        """Return a part's entries as response bytes, and the page without its bulky records.

        To keep the event loop responsive, a large part is converted on a thread. A medium one waits
        for the pacer that all readers share, as does any part with more to follow (`held_bytes`).
        """

        def run() -> tuple[bytes, FeedPage]:
            page = page_of(part, after)
            return convert(page), structs.replace(page, records=[])

        size_bytes = packed_bytes(part)
        self.output.reserve(self.held_bytes + _JSON_FACTOR * size_bytes)
        if size_bytes > _SLICE_BYTES:
            return await asyncio.get_running_loop().run_in_executor(CONVERTER, run)
        if size_bytes >= PACED_FROM_BYTES or self.held_bytes:
            await self.context.service.feeds.pacer.wait()
        return run()


class FeedStreamHandler(_ReadHandler):
    """Converts a slice only when the previous one has been sent, so a slow reader holds little."""

    op = "feed"
    parameters = frozenset({"after", "timeout_ms"})
    _is_counted = False
    _unsent: FeedPart | None = None

    def count(self, code: str) -> None:
        """Count a stream once, when it starts."""
        if not self._is_counted:
            super().count(code)

    async def get(self, text: str) -> None:
        task_id = self.task_id(text)
        last_id = self.request.headers.get("Last-Event-ID", "")
        if last_id.endswith(_END_SUFFIX):
            parse_cursor(last_id.removesuffix(_END_SUFFIX))
            self.set_status(204)
            self.count("ok")
            self.end(b"")
            return
        cursor = last_id or self.get_query_argument("after", "0")
        failure: RaftqError | None = None
        try:
            self._unsent = await self.read(task_id, cursor, 0)
        except _TRANSIENT as error:
            # After an error status, a browser's EventSource never reconnects.
            if "text/event-stream" not in self.request.headers.get("Accept", ""):
                raise
            failure = error
        self.count(failure.code if failure else "ok")
        self._is_counted = True
        self.set_stream_headers("text/event-stream")
        if self.request.method == "HEAD":
            self.end_head()
            return
        with suppress(StreamClosedError):
            await self._send(b"retry: %d\n\n" % events.RECONNECT_MS)
            self._limit_kernel_buffer()
            self.end(_problem(failure) if failure else await self._follow(task_id, cursor))

    def _limit_kernel_buffer(self) -> None:
        """Cap the socket's unsent data, or each reader could take megabytes of a cgroup's limit."""
        connection = self.client.stream.socket
        if connection is not None:
            with suppress(OSError):  # Not every kernel has this option.
                connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _KERNEL_UNSENT_BYTES)

    async def _follow(self, task_id: bytes, cursor: str) -> bytes:
        """Send slices until the feed ends or a read fails, and return the last event."""
        after, _ = parse_cursor(cursor)
        try:
            while True:
                self._unsent = self._unsent or await self.read(task_id, cursor, _KEEP_ALIVE_MS)
                if not self.context.authenticator.is_valid(self.grant):
                    raise Forbidden("the token of this stream was revoked or changed")
                part, self._unsent = first_slice(self._unsent, after, _SLICE_BYTES)
                self.held_bytes = packed_bytes(self._unsent) if self._unsent else 0
                text, page = await self.converted(_events, part, after)
                await self._send(text or b": keep-alive\n\n")
                del part, text  # The next read may wait for a long time.
                self.output.resize(self.held_bytes)
                if page.is_finished:
                    return _end(page)
                if self.context.service.is_shutting_down:
                    raise ShuttingDown("this node is shutting down; reconnect to another one")
                after, cursor = page.position, page.cursor
        except RaftqError as error:
            self._unsent, self.held_bytes = None, 0
            return _problem(error)

    async def _send(self, text: bytes) -> None:
        """Wait until the reader has received a text. One that stops reading is disconnected."""
        if self.is_client_gone:
            raise StreamClosedError
        self.write(text)
        try:
            async with asyncio.timeout(self.context.answer_seconds):
                await wait_for_write(self.flush())
        except TimeoutError:
            self.close_connection()
            raise StreamClosedError from None


def _events(page: FeedPage) -> bytes:
    """Encode a page as server-sent events, each with the cursor to resume from as its id."""
    cursor = page.origin.cursor
    return b"".join(
        [
            b"id: %b\ndata: %b\n\n" % (cursor(item.position).encode(), encode(item_json(item)))
            for item in page.records
        ]
    )


def _page_json(page: FeedPage) -> bytes:
    items = [item_json(record) for record in page.records]
    return encode(FeedPageAnswer(items, page.position, page.state, page.is_finished, page.cursor))


def _end(page: FeedPage) -> bytes:
    data = encode({"position": page.position, "state": page.state})
    return b"event: end\nid: %b\ndata: %b\n\n" % ((page.cursor + _END_SUFFIX).encode(), data)


def _problem(error: RaftqError) -> bytes:
    return b"event: problem\ndata: %b\n\n" % problems.document(error)


class FeedPageHandler(_ReadHandler):
    op = "feed"
    parameters = frozenset({"after", "wait_ms", "timeout_ms"})

    async def get(self, text: str) -> None:
        task_id = self.task_id(text)
        after = self.get_query_argument("after", "0")
        part = await self.read(task_id, after, self.query_wait_ms())
        page, _ = await self.converted(_page_json, part, parse_cursor(after)[0])
        self.reply(Raw(page))


class LatestHandler(_ReadHandler):
    op = "feed_head"
    parameters = frozenset({"name", "wait_ms", "timeout_ms"})

    async def get(self, text: str) -> None:
        task_id, name = self.task_id(text), self.get_query_argument("name", None)
        wait_ms = self.query_wait_ms()
        if name is not None and not 0 < len(name) <= limits.FEED_NAME_CHARACTERS_MAX:
            raise InvalidRequest(
                f"name must have 1 to {limits.FEED_NAME_CHARACTERS_MAX} characters"
            )
        if wait_ms and name is None:
            raise InvalidRequest("wait_ms needs the name of the item to wait for")
        call = FeedHeadCall(task_id, name, wait_ms)
        head = await self.ask(call, FeedHead, self.query_timeout_ms())
        items = [latest_json(value) for value in head.latest]
        self.reply(LatestAnswer(items, head.position, head.state))


_emit_decoder: Final = msgspec.json.Decoder(EmitBody)


class EmitHandler(Handler):
    op = "emit"

    def methods(self) -> list[str]:
        return ["POST"]

    async def post(self, text: str) -> None:
        self.grant.require(self.op)
        token = parameters.whole_number(text, Token, "token")
        check_lease_group(self.context.replica.machine, token)
        if len(self.request.body) > _EMIT_BODY_BYTES_MAX:
            raise PayloadTooLarge(f"this body may have {_EMIT_BODY_BYTES_MAX} bytes")
        body: EmitBody = self.decoded_body(_emit_decoder)
        reply = await self.ask(Emit([batch_of(token, body)]), Settled, body.timeout_ms)
        single_item_answers.check_emitted(reply, token)
        self.reply(EmittedAnswer(body.after + len(body.items)))
