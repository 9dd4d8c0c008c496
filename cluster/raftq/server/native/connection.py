"""One client's connection: its calls, their answers, its silence, its end.

It carries many calls at once; answers come as they are ready, and the answers of one turn of the
loop leave in one write. What is malformed is answered with an error if its id can be read, and ends
the connection if the stream itself can no longer be trusted.
"""

import asyncio
import contextlib
import logging
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import msgspec
from tornado.iostream import StreamClosedError

from raftq.consensus.peers.network import Stream, read_while, write_out
from raftq.protocol import codec, limits
from raftq.protocol.calls import GIVE_UP, Call, GiveUp
from raftq.protocol.errors import (
    Forbidden,
    InternalError,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    RaftqError,
)
from raftq.protocol.events import Subscribed
from raftq.protocol.grants import ANYBODY
from raftq.protocol.idempotency import Mark
from raftq.protocol.replies import Done, HelloReply, Reply
from raftq.protocol.requests import Request, RequestReader, call_of, read_request
from raftq.protocol.roles import AUDITED
from raftq.server.authentication import Authenticator
from raftq.server.http import problems
from raftq.server.metrics import Metrics
from raftq.server.native.handshake import parse_hello
from raftq.server.native.subscriptions import METHODS as EVENT_METHODS
from raftq.server.native.subscriptions import NativeSubscriptions
from raftq.server.retries import REPEATED
from raftq.server.scopes.calls import execute_as
from raftq.server.service import Service, wait_seconds
from raftq.server.tcp_server import send_away

_log = logging.getLogger(__name__)

_REQUEST, _RESPONSE, _NOTIFICATION = 0, 1, 2
_CLOSE_SECONDS: Final = 1.0
"""How long a closing connection may take to hear its last answer."""
_HELLO: Final = codec.encode("hello")
_GIVE_UP: Final = codec.encode(GIVE_UP)
_give_up_decoder: Final = msgspec.msgpack.Decoder(GiveUp)
_HTTP_REQUEST: Final = re.compile(rb"[A-Z]+ [/*h]")


class _SpeaksHttp(InvalidRequest):
    """The client is a browser, or curl: it is refused in HTTP."""


@dataclass(frozen=True, slots=True)
class NativeTimeouts:
    """How long a silent client is borne, in seconds."""

    hello: float = limits.HELLO_TIMEOUT_MS / 1_000
    idle: float = limits.NATIVE_IDLE_TIMEOUT_MS / 1_000


@dataclass(frozen=True, slots=True)
class NativeContext:
    """What the connections of a node share.

    Args:
        service: Executes calls.
        greet: Returns the answer to a hello.
        metrics: Counts calls.
        authenticator: Lets clients in.
        timeouts: Of silent clients.
    """

    service: Service
    greet: Callable[[], HelloReply]
    metrics: Metrics
    authenticator: Authenticator
    timeouts: NativeTimeouts


def refusal_of_stream(error: RaftqError, call_id: int | None = None) -> bytes:
    """Return the last message of a connection: why it ends, as an answer to the hello or to no call
    in particular."""
    return codec.encode([_RESPONSE, call_id, codec.error_to_wire(error), None])


class _Running(NamedTuple):
    """A call that is not answered yet."""

    call_id: int
    name: str
    call: Call
    deadline: float
    begun_at: float
    mark: Mark | None


class NativeConnection:
    """One client's connection.

    Args:
        stream: To the client.
        host: The client's address, which refusals are counted by.
        context: What it shares with the other connections.
    """

    def __init__(self, stream: Stream, host: str, context: NativeContext) -> None:
        self._stream = stream
        self._host = host
        self._context = context
        self._service = context.service
        self._loop = asyncio.get_running_loop()
        self._reader = RequestReader()
        self._bytes_fed = 0
        self._outbox: list[bytes] = []
        self.unsent_bytes = 0
        self._room = asyncio.Event()
        self._room.set()
        self._said_hello = False
        self.grant = ANYBODY
        self._refused_hello: int | None = None
        """The id of a hello that was refused for its token."""
        self.running: dict[int, asyncio.Future[Reply]] = {}
        self._subscriptions = NativeSubscriptions(
            context.service.events, self, lambda: context.authenticator.is_valid(self.grant)
        )
        self._is_over = False
        self._active_at = self._loop.time()
        self._watch: asyncio.TimerHandle | None = None

    # ------------------------------------------------------------ reading

    async def serve(self) -> None:
        """Read calls until the connection ends."""
        self._stream.set_nodelay(True)
        self._watch_over()
        try:
            while True:
                await read_while(self._stream, self._feed)
                if not self._has_room():
                    self._room.clear()
                    await self._room.wait()
        except StreamClosedError:
            pass
        except RaftqError as error:
            await self._refuse_stream(error)
        except Exception:
            _log.exception("native_connection_failed")
        finally:
            self._is_over = True
            if self._watch is not None:
                self._watch.cancel()
            for future in list(self.running.values()):
                future.cancel()
            self._subscriptions.close()
            self._stream.close()

    def _watch_over(self) -> None:
        """Close the connection when its client was silent, or took no answers, for too long.

        A timer and not a deadline of the read: whether silence is allowed changes during a read,
        because a client that waits for an answer may be silent.
        """
        timeouts = self._context.timeouts
        seconds = timeouts.idle if self._said_hello else timeouts.hello
        now = self._loop.time()
        if self.running and not self.unsent_bytes:
            self._active_at = now
        due = self._active_at + seconds
        if due <= now:
            self._stream.close()
            self._room.set()
        else:
            pause = min(due - now, timeouts.hello)
            self._watch = self._loop.call_later(pause, self._watch_over)

    def _feed(self, data: bytes) -> bool:
        """Cut the stream into messages and handle each; tell whether there is room for more.

        Raises:
            InvalidRequest, PayloadTooLarge: The stream cannot be understood any further.
        """
        if not self._bytes_fed and _HTTP_REQUEST.match(data):
            raise _SpeaksHttp(
                "this is the native port of a raftq node; HTTP has a port of its own "
                "(7611 unless it was set otherwise)"
            )
        self._active_at = self._loop.time()
        self._bytes_fed += len(data)
        if not self._said_hello and self._bytes_fed > limits.HELLO_BYTES_MAX:
            # A stranger must not make this node keep 16 MiB.
            raise InvalidRequest(f"a hello has at most {limits.HELLO_BYTES_MAX} bytes")
        for raw in self._reader.feed(data):
            self._handle(read_request(raw))
        return self._has_room()

    def _handle(self, request: Request) -> None:
        call_id, method = request.call_id, bytes(request.method)
        if method == _HELLO:
            self._hello(call_id, bytes(request.params))
        elif not self._said_hello:
            raise InvalidRequest("the first request on a connection must be hello")
        elif call_id in self.running:
            raise InvalidRequest(f"id {call_id} is in use by a call that is not answered yet")
        elif method in EVENT_METHODS:
            self._subscriptions.handle(call_id, method, request.params)
        elif method == _GIVE_UP:
            self._give_up(call_id, request.params)
        else:
            self._begin(call_id, method, request)

    def _hello(self, call_id: int, params: bytes) -> None:
        token = parse_hello(params).token
        try:
            grant = self._context.authenticator.authenticate(token, "native", self._host)
            if self._said_hello and grant != self.grant:  # It would outlive the first one's end.
                raise Forbidden("a connection keeps the token of its first hello")
            self.grant = grant
        except Forbidden:
            self._refused_hello = call_id
            raise
        self._said_hello = True
        self.send(codec.encode([_RESPONSE, call_id, None, self._context.greet()]))
        if self._service.is_shutting_down:
            self.notify("shutting_down", [])

    def _give_up(self, call_id: int, params: msgspec.Raw) -> None:
        """End calls whose client does not wait for them any more, as if it had gone."""
        begun_at = self._loop.time()
        try:
            ids = _give_up_decoder.decode(params).ids
        except codec.MALFORMED as error:
            self.answer_error(call_id, GIVE_UP, codec.invalid(f"{GIVE_UP}: {error}"), begun_at)
            return
        ended = [future.cancel() for each in ids if (future := self.running.get(each)) is not None]
        self.answer(call_id, GIVE_UP, Done(any(ended)), begun_at)

    # ------------------------------------------------------------ executing

    def _begin(self, call_id: int, method: bytes, request: Request) -> None:
        """Make the first try of a call; it is answered by `_on_answer`."""
        begun_at = self._loop.time()
        try:
            name, timeout_ms, call = call_of(method, request.params)
        except RaftqError as error:
            self.answer_error(call_id, "unknown", error, begun_at)
            return
        deadline = begun_at + timeout_ms / 1_000 + wait_seconds(call)
        mark = request.mark or self._service.mark_for(call)
        running = _Running(call_id, name, call, deadline, begun_at, mark)
        try:
            self.grant.require(name)
            answer = None if self.grant.queues else self._service.begin(call, deadline, mark)
        except (NotLeader, NoLeader):
            answer = None
        except RaftqError as error:
            self.answer_error(call_id, name, error, begun_at)
            return
        if answer is None:
            self._execute(running)
        else:
            self.running[call_id] = answer
            answer.add_done_callback(partial(self._on_answer, running, False))

    def _execute(self, running: _Running, *, may_have_happened: bool = False) -> None:
        """Have a call tried until it is answered, which takes a task of its own."""
        answer = asyncio.ensure_future(
            execute_as(self.grant, self._service, running.call, running.deadline, running.mark)
            if self.grant.queues
            else self._service.execute(
                running.call,
                running.deadline,
                running.mark,
                began_at=running.begun_at,
                may_have_happened=may_have_happened,
            )
        )
        self.running[running.call_id] = answer
        answer.add_done_callback(partial(self._on_answer, running, True))

    def _on_answer(
        self, running: _Running, is_last_try: bool, answer: "asyncio.Future[Reply]"
    ) -> None:
        del self.running[running.call_id]
        self._active_at = self._loop.time()
        self._look_for_room()
        if running.name in AUDITED:
            self._service.audit.on_answer(self.grant.name, self._host, running.call, answer)
        if answer.cancelled():
            return
        error = answer.exception()
        if self._is_over:  # Tried again, it would be granted tasks that nobody hears of.
            return
        if error is None:
            self.answer(running.call_id, running.name, answer.result(), running.begun_at)
        elif is_last_try or not isinstance(error, REPEATED):
            self.answer_error(running.call_id, running.name, error, running.begun_at)
        else:
            self._execute(running, may_have_happened=isinstance(error, OutcomeUnknown))

    def _look_for_room(self) -> None:
        """Read on if that has stopped, few calls run, and the client takes its answers."""
        if not self._room.is_set() and self._has_room():
            self._room.set()

    def _has_room(self) -> bool:
        has_calls = len(self.running) < limits.NATIVE_CALLS_IN_FLIGHT_MAX
        return has_calls and self.unsent_bytes <= limits.REPLY_BYTES_MAX

    # ------------------------------------------------------------ writing

    def answer(self, call_id: int, name: str, reply: Reply | Subscribed, begun_at: float) -> None:
        """Answer a call."""
        self._context.metrics.count_call(name, "ok", self._loop.time() - begun_at)
        self.send(codec.encode([_RESPONSE, call_id, None, reply]))

    def answer_error(self, call_id: int, name: str, error: BaseException, begun_at: float) -> None:
        """Answer a call that failed."""
        if not isinstance(error, RaftqError):
            _log.error("call_failed", exc_info=error, extra={"method": name})
            error = InternalError("this is a bug in raftq; the node's log has the details")
        self._context.metrics.count_call(name, error.code, self._loop.time() - begun_at)
        self.send(codec.encode([_RESPONSE, call_id, codec.error_to_wire(error), None]))

    def notify(self, method: str, params: list[object]) -> None:
        """Push a notification to a client that said hello."""
        if self._said_hello:
            self.send(codec.encode([_NOTIFICATION, method, params]))

    def send(self, data: bytes) -> None:
        """Send whole messages, with all others of this turn of the loop."""
        if not self._outbox:
            self._loop.call_soon(self._flush)
        self._outbox.append(data)

    def _flush(self) -> None:
        outbox, self._outbox = self._outbox, []
        if not outbox or self._stream.closed():
            return
        try:
            data = b"".join(outbox)
            self.unsent_bytes += len(data)
            written = self._stream.write(data)
        except StreamClosedError:
            self._room.set()  # Who waits for room finds the end.
            return
        except BaseException:
            self._stream.close()  # The client asks again; it would wait for what is lost.
            self._room.set()
            raise
        if written.done():
            self._on_written(len(data), written)
        else:
            written.add_done_callback(partial(self._on_written, len(data)))

    def _on_written(self, size: int, _written: object) -> None:
        self.unsent_bytes -= size
        self._active_at = self._loop.time()
        self._look_for_room()
        self._subscriptions.on_written()

    async def _refuse_stream(self, error: RaftqError) -> None:
        """Say why, as an answer to the hello or to no call in particular, and close."""
        self._context.metrics.count_call("unknown", error.code, 0.0)
        if self._refused_hello is None:
            self._context.authenticator.log_refusal("native", error.message, self._host)
        self._flush()
        if isinstance(error, _SpeaksHttp):
            await send_away(self._stream, problems.last_answer(InvalidRequest(error.message)))
        else:
            await send_away(self._stream, refusal_of_stream(error, self._refused_hello))

    def end_if_revoked(self) -> None:
        """Close the connection at once if its token does not count any more."""
        if self._said_hello and not self._context.authenticator.is_valid(self.grant):
            self._stream.close()
            self._room.set()

    async def close(self) -> None:
        """Let the last answers leave and close the connection."""
        self._flush()
        with contextlib.suppress(StreamClosedError, TimeoutError):
            async with asyncio.timeout(_CLOSE_SECONDS):
                await write_out(self._stream, b"")
        self._stream.close()
