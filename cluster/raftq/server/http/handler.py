"""The base class of all HTTP handlers, and the state that they share."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property, partial
from math import inf
from typing import Any, Final, TypeVar, cast

import msgspec
from tornado.http1connection import HTTP1Connection
from tornado.httputil import HTTPConnection
from tornado.iostream import IOStream, SSLIOStream
from tornado.web import Finish, RequestHandler

from raftq.consensus.contract import Replica
from raftq.consensus.peers.network import clear_traceback, wait_for_write
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.auth.grants import Grant
from raftq.protocol.calls import Call
from raftq.protocol.commands import Enqueue
from raftq.protocol.errors import (
    ErrorReason,
    InternalError,
    InvalidRequest,
    RaftqError,
    RateLimited,
    UnknownMethod,
)
from raftq.protocol.fields import Consistency, TimeoutMs
from raftq.protocol.groups import OTHER_GROUP
from raftq.protocol.idempotency import IdempotencyKey, key_from_caller
from raftq.protocol.operations import METHOD_OF
from raftq.protocol.placement import token_group
from raftq.protocol.replies import Reply, TaskStatus
from raftq.protocol.wire.codec import MALFORMED
from raftq.server.access.authentication import Authenticator
from raftq.server.admission.client_memory import Buffer, ClientMemory, truthful
from raftq.server.backups import Backups
from raftq.server.http import problems
from raftq.server.http.parameters import decode_body, in_words, whole_number
from raftq.server.monitoring.metrics import Metrics
from raftq.server.opt_outs import ABOUT_SAVED_CALLS, execute_hiding_opt_outs
from raftq.server.scopes import execute_as
from raftq.server.service import Service, wait_seconds

_log = logging.getLogger(__name__)

R = TypeVar("R", bound=Reply)
IDEMPOTENCY_KEY: Final = "Idempotency-Key"
"""A request that repeats this header's value is a retry, and gets the original response."""
_APPLIED_INDEX: Final = "Raftq-Applied-Index"
"""The header of a stale response. The response is at least as new as this log index."""


@dataclass(frozen=True, slots=True)
class HttpContext:
    service: Service
    replica: Replica
    metrics: Metrics
    new_id: Callable[[], bytes]
    version: str
    open_requests: set[HTTPConnection]
    """The connections with a request whose response has not been sent completely."""
    answer_seconds: float
    """How long a client may take to send a body or to read a response."""
    backups: Backups
    authenticator: Authenticator


class ClientConnection:
    """The state that all requests of one HTTP connection share.

    It is the `context` of Tornado's connection, through which handlers reach it.
    """

    def __init__(self, stream: IOStream, host: str, memory: ClientMemory) -> None:
        self.stream: Final = stream
        self.host: Final = host
        self.scheme: Final = "https" if isinstance(stream, SSLIOStream) else "http"
        self.input: Final = Buffer(memory, stream.close)
        self.output: Final = Buffer(memory, stream.close)
        self.is_first_request = True
        self._loop = asyncio.get_running_loop()
        self._deadline = inf
        self._timer: asyncio.TimerHandle | None = None

    def close_after(self, seconds: float) -> None:
        """Set the deadline at which the connection is closed, replacing the previous one.

        This runs three times per request. To save work, an earlier timer is kept and rearms itself.
        """
        self._deadline = self._loop.time() + seconds
        if self._deadline < (self._timer.when() if self._timer else inf):
            self._cancel_timer()
            self._timer = self._loop.call_at(self._deadline, self._on_timer, self._deadline)

    def _on_timer(self, due_at: float) -> None:
        self._timer = None
        if self._deadline <= due_at:
            self.stream.close()
        else:
            self.close_after(self._deadline - self._loop.time())

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def release(self) -> None:
        self._cancel_timer()
        self.input.close()
        self.output.close()
        clear_traceback(self.stream)


def deadline_in(timeout_ms: int) -> float:
    return asyncio.get_running_loop().time() + timeout_ms / 1_000


async def is_sent_within(sent: asyncio.Future[None], seconds: float) -> bool:
    """Return whether the client reads a write in time. Raise its error if the client is gone."""
    # `wait_for` would cancel the future, which Tornado logs as an error.
    await asyncio.wait({sent}, timeout=seconds)
    if not sent.done():  # Retrieve a later error, so that asyncio does not log it.
        sent.add_done_callback(lambda done: done.cancelled() or done.exception())
        return False
    await wait_for_write(sent)
    return True


class Handler(RequestHandler):
    """Decodes and executes one request. Every error becomes a problem document."""

    context: HttpContext
    op = "unknown"
    parameters: frozenset[str] | None = frozenset()
    """The allowed query parameters, or None to allow any."""
    held_bytes = 0
    """What a stream holds besides the piece that it has written."""

    def initialize(self, context: HttpContext) -> None:
        self.context = context
        self._started_at = asyncio.get_running_loop().time()
        self._running: asyncio.Task[object] | None = None
        self.is_client_gone = False
        self._connection = cast(HTTP1Connection, self.request.connection)
        self.client = cast(ClientConnection, self._connection.context)
        self.host = self.client.host
        self.output = self.client.output

    def prepare(self) -> Awaitable[None] | None:
        """Reject unknown query parameters instead of ignoring them."""
        parameters = self.parameters
        if parameters is not None:
            for name in self.request.query_arguments:
                if name not in parameters:
                    allowed = ", ".join(sorted(parameters)) or "none"
                    raise InvalidRequest(
                        f"unknown query parameter {name!r:.100}; allowed here: {allowed}"
                    )
        return None

    @property
    def method(self) -> str:
        return "GET" if self.request.method == "HEAD" else self.request.method or ""

    @cached_property
    def grant(self) -> Grant:
        return self.context.authenticator.grant_of(self.request.headers.get("Authorization"))

    def head(self, *texts: str) -> Awaitable[None] | None:
        """Respond as to a GET; Tornado omits the body (RFC 9110, section 9.3.2)."""
        return self.get(*texts)

    def set_stream_headers(self, content_type: str) -> None:
        self.set_header("Content-Type", content_type)
        self.set_header("Cache-Control", "no-store")
        self.set_header("X-Accel-Buffering", "no")  # A buffering proxy would hold pieces back.

    async def send(self, piece: bytes) -> bool:
        """Send a piece of a stream; see `is_sent_within`."""
        self.write(piece)
        return await is_sent_within(self.flush(), self.context.answer_seconds)

    def end_head(self) -> None:
        """Finish a HEAD response for a streaming GET, which has no Content-Length."""
        self.flush()
        self.end(b"")

    def set_default_headers(self) -> None:
        self.set_header("Content-Type", "application/json")
        self.set_header("Server", "raftq")
        self.set_header("X-Content-Type-Options", "nosniff")

    def on_connection_close(self) -> None:
        """Cancel the running call, so that no task is leased to a disconnected client."""
        self.is_client_gone = True
        if self._running is not None:
            self._running.cancel()

    def compute_etag(self) -> str | None:
        """Skip the cost of hashing every response."""
        return None

    def log_exception(self, typ: Any, value: Any, tb: Any) -> None:
        """Errors are logged in `write_error`, once."""

    async def execute(self, call: Call, timeout_ms: int, *, is_keyed: bool = True) -> Reply:
        """Execute a call. Only one call of a request can use the request's idempotency key."""
        deadline = deadline_in(timeout_ms) + wait_seconds(call)
        idempotency_key = self.request_key() if is_keyed else None
        if idempotency_key is None and isinstance(call, Enqueue):
            # The client may have used these task ids before.
            idempotency_key = IdempotencyKey(self.context.new_id())
        grant, service, name = self.grant, self.context.service, METHOD_OF[type(call)]
        grant.require_call(name, call)
        try:  # The listener has counted the body.
            size_bytes = service.client_memory.start_call(call, 0)
        except RateLimited as rejection:
            has_key = IDEMPOTENCY_KEY in self.request.headers
            raise truthful(rejection, may_have_happened=has_key) from None
        execute = execute_hiding_opt_outs if type(call) in ABOUT_SAVED_CALLS else execute_as
        answer: Awaitable[Reply] = execute(grant, service, call, deadline, idempotency_key)
        if grant.audits(name, call):
            answer = asyncio.ensure_future(answer)
            answer.add_done_callback(partial(service.audit.on_answer, grant.name, self.host, call))
        task = self._running = asyncio.current_task()
        try:
            reply = await answer
            if isinstance(reply, TaskStatus) and reply.lag_ms is not None:
                self.set_header(_APPLIED_INDEX, str(reply.applied_index))
            return reply
        except asyncio.CancelledError:
            if self.is_client_gone and task is not None:
                task.uncancel()
                self.count("client_gone")
                raise Finish from None
            raise
        finally:
            service.client_memory.call_bytes -= size_bytes
            self._running = None
            del answer  # Its error refers to this frame, which would be a reference cycle.

    async def ask(self, call: Call, kind: type[R], timeout_ms: int) -> R:
        """Execute a call whose reply has the type `kind`."""
        reply = await self.execute(call, timeout_ms)
        assert isinstance(reply, kind)
        return reply

    async def ask_unkeyed(self, call: Call, kind: type[R], timeout_ms: int) -> R:
        """Execute one step of a request, without its idempotency key, role check or audit entry."""
        reply = await execute_as(self.grant, self.context.service, call, deadline_in(timeout_ms))
        assert isinstance(reply, kind)
        return reply

    def request_key(self) -> IdempotencyKey | None:
        """Return the request's idempotency key, or raise `InvalidRequest` for a bad length."""
        request = self.request
        key = request.headers.get(IDEMPOTENCY_KEY)
        if key is None:
            return None
        if not 0 < len(key) <= limits.KEY_CHARACTERS_MAX:
            raise InvalidRequest(
                f"{IDEMPOTENCY_KEY} must have 1 to {limits.KEY_CHARACTERS_MAX} characters, "
                f"not {len(key)}"
            )
        line = f"{request.method} {request.uri}"
        return key_from_caller(key.encode(), line.encode(), request.body)

    def decoded_body(self, decoder: msgspec.json.Decoder[Any]) -> Any:
        try:
            return decode_body(decoder, self.request.body)
        except MALFORMED as error:
            raise InvalidRequest(f"malformed body: {in_words(error)}") from None

    def query_timeout_ms(self) -> int:
        text = self.get_query_argument("timeout_ms", str(limits.TIMEOUT_MS_DEFAULT))
        return whole_number(text, TimeoutMs, "timeout_ms")

    def query_consistency(self) -> Consistency:
        text = self.get_query_argument("consistency", Consistency.LINEARIZABLE.value)
        try:
            consistency = Consistency(text)
        except ValueError:
            allowed = " or ".join(level.value for level in Consistency)
            raise InvalidRequest(f"consistency is {text!r:.40}; it must be {allowed}") from None
        if consistency is Consistency.STALE:
            self.set_header(_APPLIED_INDEX, str(self.context.replica.applied_index))
        return consistency

    def reply(self, body: object, status: int = 200) -> None:
        encoded = msgspec.json.encode(body)
        try:
            self.client.input.resize(0)
            self.output.reserve(len(encoded))
        except RateLimited as rejection:
            del encoded, body  # The traceback keeps this frame.
            raise truthful(rejection, may_have_happened=self.method != "GET") from None
        self.set_status(status)
        self.count("ok")
        self.end(encoded)

    def write(self, chunk: str | bytes | dict[str, Any]) -> None:
        """Count a piece of the response. A stream writes one after the previous one was sent."""
        self.output.resize(self.held_bytes + len(chunk))
        super().write(chunk)  # pyright: ignore[reportUnknownMemberType]  # Tornado's dict is bare

    def write_error(self, status_code: int, **kwargs: Any) -> None:
        error: BaseException | None = kwargs.get("exc_info", (None, None, None))[1]
        if not isinstance(error, RaftqError):
            if status_code == 405:
                error = UnknownMethod(f"{self.request.method} is not allowed on this path")
            elif 400 <= status_code < 500:
                error = InvalidRequest(f"malformed request: {error}")
            else:
                _log.error("request_failed", exc_info=error, extra={"op": self.op})
                error = InternalError("this is a bug in raftq; the node's log has the details")
        is_wrong_method = status_code == 405
        status, headers, body = problems.problem(error, 405 if is_wrong_method else None)
        if is_wrong_method:
            self.set_header("Allow", ", ".join(self.methods()))
        self.set_status(status)
        for name, value in headers.items():
            self.set_header(name, value)
        self.set_header("Content-Type", problems.CONTENT_TYPE)
        self.count(cast(str, body["code"]))
        self.end(msgspec.json.encode(body))

    def end(self, body: bytes) -> None:
        if self.context.service.is_shutting_down:
            self.set_header("Connection", "close")
        if body:  # Tornado rejects even an empty write after the status 204.
            self.write(body)
        self.finish()  # pyright: ignore[reportUnknownMemberType]  # Tornado's dict is bare
        if self.client.stream.writing():
            # A client that does not read its response would hold the connection forever.
            self.client.close_after(self.context.answer_seconds)

    def close_connection(self) -> None:
        """Close the connection immediately, even in the middle of a response."""
        self._connection.close()

    def abort(self, code: str) -> Finish:
        """Omit the final chunk, so that the client does not treat a download as complete."""
        self.close_connection()
        self.count(code)
        return Finish()

    def methods(self) -> list[str]:
        return [
            name
            for name in self.SUPPORTED_METHODS
            if getattr(type(self), name.lower()) is not getattr(RequestHandler, name.lower())
        ]

    def count(self, code: str) -> None:
        seconds = asyncio.get_running_loop().time() - self._started_at
        self.context.metrics.count_call(self.op, code, seconds)


def check_task_group(machine: Machine, task_id: bytes) -> None:
    number = machine.groups.other_group(task_id)
    if number is not None and machine.queue_of_task(task_id) is None:
        _reject_other_group(machine, number, "task")


def check_lease_group(machine: Machine, token: int) -> None:
    if (number := token_group(token)) in machine.groups.extra:
        _reject_other_group(machine, number, "lease")


def _reject_other_group(machine: Machine, number: int, what: str) -> None:
    """Reject a request about a task or a lease that belongs to the other Raft group `number`.

    The response lists the group's addresses instead of redirecting to one. This node does not know
    which of them is up, and most HTTP clients drop their token when they follow a redirect.
    """
    addresses = ",".join(machine.groups.extra[number].http_addresses)
    raise InvalidRequest(
        f"this {what} {OTHER_GROUP}: send the request to a node of group {number} "
        f"({addresses or 'see `raftq group list`'})",
        reason=ErrorReason.OTHER_GROUP,
        group=number,
        http_addresses=addresses,
    )
