"""Events over HTTP: server-sent events at `/v1/events`, and a WebSocket at `/v1/events/ws`.

Both take the same query parameters. An error before the first event is an ordinary problem
document. A later error is sent in the stream, which then ends.
"""

from collections.abc import Awaitable
from contextlib import suppress
from typing import Any, Final
from urllib.parse import urlsplit

from msgspec.json import encode
from tornado.iostream import StreamClosedError
from tornado.web import Finish
from tornado.websocket import WebSocketClosedError, WebSocketHandler

from raftq.consensus.peers.network import clear_traceback
from raftq.protocol import limits
from raftq.protocol.errors import Forbidden, InvalidRequest, RaftqError
from raftq.protocol.events import Position
from raftq.protocol.vocabulary import states_of
from raftq.protocol.wire.json_form import to_json
from raftq.server.events.hub import EventBatch, EventSubscriber
from raftq.server.events.recent_events import EventFilter
from raftq.server.http import parameters, problems
from raftq.server.http.handler import Handler, check_task_group, deadline_in, is_sent_within

_TASK_FILTERS: Final = ("queue", "name")
RECONNECT_MS: Final = 1_000
"""How long a browser waits before it reconnects."""
CLIENT_MESSAGE_BYTES_MAX: Final = 1_024
"""A WebSocket client has nothing to send, but its library may send keep-alive messages."""
_CLOSE_CODES: Final = 4_000
"""A WebSocket's close code is this number plus the HTTP status of the error."""
_DISCONNECTED: Final = (StreamClosedError, WebSocketClosedError)


class _EventsHandler(Handler):
    op = "events"
    parameters = frozenset({"queue", "state", "name", "task_id", "position", "timeout_ms"})
    _subscription: EventSubscriber | None = None

    def _event_filter(self) -> EventFilter:
        tasks = parameters.task_filter(self.get_query_arguments, _TASK_FILTERS)
        task_id = self.get_query_argument("task_id", None)
        return EventFilter(
            tasks.queue,
            frozenset(states_of(self.get_query_arguments("state"))),
            None if task_id is None else parameters.task_id(task_id),
            tasks.name,
            self.grant,
        )

    async def _subscribe(self) -> EventSubscriber:
        event_filter = self._event_filter()
        # A reconnecting browser sends the position to resume from in a header.
        last_id = self.request.headers.get("Last-Event-ID")
        text = last_id or self.get_query_argument("position", "")
        position = Position.parse(text) if text else None
        if event_filter.task_id is not None:
            check_task_group(self.context.replica.machine, event_filter.task_id)
        deadline = deadline_in(self.query_timeout_ms())
        subscription = await self.context.service.events.subscribe(event_filter, position, deadline)
        if self.is_client_gone:
            subscription.close()
            self.count("client_gone")
            raise Finish
        self.count("ok")
        self._subscription = subscription
        return subscription


class EventStreamHandler(_EventsHandler):
    def on_connection_close(self) -> None:
        super().on_connection_close()
        if self._subscription is not None:
            self._subscription.close()

    async def get(self) -> None:
        subscription = await self._subscribe()
        self.set_stream_headers("text/event-stream")
        try:
            if self.request.method == "HEAD":
                self.end_head()
            else:
                await self._stream_events(subscription)
        except _DISCONNECTED:
            raise Finish from None
        finally:
            subscription.close()

    async def _stream_events(self, subscription: EventSubscriber) -> None:
        text = b"retry: %d\n%b" % (RECONNECT_MS, _sse(EventBatch([], subscription.position)))
        try:
            while await self.send(text):
                text = _sse(await subscription.next())
        except RaftqError as error:
            if self.is_client_gone:
                raise Finish from None
            self.end(b"event: end\ndata: %b\n\n" % problems.document(error))
        else:  # The client has stopped reading, so it would not receive the error.
            subscription.too_slow(self.context.answer_seconds)
            self.close_connection()
            raise Finish


def _sse(batch: EventBatch) -> bytes:
    """Encode a batch as server-sent events. The last block has only the position."""
    blocks = [
        b"id: %b\ndata: %b\n\n" % (event.position.text.encode(), encode(to_json(event)))
        for event in batch.events
    ]
    blocks.append(b"id: %b\n\n" % batch.position.text.encode())
    return b"".join(blocks)


class EventSocketHandler(WebSocketHandler, _EventsHandler):
    def check_origin(self, origin: str) -> bool:
        """Reject pages of other origins, which would otherwise use the browser's network access."""
        is_proxy = self.context.authenticator.cross_site.allows_origin(origin)
        # Older versions of Tornado ignore Sec-Fetch-Site and compare `Host` case-sensitively.
        site, host = self.request.headers.get("Sec-Fetch-Site"), self.request.host.lower()
        is_own = site == "same-origin" if site else urlsplit(origin).netloc.lower() == host
        if not (is_proxy or is_own or super().check_origin(origin)):
            raise Forbidden(f"a page of {origin:.100} may not read the events of this node")
        return True

    async def get(self, *_args: Any, **_settings: Any) -> None:
        upgrade = self.request.headers.get("Upgrade", "").lower()
        if upgrade != "websocket" or self.request.method != "GET":
            raise InvalidRequest(
                "this path requires a WebSocket; GET /v1/events has the same events over plain HTTP"
            )
        subscription = await self._subscribe()
        try:
            await super().get()
        finally:
            subscription.close()

    def open(self, *_args: str, **_settings: str) -> Awaitable[None] | None:
        assert self._subscription is not None
        self.context.open_requests.discard(self.request.connection)
        self.context.service.events.push(self._stream_events(self._subscription))
        return None

    def on_message(self, message: str | bytes) -> None:
        """Ignore messages from the client."""

    def on_close(self) -> None:
        clear_traceback(self.client.stream)
        if self._subscription is not None:
            self._subscription.close()

    async def _stream_events(self, subscription: EventSubscriber) -> None:
        timeout = limits.EVENTS_STALL_MS / 1_000
        batch = EventBatch([], subscription.position)
        try:
            while True:
                message = {
                    "events": [to_json(event) for event in batch.events],
                    "position": batch.position.text,
                }
                if not await is_sent_within(self.write_message(encode(message)), timeout):
                    raise subscription.too_slow(timeout)
                batch = await subscription.next()
        except _DISCONNECTED:
            pass
        except RaftqError as error:
            self._end(error)

    def _end(self, error: RaftqError) -> None:
        with suppress(WebSocketClosedError):
            last = self.write_message(b'{"end":%b}' % problems.document(error))
            last.add_done_callback(lambda done: done.cancelled() or done.exception())
            self.close(_CLOSE_CODES + problems.problem(error)[0], error.code)
