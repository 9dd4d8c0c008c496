"""One client's native connection.

A connection multiplexes many calls. Responses are sent in the order in which they become ready, and
those of one event-loop iteration share one write. A malformed request gets an error response if its
id is readable. If the framing of the stream is broken, the connection is closed.
"""

import asyncio
import contextlib
import logging
import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec
from tornado.iostream import StreamClosedError

from raftq.consensus.peers.network import Stream, read_while, write_out
from raftq.protocol import limits
from raftq.protocol.added_fields import is_released_client, known_field_count
from raftq.protocol.auth.grants import ANYBODY
from raftq.protocol.calls import GIVE_UP, Call, GiveUp
from raftq.protocol.errors import (
    Forbidden,
    InternalError,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    RaftqError,
    RateLimited,
    UnsupportedVersion,
)
from raftq.protocol.events import Subscribed
from raftq.protocol.idempotency import IdempotencyKey, released_key
from raftq.protocol.operations import CHANGES_NOTHING, METHODS
from raftq.protocol.replies import Done, HelloReply, Reply
from raftq.protocol.versions import NATIVE_PROTOCOL_VERSION
from raftq.protocol.wire import codec
from raftq.protocol.wire.requests import Request, RequestReader, call_of, read_request
from raftq.server.access.authentication import Authenticator
from raftq.server.admission.client_memory import REQUEST_COPIES, SMALL_BYTES, Buffer, truthful
from raftq.server.admission.pacer import IterationQuota, Pacer
from raftq.server.closing import close_with_message
from raftq.server.http import problems
from raftq.server.monitoring.metrics import Metrics
from raftq.server.native.hidden_fields import HiddenFields, hidden_fields
from raftq.server.native.subscriptions import METHODS as EVENT_METHODS
from raftq.server.native.subscriptions import NativeSubscriptions
from raftq.server.opt_outs import ABOUT_SAVED_CALLS, execute_hiding_opt_outs
from raftq.server.retries import RETRYABLE_ERRORS
from raftq.server.scopes import execute_as
from raftq.server.service import Service, wait_seconds

_log = logging.getLogger(__name__)

_REQUEST, _RESPONSE, _NOTIFICATION = 0, 1, 2
_CLOSE_SECONDS: Final = 1.0
"""How long a closing connection waits for the client to read its last response."""
_RECEIVING_SECONDS: Final = 0.25
"""The interval of `receiving`, well below the silence after which a client abandons a node."""
_ERROR_BYTES: Final = 512
"""A response of this size is always sent, because an error would not be much smaller."""
_REQUESTS_PER_ITERATION: Final = 512
_BACKLOGS_PER_ITERATION: Final = 32
_HELLO: Final = codec.encode("hello")
_GIVE_UP: Final = codec.encode(GIVE_UP)
_give_up_decoder: Final = msgspec.msgpack.Decoder(GiveUp)
_HTTP_REQUEST: Final = re.compile(rb"[A-Z]+ [/*h]")


class _SpeaksHttp(InvalidRequest):
    """The client speaks HTTP, so the error is sent as an HTTP response."""


@dataclass(frozen=True, slots=True)
class NativeTimeouts:
    """The timeouts for silent clients, in seconds."""

    hello: float = limits.HELLO_TIMEOUT_MS / 1_000
    idle: float = limits.NATIVE_IDLE_TIMEOUT_MS / 1_000


@dataclass(frozen=True, slots=True)
class NativeContext:
    """What the connections of a node share. `greet` returns the response to a hello."""

    service: Service
    greet: Callable[[], HelloReply]
    metrics: Metrics
    authenticator: Authenticator
    timeouts: NativeTimeouts
    quota: IterationQuota = field(default_factory=lambda: IterationQuota(_REQUESTS_PER_ITERATION))
    pacer: Pacer = field(default_factory=lambda: Pacer(_BACKLOGS_PER_ITERATION))


_hello_decoder: Final = msgspec.msgpack.Decoder(list[int | str | bool | None])


def parse_hello(params: bytes) -> tuple[str, str | None]:
    """Parse `[version, client_name]` or `[version, client_name, token]` into the name and token.

    The size is checked here too, because a second hello may be as large as any other request.

    Raises:
        InvalidRequest: The parameters are malformed.
        UnsupportedVersion: The client uses another protocol version.
    """
    try:
        values = _hello_decoder.decode(params) if len(params) <= limits.HELLO_BYTES_MAX else []
    except codec.MALFORMED:
        values = []
    match values:
        case [int(version), str(name)] if type(version) is int:
            token = None
        case [int(version), str(name), str() | None as token] if type(version) is int:
            pass
        case _:
            raise InvalidRequest("hello takes [version, client_name] and an optional token")
    if version != NATIVE_PROTOCOL_VERSION:
        raise UnsupportedVersion(
            f"this node speaks native protocol {NATIVE_PROTOCOL_VERSION}, not {version}",
            version=NATIVE_PROTOCOL_VERSION,
        )
    return name, token


def encode_error(error: RaftqError, call_id: int | None = None) -> bytes:
    """Encode an error response. A connection's fatal error has the id of its hello, or none."""
    return codec.encode([_RESPONSE, call_id, codec.error_to_wire(error), None])


class _RunningCall(msgspec.Struct, frozen=True):
    call_id: int
    name: str
    call: Call
    deadline: float
    started_at: float
    idempotency_key: IdempotencyKey | None
    size_bytes: int


class NativeConnection:
    def __init__(self, stream: Stream, host: str, context: NativeContext) -> None:
        self._stream = stream
        self._host = host
        self._context = context
        self._service = context.service
        self._loop = asyncio.get_running_loop()
        self._reader = RequestReader()
        self._report_receiving_at: float | None = None
        self._backlog: deque[bytes] = deque()
        """The requests of the last read that did not fit into its event-loop iteration."""
        self._bytes_fed = 0
        self._outbox: list[bytes] = []
        self.unsent_bytes = 0
        self._memory = context.service.client_memory
        self._input = Buffer(self._memory, self._disconnect)
        self._output = Buffer(self._memory, self._disconnect)
        self._may_read = asyncio.Event()
        self._may_read.set()
        self._is_reading_paused = False
        self._has_handshake = False
        self._hidden: HiddenFields | None = None
        self._is_released = False
        self.grant = ANYBODY
        self._rejected_hello_id: int | None = None
        self.running: dict[int, asyncio.Future[Reply]] = {}
        self._subscriptions: NativeSubscriptions | None = NativeSubscriptions(
            context.service.events, self
        )
        self._is_closed = False
        self._active_at = self._loop.time()
        self._idle_timer: asyncio.TimerHandle | None = None

    # ------------------------------------------------------------ reading

    async def serve(self) -> None:
        self._stream.set_nodelay(True)
        self._check_idle()
        try:
            while True:
                await read_while(self._stream, self._feed)
                await self._handle_backlog()
                if not self._has_capacity():
                    self._may_read.clear()
                    self._is_reading_paused = True
                    await self._may_read.wait()
                    self._is_reading_paused = False
        except StreamClosedError:
            pass
        except RaftqError as error:
            self._reader = RequestReader()  # Free the incomplete request.
            self._backlog.clear()
            self._input.close()
            await self._close_with_error(error.with_traceback(None))
        except Exception:
            _log.exception("native_connection_failed")
        finally:
            self._is_closed = True
            self._input.close()
            self._output.close()
            if self._idle_timer is not None:
                self._idle_timer.cancel()
            for future in list(self.running.values()):
                future.cancel()
            if self._subscriptions is not None:
                self._subscriptions.close()
                # They refer to this object, and a node hardly ever collects old reference cycles.
                self._subscriptions = None
            self._stream.close()

    def _disconnect(self) -> None:
        self._stream.close()
        self._may_read.set()

    def _check_idle(self) -> None:
        """Close the connection if the client has neither sent nor read anything for too long.

        This is a timer instead of a read deadline. A client that waits for a response may be
        silent, and that condition changes during a read.
        """
        timeouts = self._context.timeouts
        seconds = timeouts.idle if self._has_handshake else timeouts.hello
        now = self._loop.time()
        if self.running and not self.unsent_bytes:
            self._active_at = now
        due = self._active_at + seconds
        if due <= now:
            self._disconnect()
        else:
            pause = min(due - now, timeouts.hello)
            self._idle_timer = self._loop.call_later(pause, self._check_idle)

    def _feed(self, data: bytes) -> bool:
        """Handle the complete messages in the input, and return whether to continue reading.

        Raises:
            InvalidRequest, PayloadTooLarge: The rest of the stream cannot be parsed.
            RateLimited: The node has no memory for the rest of a request.
        """
        if not self._bytes_fed and _HTTP_REQUEST.match(data):
            raise _SpeaksHttp(
                "this is the native port of a raftq node; HTTP uses a separate port "
                "(7611 by default)"
            )
        self._bytes_fed += len(data)
        if not self._has_handshake and self._bytes_fed > limits.HELLO_BYTES_MAX:
            # An unauthenticated client must not make this node buffer 16 MiB.
            raise InvalidRequest(f"a hello must have at most {limits.HELLO_BYTES_MAX} bytes")
        for raw in self._reader.feed(data):
            if self._context.quota.take():
                self._handle(read_request(raw))
            else:
                self._backlog.append(raw)
        if self._reader.incomplete or self._backlog or self._input.counted_bytes:
            self._count_input()
        if self._has_handshake:  # The time limit of the hello runs from the connection's start.
            self._active_at = self._loop.time()
            if self._reader.incomplete:
                self._report_receiving(self._active_at)
            else:
                self._report_receiving_at = None
        return not self._backlog and self._has_capacity()

    def _report_receiving(self, now: float) -> None:
        """Send signs of life during a slow upload, which blocks the client's own pings."""
        if self._report_receiving_at is None:
            self._report_receiving_at = now + _RECEIVING_SECONDS
        elif now >= self._report_receiving_at:
            self._report_receiving_at = now + _RECEIVING_SECONDS
            self.notify("receiving", [])

    def _count_input(self) -> None:
        """Charge unhandled input to the memory budget. `RateLimited` closes the connection."""
        size_bytes = len(self._reader.incomplete) + sum(map(len, self._backlog))
        try:
            self._input.reserve(REQUEST_COPIES * size_bytes)
        except RateLimited as error:
            # Reject the partly received request by id, so the client knows that it had no effect.
            call_id = self._reader.incomplete_id()
            if call_id is not None and call_id not in self.running:
                self.send(encode_error(error, call_id))
            raise

    async def _handle_backlog(self) -> None:
        """Handle the requests that exceeded the node's quota for one event-loop iteration.

        One request after each wait bypasses the quota, so other connections cannot starve this one.
        """
        while self._backlog:
            await self._context.pacer.wait()
            if self._stream.closed():
                raise StreamClosedError
            self._handle(read_request(self._backlog.popleft()))
            while self._backlog and self._context.quota.take():
                self._handle(read_request(self._backlog.popleft()))
            self._count_input()

    def _handle(self, request: Request) -> None:
        call_id, method = request.call_id, bytes(request.method)
        if method == _HELLO:
            self._hello(call_id, bytes(request.params))
        elif not self._has_handshake:
            raise InvalidRequest("the first request on a connection must be hello")
        elif call_id in self.running:
            raise InvalidRequest(f"id {call_id} is in use by a call that is still running")
        elif method in EVENT_METHODS and self._subscriptions is not None:
            self._subscriptions.handle(call_id, method, request.params)
        elif method == _GIVE_UP:
            self._cancel_calls(call_id, request.params)
        else:
            self._start(call_id, method, request)

    def _hello(self, call_id: int, params: bytes) -> None:
        client_name, token = parse_hello(params)
        try:
            grant = self._context.authenticator.authenticate(token, "native", self._host)
            # Otherwise the connection could outlive the revocation of its first token.
            if self._has_handshake and grant != self.grant:
                raise Forbidden("a connection cannot change its token; open a new connection")
            self.grant = grant
        except Forbidden:
            self._rejected_hello_id = call_id
            raise
        self.send(codec.encode([_RESPONSE, call_id, None, self._context.greet()]))
        if not self._has_handshake:
            self._hidden = hidden_fields(known_field_count(client_name))
            self._is_released = is_released_client(client_name)
        self._has_handshake = True
        if self._service.is_shutting_down:
            self.notify("shutting_down", [])

    def _cancel_calls(self, call_id: int, params: msgspec.Raw) -> None:
        """Cancel calls that the client has abandoned, as if it had disconnected."""
        started_at = self._loop.time()
        try:
            ids = _give_up_decoder.decode(params).ids
        except codec.MALFORMED as error:
            self.answer_error(call_id, GIVE_UP, codec.invalid(f"{GIVE_UP}: {error}"), started_at)
            return
        ended = [future.cancel() for id_ in ids if (future := self.running.get(id_)) is not None]
        self.answer(call_id, GIVE_UP, Done(any(ended)), started_at)

    # ------------------------------------------------------------ executing

    def _start(self, call_id: int, method: bytes, request: Request) -> None:
        """Start a call. `_on_answer` sends the response or retries it."""
        started_at = self._loop.time()
        try:
            name, timeout_ms, call = call_of(method, request.params)
        except RaftqError as error:
            self.answer_error(call_id, "unknown", error, started_at)
            return
        deadline = started_at + timeout_ms / 1_000 + wait_seconds(call)
        idempotency_key = request.idempotency_key or self._service.idempotency_key_for(call)
        if self._is_released:
            idempotency_key = released_key(idempotency_key)
        size_bytes = 0
        try:
            self.grant.require_call(name, call)
            size_bytes = self._memory.start_call(call, len(request.params))
            is_older = self._is_released or self._hidden
            needs_task = self.grant.queues or (is_older and self._needs_translation(call))
            answer = None if needs_task else self._service.begin(call, deadline, idempotency_key)
        except NotLeader, NoLeader:
            answer = None
        except RaftqError as error:
            self._memory.call_bytes -= size_bytes
            self.answer_error(call_id, name, error, started_at)
            return
        except BaseException:
            self._memory.call_bytes -= size_bytes
            raise
        running = _RunningCall(
            call_id, name, call, deadline, started_at, idempotency_key, size_bytes
        )
        if answer is None:
            self._execute(running)
        else:
            self.running[call_id] = answer
            answer.add_done_callback(partial(self._on_answer, running, False))

    def _execute(self, running: _RunningCall, *, may_have_happened: bool = False) -> None:
        """Execute a call with retries, which requires an asyncio task."""
        call, deadline, key = running.call, running.deadline, running.idempotency_key
        if self._needs_translation(call):
            execution = self._execute_translated(running)
        elif self.grant.queues:
            execution = execute_as(self.grant, self._service, call, deadline, key)
        else:
            execution = self._service.execute(
                call,
                deadline,
                key,
                began_at=running.started_at,
                may_have_happened=may_have_happened,
            )
        answer = asyncio.ensure_future(execution)
        self.running[running.call_id] = answer
        answer.add_done_callback(partial(self._on_answer, running, True))

    def _needs_translation(self, call: Call) -> bool:
        if self._is_released and type(call) in ABOUT_SAVED_CALLS:
            return True
        return self._hidden is not None and self._hidden.may_be_erased_by(call)

    async def _execute_translated(self, running: _RunningCall) -> Reply:
        """Read or replace a stored value, except for the parts that the client does not know."""
        service, deadline, key = self._service, running.deadline, running.idempotency_key
        call = running.call
        if self._hidden is not None and self._hidden.may_be_erased_by(call):
            await service.catch_up(deadline)
            call = self._hidden.restore(call, service.machine)
        if self._is_released:
            return await execute_hiding_opt_outs(self.grant, service, call, deadline, key)
        return await execute_as(self.grant, service, call, deadline, key)

    def _on_answer(
        self, running: _RunningCall, is_final: bool, answer: asyncio.Future[Reply]
    ) -> None:
        del self.running[running.call_id]
        self._memory.call_bytes -= running.size_bytes
        self._active_at = self._loop.time()
        if self._is_reading_paused:
            self._resume_reading()
        if self.grant.audits(running.name, running.call):
            self._service.audit.on_answer(self.grant.name, self._host, running.call, answer)
        if answer.cancelled():
            return
        error = answer.exception()
        if self._is_closed:  # A retry could lease tasks that no client would receive.
            return
        if error is None:
            self.answer(running.call_id, running.name, answer.result(), running.started_at)
        elif is_final or not isinstance(error, RETRYABLE_ERRORS):
            self.answer_error(running.call_id, running.name, error, running.started_at)
        else:
            self._memory.call_bytes += running.size_bytes
            self._execute(running, may_have_happened=isinstance(error, OutcomeUnknown))

    def _resume_reading(self) -> None:
        if self._has_capacity():
            self._may_read.set()

    def _has_capacity(self) -> bool:
        has_calls = len(self.running) < limits.NATIVE_CALLS_IN_FLIGHT_MAX
        is_full = self._memory.buffered_bytes >= self._memory.budget_bytes
        unsent_max = SMALL_BYTES if is_full else limits.REPLY_BYTES_MAX
        return has_calls and self.unsent_bytes <= unsent_max

    # ------------------------------------------------------------ writing

    def answer(self, call_id: int, name: str, reply: Reply | Subscribed, started_at: float) -> None:
        if self._hidden is not None:
            reply = self._hidden.omit(reply)
        response = codec.encode([_RESPONSE, call_id, None, codec.compact(reply)])
        if len(response) > _ERROR_BYTES and self.unsent_bytes + len(response) > SMALL_BYTES:
            try:
                self._memory.make_space(self.unsent_bytes + len(response))
            except RateLimited as rejection:
                error = truthful(rejection, may_have_happened=METHODS[name] not in CHANGES_NOTHING)
                self.answer_error(call_id, name, error.with_traceback(None), started_at)
                return
        if self.running or self._outbox or isinstance(reply, Subscribed):
            self.send(response)
        else:  # No other response could share the write.
            self._outbox.append(response)
            self.unsent_bytes += len(response)
            self._flush()
        self._context.metrics.count_call(name, "ok", self._loop.time() - started_at)

    def answer_error(
        self, call_id: int, name: str, error: BaseException, started_at: float
    ) -> None:
        if not isinstance(error, RaftqError):
            _log.error("call_failed", exc_info=error, extra={"method": name})
            error = InternalError("this is a bug in raftq; the node's log has the details")
        self._context.metrics.count_call(name, error.code, self._loop.time() - started_at)
        self.send(encode_error(error, call_id))

    def notify(self, method: str, params: list[object]) -> None:
        if self._has_handshake:
            self.send(codec.encode([_NOTIFICATION, method, params]))

    def send(self, data: bytes) -> None:
        """Queue complete messages for the single write of this event-loop iteration."""
        if not self._outbox:
            self._loop.call_soon(self._flush)
        self._outbox.append(data)
        self.unsent_bytes += len(data)
        if self.unsent_bytes > SMALL_BYTES:
            self._output.resize(self.unsent_bytes)

    def _flush(self) -> None:
        outbox, self._outbox = self._outbox, []
        if not outbox or self._stream.closed():
            return
        try:
            data = b"".join(outbox)
            written = self._stream.write(data)
        except StreamClosedError:
            self._may_read.set()  # Wake the reader, which then sees the closed stream.
            return
        except BaseException:
            self._disconnect()  # Make the client retry instead of waiting for a lost response.
            raise
        if written.done():
            self._on_written(len(data), written)
        else:
            self._output.resize(self.unsent_bytes)
            written.add_done_callback(partial(self._on_written, len(data)))

    def _on_written(self, size: int, _written: object) -> None:
        self.unsent_bytes -= size
        if self._output.counted_bytes:
            self._output.resize(self.unsent_bytes)
        self._active_at = self._loop.time()
        if self._is_reading_paused:
            self._resume_reading()
        if self._subscriptions is not None and self._subscriptions.waits_for_client:
            self._subscriptions.on_written()

    async def _close_with_error(self, error: RaftqError) -> None:
        self._context.metrics.count_call("unknown", error.code, 0.0)
        if self._rejected_hello_id is None:
            self._context.authenticator.log_rejection("native", error.message, self._host)
        self._flush()
        if isinstance(error, _SpeaksHttp):
            message = problems.closing_response(InvalidRequest(error.message))
        else:
            message = encode_error(error, self._rejected_hello_id)
        await close_with_message(self._stream, message)

    def end_if_revoked(self) -> None:
        if self._has_handshake and not self._context.authenticator.is_valid(self.grant):
            self._disconnect()

    async def close(self) -> None:
        self._flush()
        with contextlib.suppress(StreamClosedError, TimeoutError):
            async with asyncio.timeout(_CLOSE_SECONDS):
                await write_out(self._stream, b"")
        self._stream.close()
