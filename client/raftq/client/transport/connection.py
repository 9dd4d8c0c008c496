"""One connection to one node: hello, many calls at once, typed answers, notifications.

Calls of one turn of the event loop leave in one write. When the connection ends, every call that
is still open ends with `ConnectionLost`. A node that hangs while calls are open is asked for a sign
of life, and the connection ends if there is none: a long poll must not wait for a dead node.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

import msgpack

from raftq.client.transport.attempt_timeout import ATTEMPT_SECONDS
from raftq.client.transport.credentials import Credentials
from raftq.client.transport.dialling import dial, not_greeted
from raftq.client.transport.frames import call_bytes, frame_of
from raftq.client.transport.frames import request_frame as request_frame
from raftq.client.transport.pending_calls import PendingBatch, PendingCall, item_at
from raftq.protocol import codec, limits
from raftq.protocol.calls import GIVE_UP, Call, GiveUp, ResultCall, WaitingCall
from raftq.protocol.commands import Enqueue, EnqueueParts
from raftq.protocol.errors import (
    ConnectionLost,
    InternalError,
    NoLeader,
    RateLimited,
)
from raftq.protocol.idempotency import Mark
from raftq.protocol.operations import METHOD_OF, REPLY_OF
from raftq.protocol.replies import HelloReply
from raftq.protocol.topics import Publish
from raftq.protocol.values import ValuesCall
from raftq.protocol.versions import NATIVE_PROTOCOL_VERSION

_WATCH_SECONDS: Final = 0.5
_OPEN_MAX_FOR_WAITS: Final = limits.NATIVE_CALLS_IN_FLIGHT_MAX * 9 // 10
"""Open calls above which none is sent that may wait: a node reads nothing more of a connection with
too many, and the others must still get through."""


class Connection(asyncio.Protocol):
    """A connected node. Use `open_connection`.

    Args:
        on_notification: Called with (method, params) of each push.
        on_lost: Called once when the connection has ended.
        token: Lets this client in, if the node asks for one.
    """

    def __init__(
        self,
        on_notification: Callable[[str, list[object]], None],
        on_lost: Callable[[], None],
        token: str | None = None,
    ) -> None:
        self._token = token
        self._loop = asyncio.get_running_loop()
        self._on_notification = on_notification
        self._on_lost = on_lost
        self._unpacker = codec.new_reply_unpacker()
        self._transport: asyncio.Transport | None = None
        self._outbox: list[bytes] = []
        self._flush_is_scheduled = False
        self._last_id = 0
        self._open: dict[int, PendingCall | PendingBatch] = {}
        self._groups: dict[bytes, PendingBatch] = {}
        """Calls of this turn of the loop by what must be the same to share a request. Not by their
        timeouts: calls that waited for the connection together have a little less left, each in
        its own way, and tasks of one queue must keep their order."""
        self._is_lost = False
        self._takes_marks = False
        self._takes_give_up = False
        self._given_up: list[int] = []
        """Calls that nobody waits for since this turn of the loop."""
        self._name = ""
        self.heard_at = self._loop.time()
        """When the node last said anything."""
        self.first_bytes = b""
        """What came first; it tells who is there if that is no node."""
        self._watched_since = self.heard_at
        self._asked_at: float | None = None
        self._watch: asyncio.TimerHandle | None = None

    @property
    def is_lost(self) -> bool:
        """Whether the connection has ended."""
        return self._is_lost

    async def hello(self, name: str) -> HelloReply:
        """Introduce this client; must be the first call."""
        self._name = name
        future: asyncio.Future[object] = self._loop.create_future()
        self._send(PendingCall(HelloReply, future), self._greeting())
        reply = cast(HelloReply, await future)
        self._takes_marks, self._takes_give_up = reply.takes_marks, reply.takes_give_up
        return reply

    def call(
        self, call: Call, timeout_ms: int, mark: Mark | None = None
    ) -> "asyncio.Future[object]":
        """Send a call; the future gets its reply.

        A call with a mark travels alone. An old node does not take marks, and gets none.

        The future gets `ConnectionLost` if the connection ends first.

        Raises:
            NoLeader: The connection has ended; nothing was sent.
            RateLimited: The call would wait, and too many do.
            InvalidRequest, PayloadTooLarge: The call cannot be sent at all.
        """
        if self._is_lost:
            raise NoLeader("the connection is closed")
        if len(self._open) >= _OPEN_MAX_FOR_WAITS and wait_ms_of(call):
            raise RateLimited(
                f"{len(self._open)} calls of this client wait at the node already",
                retry_after_ms=limits.RETRY_AFTER_MS,
            )
        raw = call_bytes(call)
        future: asyncio.Future[object] = self._loop.create_future()
        if not self._takes_marks:
            mark = None
        at = item_at(call, raw) if mark is None else None
        if at is None:
            if type(call) in (Enqueue, EnqueueParts, Publish):
                self._send_groups()  # Tasks keep the order in which they were given.
            frame = frame_of(self._last_id + 1, timeout_ms, call, raw, mark)
            self._send(PendingCall(REPLY_OF[type(call)], future), frame)
            if isinstance(call, (ResultCall, ValuesCall)) and call.wait_ms:
                future.add_done_callback(partial(self._on_wait_over, self._last_id))
        else:
            self._share(type(call), raw[:at], raw[at + 1 :], timeout_ms, future)
        return future

    def _share(
        self,
        kind: type[Call],
        prefix: bytes,
        item: bytes,
        timeout_ms: int,
        future: "asyncio.Future[object]",
    ) -> None:
        group = self._groups.get(prefix)
        if group is None or group.is_full:
            if group is not None:
                self._send_group(group)
            group = self._groups[prefix] = PendingBatch(kind, prefix)
            self._schedule_flush()
        group.add(item, future, timeout_ms)

    def _send_groups(self) -> None:
        groups, self._groups = self._groups, {}
        for group in groups.values():
            self._send_group(group)

    def _send_group(self, group: PendingBatch) -> None:
        raw = group.raw()
        if raw:
            method = METHOD_OF[group.kind]
            self._send(group, codec.request_of(self._last_id + 1, method, group.timeout_ms, raw))

    def _on_wait_over(self, call_id: int, _: "asyncio.Future[object]") -> None:
        """Tell the node if a wait ended without its answer: it would go on for minutes, and a node
        that has too many calls of a connection reads no more of them."""
        if self._open.pop(call_id, None) is not None and self._takes_give_up:
            self._given_up.append(call_id)
            self._schedule_flush()

    def _send_given_up(self) -> None:
        ids, self._given_up = self._given_up, []
        if ids:
            self._last_id += 1  # Nobody waits for the answer.
            asked = GiveUp(limits.TIMEOUT_MS_DEFAULT, ids)
            self._write(codec.encode([0, self._last_id, GIVE_UP, asked]))

    def forget(self, future: "asyncio.Future[object]") -> None:
        """Drop a call whose answer nobody waits for any more."""
        for call_id, awaited in self._open.items():
            if awaited.forget(future):
                del self._open[call_id]
                return

    def _greeting(self) -> bytes:
        params: list[object] = [NATIVE_PROTOCOL_VERSION, self._name]
        if self._token is not None:
            params.append(self._token)
        return codec.encode([0, self._last_id + 1, "hello", params])

    def _send(self, awaited: PendingCall | PendingBatch, frame: bytes) -> None:
        """Send a request with the next id, and expect its answer."""
        self._last_id += 1
        self._open[self._last_id] = awaited
        self._write(frame)
        if self._watch is None:
            self._watched_since = self._loop.time()
            self._watch = self._loop.call_later(_WATCH_SECONDS, self._look)

    def _look(self) -> None:
        """While calls are open: ask a silent node for a sign of life, or give it up."""
        self._watch = None
        if self._is_lost or not self._open:
            self._asked_at = None
            return
        now = self._loop.time()
        if self._asked_at is not None and self.heard_at > self._asked_at:
            self._asked_at = None
        if self._asked_at is None:
            if now - max(self.heard_at, self._watched_since) >= ATTEMPT_SECONDS:
                self._asked_at = now
                self.ask_for_life()
        elif now - self._asked_at >= ATTEMPT_SECONDS:
            self._end("the node is silent")
            self.close()
            return
        self._watch = self._loop.call_later(_WATCH_SECONDS, self._look)

    def ask_for_life(self) -> None:
        """Have the node say something. Nobody waits for the answer; that it comes is enough."""
        self._write(self._greeting())
        self._last_id += 1

    def close(self) -> None:
        """Close the connection."""
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
        if self._transport is not None:
            self._transport.abort()

    # ------------------------------------------------------------ asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Called by asyncio, which sets TCP_NODELAY itself."""
        self._transport = cast(asyncio.Transport, transport)
        if hasattr(transport, "max_size"):
            # For asyncio's 256 KiB, glibc maps and unmaps memory at each read.
            cast(Any, transport).max_size = 96 * limits.KIB

    def connection_lost(self, exc: Exception | None) -> None:
        """Called by asyncio: end every open call."""
        self._end("the connection to the node broke before the answer came")

    def data_received(self, data: bytes) -> None:
        """Called by asyncio: cut the stream into messages."""
        self.heard_at = self._loop.time()
        self.first_bytes = self.first_bytes or data
        try:
            self._unpacker.feed(data)
            for message in self._unpacker:
                self._on_message(message)
        except (ValueError, TypeError, msgpack.UnpackException, msgpack.BufferFull) as error:
            self._end(f"the server does not speak the native protocol: {error}")
            self.close()

    def _on_message(self, message: object) -> None:
        if not isinstance(message, list):
            raise TypeError("a message is no array")
        fields = cast("list[object]", message)
        match fields:
            case [1, int(call_id), error, result] if call_id in self._open:
                for group in self._open.pop(call_id).answer(error, result):
                    self._send_group(group)
            case [1, None, error, _]:
                self._end(f"the node ended the connection: {codec.error_from_wire(error).message}")
                self.close()
            case [1, int(), _, _]:
                pass  # The answer to a call that nobody waits for any more.
            case [2, str(method), params] if isinstance(params, list):
                self._on_notification(method, cast("list[object]", params))
            case _:
                raise ValueError("a message is neither a response nor a notification")

    # ------------------------------------------------------------ writing and ending

    def _write(self, data: bytes) -> None:
        self._schedule_flush()
        self._outbox.append(data)

    def _schedule_flush(self) -> None:
        if not self._flush_is_scheduled:
            self._flush_is_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        try:
            self._send_groups()
            self._send_given_up()
            self._flush_is_scheduled = False
            outbox, self._outbox = self._outbox, []
            if self._transport is not None and not self._is_lost:
                self._transport.write(b"".join(outbox))
        except BaseException:
            self._end("the request could not be sent")
            self.close()
            raise

    def _end(self, text: str) -> None:
        if self._is_lost:
            return
        self._is_lost = True
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
        awaited = [*self._open.values(), *self._groups.values()]
        self._open, self._groups = {}, {}
        for each in awaited:
            each.fail(text)
        self._on_lost()


def wait_ms_of(call: Call) -> int:
    """Return how long a call may wait at its node."""
    return call.wait_ms if isinstance(call, WaitingCall) else 0


async def open_connection(
    address: tuple[str, int],
    name: str,
    timeout: float,
    on_notification: Callable[[str, list[object]], None],
    on_lost: Callable[[], None],
    credentials: Credentials | None = None,
) -> tuple[Connection, HelloReply]:
    """Connect to a node and introduce this client; each step may take `timeout` seconds.

    Raises:
        NoLeader: The node cannot be reached, or did not answer in time; nothing happened.
        Forbidden: The node does not know this client's token.
        RaftqError: The node refused this client.
    """
    credentials = credentials or Credentials()
    loop = asyncio.get_running_loop()
    protocol = partial(Connection, on_notification, on_lost, credentials.token)
    start = partial(loop.create_connection, protocol)
    _, connection = await dial(address, credentials, timeout, start)
    try:
        async with asyncio.timeout(timeout):
            return connection, await connection.hello(name)
    except (TimeoutError, ConnectionLost, InternalError) as error:
        connection.close()
        raise not_greeted(address, credentials, connection.first_bytes, error) from None
    except BaseException:
        connection.close()
        raise
