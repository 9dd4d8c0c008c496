"""A connection to one node: the handshake, concurrent calls, typed replies and notifications.

Calls from one event-loop iteration are sent in one write. When the connection ends, all pending
calls fail with `ConnectionLost`. A node that owes a reply and is silent is pinged, and the
connection is closed if it does not respond, whether or not a caller still waits. Only bytes from
the node count as a response, because a proxy can accept our writes and deliver none of them.
"""

import asyncio
import math
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast

import msgpack

from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.dialling import dial, handshake_error
from raftq.client.transport.frames import call_bytes, frame_of
from raftq.client.transport.identity import ClusterIdentity
from raftq.client.transport.pending_calls import BULK_BYTES, PendingBatch, PendingCall, item_at
from raftq.protocol import limits
from raftq.protocol.calls import GIVE_UP, Call, GiveUp, WatchCall, may_wait
from raftq.protocol.errors import ConnectionLost, InternalError, NoLeader, RateLimited
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.operations import CHANGES_NOTHING, METHOD_OF, REPLY_OF, Admission, calls_with
from raftq.protocol.replies import HelloReply
from raftq.protocol.wire import codec

ATTEMPT_SECONDS: Final = 0.75
"""How long a node may be silent when a reply is due."""
_LARGE_REQUEST_BYTES: Final = 256 * limits.KIB
_STALL_SECONDS_MAX: Final = 3.0
"""How long a full buffer, or the retransmission that it causes, may delay data on a slow link."""
_GRACE_SECONDS_PER_MIB: Final = 0.2
_GRACE_DOUBLED_MAX: Final = 2
_WITH_NEW_TASKS: Final = calls_with(Admission.NEW_TASKS)
_REQUESTS_PER_WRITE_MAX: Final = 64
"""The node can work on these while the rest of a long event-loop iteration produces more."""
_READ_BYTES: Final = 96 * limits.KIB
"""Without a buffer of our own, asyncio allocates 256 KiB, which glibc maps anew for every read."""
_WATCH_SECONDS: Final = 0.5
_SLOW_REPLY_SECONDS: Final = 0.25
"""Quicker replies are not progress, or a stream of them would keep a stuck call from its retry."""
_OPEN_MAX_FOR_WAITS: Final = limits.NATIVE_CALLS_IN_FLIGHT_MAX * 9 // 10
"""Above this many pending calls, long polls are rejected. A node stops reading from a connection
with too many calls in flight, and the other calls must still get through."""
STANDBY_PING_SECONDS: Final = 5.0
_is_standby: Final = ContextVar("raftq_is_standby", default=False)


@contextmanager
def standby(is_enabled: bool = True) -> Generator[None]:
    """Mark the watches in a block as a precaution, so that their connection is pinged less often.

    A busy worker keeps one on every other Raft group. Pinging all of them every second would cost
    the leaders a few percent of their throughput.
    """
    token = _is_standby.set(is_enabled)
    try:
        yield
    finally:
        _is_standby.reset(token)


class Connection(asyncio.Protocol):
    """A connection to a node, created by `open_connection`.

    Args:
        on_notification: Called with the method and parameters of each notification.
        on_lost: Called once when the connection has ended.
        hello_params: The parameters of the handshake.
    """

    def __init__(
        self,
        on_notification: Callable[[str, list[object]], None],
        on_lost: Callable[[], object],
        hello_params: list[object],
    ) -> None:
        self._hello_params = hello_params
        self._loop = asyncio.get_running_loop()
        self._on_notification: Callable[[str, list[object]], None] = on_notification
        self._on_lost = on_lost
        self._unpacker = codec.new_reply_unpacker()
        self._transport: asyncio.Transport | None = None
        self._outbox: list[bytes] = []
        self._flush_is_scheduled = False
        self._last_id = 0
        self._last_bulk_id = 0
        self._delivered_id = 0
        """The highest id that was answered. The node has received every request up to it."""
        self.last_delivery_at = -math.inf
        """When `_delivered_id` last advanced."""
        self._is_reply_owed = False
        """Whether the node has sent nothing since the latest request."""
        self.shares_link_with: Connection | None = None
        self._open: dict[int, PendingCall | PendingBatch] = {}
        self._batches: dict[bytes, PendingBatch] = {}
        """The batches of this event-loop iteration, keyed by the prefix that their calls share. The
        timeout is not part of the key: calls that waited for the connection together have slightly
        different time left, and the tasks of one queue must stay in order."""
        self.is_lost = False
        self._supports_idempotency_keys = False
        self._supports_give_up = False
        self._given_up: list[int] = []
        """The long polls that were abandoned in this event-loop iteration."""
        self.cluster_id = ""
        """The id in the latest handshake. A node has none until it has applied the first entry."""
        self.last_received_at = self._loop.time()
        self.last_progress_at = -math.inf
        """When the slow transfer of a request or a reply last made progress."""
        self._transfer_began_at = math.inf
        """The first progress since the latest reply."""
        self._transfer_seconds = 0.0
        """The longest that one message of the current backlog has been in transit."""
        self._received_bytes = 0
        self._arriving_since: float | None = None
        """Since when every read has ended in the middle of a message."""
        self._grace_periods: dict[asyncio.Future[object], float] = {}
        self.first_bytes = b""
        """The first bytes received, which identify the peer if it is not a node."""
        self._watched_since = self.last_received_at
        self._pinged_at: float | None = None
        self._standby: set[asyncio.Future[object]] = set()
        """The replies to the open calls that were made within `standby`."""
        self._watch: asyncio.TimerHandle | None = None

    @property
    def grace_seconds(self) -> float:
        """The extra time for every reply, because of large requests or a saturated link."""
        stall_seconds = (self.shares_link_with or self).stall_seconds
        return max(self._grace_periods.values(), default=0.0) + stall_seconds

    @property
    def stall_seconds(self) -> float:
        """How long the link may stall: as long as the current transfer has taken, up to a limit.

        On a fast link that is zero, so a frozen node is abandoned as quickly as without a transfer.
        """
        return min(self._transfer_seconds, _STALL_SECONDS_MAX)

    @property
    def is_backlogged(self) -> bool:
        """Whether a new request or its reply may have to wait behind bulk data."""
        return self._is_transferring or any(batch.is_bulk for batch in self._batches.values())

    @property
    def _is_transferring(self) -> bool:
        return self._delivered_id < self._last_bulk_id or self._arriving_since is not None

    def queued_calls(self) -> set[asyncio.Future[object]]:
        """Return the calls that may still be in transit, because no later one was answered."""
        queued = (sent for call_id, sent in self._open.items() if call_id > self._delivered_id)
        return {future for sent in queued for future in sent.futures}

    async def hello(self) -> HelloReply:
        """Perform the handshake. This must be the first call, and may be repeated."""
        future: asyncio.Future[object] = self._loop.create_future()
        self._send(PendingCall(HelloReply, future), self._hello_frame())
        try:
            reply = cast(HelloReply, await future)
        finally:
            del future  # Its exception refers to this frame, so both would keep the buffers alive.
        self.cluster_id = reply.cluster_id
        self._supports_idempotency_keys = reply.takes_marks
        self._supports_give_up = reply.takes_give_up
        return reply

    def call(
        self,
        call: Call,
        timeout_ms: int,
        idempotency_key: IdempotencyKey | None = None,
        given_up: int = 0,
    ) -> asyncio.Future[object]:
        """Send a call, and return a future of its reply or of `ConnectionLost`.

        A call with an idempotency key is never batched. The key is omitted for older nodes that do
        not support it. `given_up` is the number of abandoned attempts of this call.

        Raises:
            NoLeader: The connection has ended, and nothing was sent.
            RateLimited: The call is a long poll, and too many calls are pending.
            InvalidRequest, PayloadTooLarge: The call is invalid.
        """
        if self.is_lost:
            raise NoLeader("the connection is closed")
        if len(self._open) >= _OPEN_MAX_FOR_WAITS and may_wait(call) and call.wait_ms:
            raise RateLimited(
                f"this client already has {len(self._open)} calls pending at the node",
                retry_after_ms=limits.RETRY_AFTER_MS,
            )
        raw = call_bytes(call)
        future: asyncio.Future[object] = self._loop.create_future()
        if not self._supports_idempotency_keys:
            idempotency_key = None
        at = item_at(call, raw) if idempotency_key is None else None
        if at is None:
            if type(call) in _WITH_NEW_TASKS:
                self._send_batches()  # Preserve the order in which tasks were enqueued.
            frame = frame_of(self._last_id + 1, timeout_ms, call, raw, idempotency_key)
            self._send(PendingCall(REPLY_OF[type(call)], future, len(raw)), frame)
            if len(raw) > _LARGE_REQUEST_BYTES:
                self._grace_periods[future] = _grace_period_seconds(len(raw), given_up)
                future.add_done_callback(self._grace_periods.pop)
            if type(call) is WatchCall and _is_standby.get():
                self._standby.add(future)
                future.add_done_callback(self._standby.discard)
            if type(call) in CHANGES_NOTHING and may_wait(call) and call.wait_ms:
                future.add_done_callback(partial(self._on_long_poll_done, self._last_id))
            if len(self._outbox) >= _REQUESTS_PER_WRITE_MAX:
                self._flush()
        else:
            self._batch_for(type(call), raw[:at]).add(raw[at + 1 :], future, timeout_ms)
        return future

    def _batch_for(self, kind: type[Call], prefix: bytes) -> PendingBatch:
        """Return a batch with free space for single-item calls whose encoding has this prefix."""
        batch = self._batches.get(prefix)
        if batch is None or batch.is_full:
            if batch is not None:
                self._send_batch(batch)
            batch = self._batches[prefix] = PendingBatch(kind, prefix)
            self._schedule_flush()
        return batch

    def _send_batches(self) -> None:
        batches, self._batches = self._batches, {}
        for batch in batches.values():
            self._send_batch(batch)

    def _send_batch(self, batch: PendingBatch) -> None:
        raw = batch.raw()
        if raw:
            method = METHOD_OF[batch.kind]
            self._send(batch, codec.request_of(self._last_id + 1, method, batch.timeout_ms, raw))

    def _on_long_poll_done(self, call_id: int, _: asyncio.Future[object]) -> None:
        """Notify the node of an abandoned long poll. It could otherwise stay open for minutes and
        count against the connection's limit of calls in flight."""
        if self._open.pop(call_id, None) is not None and self._supports_give_up:
            self._given_up.append(call_id)
            self._schedule_flush()

    def _send_given_up(self) -> None:
        ids, self._given_up = self._given_up, []
        self._last_id += 1  # The reply is ignored.
        request = GiveUp(limits.TIMEOUT_MS_DEFAULT, ids)
        self._write(codec.encode([0, self._last_id, GIVE_UP, request]))

    def abandon(self, future: asyncio.Future[object]) -> None:
        """Drop a call whose caller is no longer waiting."""
        for call_id, awaited in self._open.items():
            if awaited.abandon(future):
                del self._open[call_id]
                return

    def keep_open(
        self, future: asyncio.Future[object], *, is_only_route: bool
    ) -> asyncio.Future[object] | None:
        """Return a future for the late reply to a timed-out call, or abandon it and return None.

        A large request is kept. If the client has no other connection, so is any unbatched call,
        whose reply may be large. The node answers by the request's own timeout.
        """
        call_id = next((key for key, sent in self._open.items() if future in sent.futures), None)
        if call_id is None:
            return None
        sent = self._open[call_id]
        is_large = sent.size_of(future) > BULK_BYTES
        if not (is_large or (is_only_route and isinstance(sent, PendingCall))):
            self.abandon(future)
            return None
        late: asyncio.Future[object] = self._loop.create_future()
        sent.redirect(future, late)
        self._open[call_id] = self._open.pop(call_id)  # The next call to time out is found first.
        late.add_done_callback(lambda done: done.cancelled() or done.exception())
        return late

    def _hello_frame(self) -> bytes:
        return codec.encode([0, self._last_id + 1, "hello", self._hello_params])

    def _send(self, awaited: PendingCall | PendingBatch, frame: bytes) -> None:
        """Send a request with the next id, and register it as pending."""
        self._last_id += 1
        self._open[self._last_id] = awaited
        if len(frame) > BULK_BYTES:
            self._last_bulk_id = self._last_id
        self._write(frame)

    def _check_liveness(self) -> None:
        """While a reply is outstanding, ping a silent node and disconnect if it stays silent."""
        if self.is_lost or not (self._open or self._is_reply_owed):
            self._watch = None
            self._pinged_at = None
            return
        now = self._loop.time()
        if self._pinged_at is not None and self.last_received_at > self._pinged_at:
            self._pinged_at = None
        if self._pinged_at is None:
            is_urgent = self._is_reply_owed or len(self._open) > len(self._standby)
            quiet_seconds = ATTEMPT_SECONDS if is_urgent else STANDBY_PING_SECONDS
            if now - max(self.last_received_at, self._watched_since) >= quiet_seconds:
                self._pinged_at = now
                self.ping()
        elif now - self._pinged_at >= ATTEMPT_SECONDS + self.grace_seconds:
            self._end("the node stopped responding")
            return
        self._watch = self._loop.call_later(_WATCH_SECONDS, self._check_liveness)

    def ping(self) -> None:
        """Ask the node to send something. The content of its reply is ignored."""
        self._write(self._hello_frame())
        self._last_id += 1

    def close(self) -> None:
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport. asyncio has already set TCP_NODELAY."""
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None  # Free the TLS buffers, even if a traceback keeps this object.
        self._on_notification = lambda method, params: None  # The callback refers to this object.
        self._end("the connection to the node broke before the reply arrived")

    def data_received(self, data: bytes) -> None:
        self.last_received_at = self._loop.time()
        self._is_reply_owed = False
        self.first_bytes = self.first_bytes or data
        if self._arriving_since is None:
            self._arriving_since = self.last_received_at
        elif self.last_received_at >= self._arriving_since + _SLOW_REPLY_SECONDS:
            self._record_progress()
        try:
            self._received_bytes += len(data)
            self._unpacker.feed(data)
            for message in self._unpacker:
                if self._unpacker.tell() == self._received_bytes:
                    self._arriving_since = None
                self._on_message(message)
        except (ValueError, TypeError, msgpack.UnpackException, msgpack.BufferFull) as error:
            self._end(f"the server does not speak the native protocol: {error}")

    def _record_progress(self) -> None:
        now = self.last_progress_at = self.last_received_at
        self._transfer_began_at = min(self._transfer_began_at, now)
        self._transfer_seconds = max(self._transfer_seconds, now - self._transfer_began_at)

    def _on_message(self, message: Any) -> None:
        fields: list[object] = message
        if type(message) is not list:
            raise TypeError("a message is not an array")
        match fields:
            case [1, call_id, error, result] if isinstance(call_id, int):
                if self._delivered_id < call_id <= self._last_id:
                    self._delivered_id, self.last_delivery_at = call_id, self.last_received_at
                self._transfer_began_at = math.inf
                if self._transfer_seconds and not self._is_transferring:
                    self._transfer_seconds = 0.0
                if call_id in self._open:  # Otherwise it answers a ping or an abandoned call.
                    for batch in self._open.pop(call_id).answer(error, result):
                        self._send_batch(batch)
            case [1, None, error, _]:
                self._end(f"the node closed the connection: {codec.error_from_wire(error).message}")
            case [2, "receiving", _]:
                self._record_progress()
                if self._delivered_id >= self._last_bulk_id:  # Small requests have piled up.
                    self._last_bulk_id = self._last_id
            case [2, str(method), params] if isinstance(params, list):
                self._on_notification(method, cast("list[object]", params))
            case _:
                raise ValueError("a message is neither a response nor a notification")

    def _write(self, data: bytes) -> None:
        self._schedule_flush()
        self._outbox.append(data)
        self._is_reply_owed = True
        if self._watch is None:
            self._watched_since = self._loop.time()
            self._watch = self._loop.call_later(_WATCH_SECONDS, self._check_liveness)

    def _schedule_flush(self) -> None:
        if not self._flush_is_scheduled:
            self._flush_is_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        try:
            if self._batches:
                self._send_batches()
            if self._given_up:
                self._send_given_up()
            self._flush_is_scheduled = False
            outbox, self._outbox = self._outbox, []
            if self._transport is not None and not self.is_lost:
                self._transport.write(b"".join(outbox))
        except BaseException:
            self._end("the request could not be sent")
            raise

    def _end(self, text: str) -> None:
        """Fail all pending calls with this reason, and close the connection."""
        if self.is_lost:
            return
        self.is_lost = True
        awaited = [*self._open.values(), *self._batches.values()]
        self._open, self._batches = {}, {}
        for pending in awaited:
            pending.fail(text)
        self._on_lost()
        self.close()


class _PlainConnection(Connection, asyncio.BufferedProtocol):
    """A connection without TLS, which reuses one buffer for its reads.

    With TLS, uvloop would drop what does not fit into the buffer when the node disconnects.
    """

    _buffer: memoryview | None = None

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._buffer is None:
            self._buffer = memoryview(bytearray(_READ_BYTES))
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        assert self._buffer is not None
        self.data_received(bytes(self._buffer[:nbytes]))

    def connection_lost(self, exc: Exception | None) -> None:
        self._buffer = None
        super().connection_lost(exc)


def _grace_period_seconds(request_bytes: int, given_up: int) -> float:
    """Return how long a large request may block a node, which then cannot answer a ping."""
    factor = 1 << min(given_up, _GRACE_DOUBLED_MAX)
    return factor * _GRACE_SECONDS_PER_MIB * request_bytes / limits.MIB


async def open_connection(
    address: tuple[str, int],
    name: str,
    timeout: float,
    on_notification: Callable[[str, list[object]], None] = lambda method, params: None,
    on_lost: Callable[[], object] = lambda: None,
    credentials: ClientCredentials | None = None,
    identity: ClusterIdentity | None = None,
) -> tuple[Connection, HelloReply]:
    """Connect to a node and perform the handshake. Each step may take `timeout` seconds.

    Unless the user gave the address, pass the `identity` of the cluster that advertised it.

    Raises:
        NoLeader: The node is unreachable, belongs to another cluster, or did not respond in time.
        Forbidden: The node does not accept the token.
        RaftqError: The node rejected the client for another reason.
    """
    credentials = await (credentials or ClientCredentials()).for_connection(address)
    identity = identity or ClusterIdentity([address])
    loop = asyncio.get_running_loop()
    kind = _PlainConnection if credentials.tls is None else Connection
    protocol = partial(kind, on_notification, on_lost, credentials.hello_params(name))
    start = partial(loop.create_connection, protocol)
    _, connection = await dial(address, credentials, timeout, start)
    try:
        async with asyncio.timeout(timeout):
            read = partial(connection.call, timeout_ms=limits.TIMEOUT_MS_DEFAULT)
            hello = await identity.verify(address, connection.hello(), read)
        credentials.on_admitted(hello.cluster_id)
        return connection, hello
    except (TimeoutError, ConnectionLost, InternalError) as error:
        connection.close()
        error.__traceback__ = None  # See `dial`.
        raise handshake_error(address, credentials, connection.first_bytes, error) from None
    except BaseException:
        connection.close()
        raise
