"""Tornado's HTTP server with explicit limits on time, size and connections.

By default, Tornado tolerates a slow client for an hour and accepts bodies of 100 MB. Here, an
oversized body gets its error response immediately, and is then read and discarded. Closing the
connection with unread input would reset it, and the client would lose the response.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final, cast

from tornado.http1connection import HTTP1ConnectionParameters, HTTP1ServerConnection
from tornado.httputil import (
    HTTPConnection,
    HTTPHeaders,
    HTTPMessageDelegate,
    HTTPServerConnectionDelegate,
    RequestStartLine,
    ResponseStartLine,
)
from tornado.iostream import IOStream, StreamClosedError
from tornado.web import Application

from raftq.consensus.peers.network import start_read
from raftq.protocol import limits
from raftq.protocol.errors import (
    Forbidden,
    InvalidRequest,
    PayloadTooLarge,
    RaftqError,
    RateLimited,
)
from raftq.server.access.authentication import apply_session_cookie
from raftq.server.admission.client_memory import REQUEST_COPIES, truthful
from raftq.server.admission.pacer import IterationQuota, Pacer
from raftq.server.closing import close_with_message
from raftq.server.http import problems
from raftq.server.http.handler import IDEMPOTENCY_KEY, ClientConnection, HttpContext
from raftq.server.tornado_internals import (
    DrainingTcpServer,
    HeadReadingStream,
    disable_keep_alive,
)

_STARTS_PER_ITERATION: Final = 32
_TORNADO_BYTES_MAX: Final = 2**62
"""Disables Tornado's body limit in favor of ours. A rejected body is bounded by time."""


@dataclass(frozen=True, slots=True)
class HttpTimeouts:
    idle: float = limits.HTTP_IDLE_TIMEOUT_MS / 1_000
    body: float = limits.HTTP_BODY_TIMEOUT_MS / 1_000


class BoundedHttpServer(DrainingTcpServer, HTTPServerConnectionDelegate):
    """Authenticates requests, and limits their time and size, and the connections per address."""

    def __init__(self, app: Application, timeouts: HttpTimeouts, context: HttpContext) -> None:
        super().__init__(max_buffer_size=2 * limits.REQUEST_BYTES_MAX)
        self._app, self._timeouts, self._context = app, timeouts, context
        # Tornado's own timeouts would each cost a task and a timer for every request.
        self._parameters = HTTP1ConnectionParameters(
            max_header_size=limits.HTTP_HEADER_BYTES_MAX, max_body_size=_TORNADO_BYTES_MAX
        )
        self.connections_per_address: Counter[str] = Counter()
        self._clients: dict[object, ClientConnection] = {}
        self._newest_request: dict[object, HTTPConnection] = {}
        self._quota = IterationQuota(2 * _STARTS_PER_ITERATION)
        self._pacer = Pacer(_STARTS_PER_ITERATION)
        self._closing: set[asyncio.Future[None]] = set()

    def disable_keep_alive(self) -> None:
        disable_keep_alive(self._parameters)

    async def close_all_connections(self) -> None:
        while self._clients:
            await cast(HTTP1ServerConnection, next(iter(self._clients))).close()

    def handle_stream(self, stream: IOStream, address: tuple[str, int]) -> None:
        host, memory = address[0], self._context.service.client_memory
        if error := memory.add_connection(host, self.connections_per_address):
            self._context.authenticator.log_rejection("http", error.message, host)
            closing = asyncio.ensure_future(
                close_with_message(stream, problems.closing_response(error))
            )
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)
            return
        client = ClientConnection(stream, host, memory)
        client.close_after(min(self._timeouts.idle, limits.HTTP_FIRST_REQUEST_TIMEOUT_MS / 1_000))
        checked = cast(IOStream, HeadReadingStream(stream, partial(self._read_head, client)))
        connection = HTTP1ServerConnection(checked, self._parameters, client)
        self._clients[connection] = client
        connection.start_serving(self)

    def on_close(self, server_conn: object) -> None:
        """Clean up after a connection that was closed, or that became a WebSocket."""
        self._context.open_requests.discard(self._newest_request.pop(server_conn))
        client = self._clients.pop(server_conn)
        client.release()
        memory = self._context.service.client_memory
        memory.remove_connection(client.host, self.connections_per_address)

    async def _read_head(self, client: ClientConnection, regex: bytes, max_bytes: int) -> bytes:
        """Read and check a request line and its headers on behalf of Tornado.

        Tornado's `regex` matches the empty line after the headers. A native client or a TLS
        handshake never sends one and would hang, and oversized headers would close the connection
        without a response. A stream cannot peek, so this read itself detects and reports both.
        """
        is_first, client.is_first_request = client.is_first_request, False
        # Also match after any `max_bytes` + 1 bytes. Tornado's own limit would close the stream.
        regex += b"|(?<=(?s:.){%d})" % (max_bytes + 1)
        pattern = _NOT_HTTP + b"|" + regex if is_first else regex
        head = await start_read(client.stream.read_until_regex, pattern)
        if is_first and re.match(_NOT_HTTP, head):
            error, status = _protocol_error(head), None
        elif len(head) > max_bytes:
            error, status = _size_error(head, max_bytes)
        else:
            if not self._quota.take():  # This event-loop iteration has had enough requests.
                await self._pacer.wait()
            return head
        self._context.authenticator.log_rejection("http", error.message, client.host)
        response = problems.closing_response(error, status, has_body=not head.startswith(b"HEAD "))
        await close_with_message(client.stream, response)
        raise StreamClosedError

    def start_request(
        self, server_conn: object, request_conn: HTTPConnection
    ) -> HTTPMessageDelegate:
        client = self._clients[server_conn]
        if previous := self._newest_request.get(server_conn):  # Its response has been sent.
            self._context.open_requests.discard(previous)
            client.input.resize(0)
            client.output.resize(0)
            client.close_after(self._timeouts.idle)
        self._newest_request[server_conn] = request_conn
        inner = self._app.start_request(server_conn, request_conn)
        return _BoundedBody(inner, request_conn, self._context, client)


_NOT_HTTP: Final = (
    rb"\A[\r\n]*+(?:"
    rb"[\w!#$%&'*+.^`|~-]*+[^ ]"  # The method is not a valid token,
    rb"|(?![^\n]* HTTP/1\.\d\r?\n)[^\n]*+\n)"  # or the first line has no version.
)
"""Source: RFC 9112, sections 2.2 and 3."""
_TLS_HANDSHAKE: Final = b"\x16"


def _size_error(head: bytes, max_bytes: int) -> tuple[RaftqError, int | None]:
    """Return the error and status that name the larger part: the request line or the headers."""
    line, _, headers = head.lstrip(b"\r\n").partition(b"\n")
    limit = f"the request line and headers together may have {max_bytes} bytes"
    if len(line) > len(headers):
        text, status = f"the URL is too long: {limit}; shorten its parameters", 414
    else:
        text, status = f"the headers are too large: {limit}; send fewer headers or cookies", 431
    return PayloadTooLarge(text, bytes_max=max_bytes), status


def _protocol_error(head: bytes) -> RaftqError:
    if head.startswith(_TLS_HANDSHAKE):
        return InvalidRequest("this is the HTTP port of a raftq node without TLS: use http://")
    return InvalidRequest(
        "this is the HTTP port of a raftq node, but the request is not HTTP/1.1; the Python client "
        "and the `raftq` command need the native port (7601 by default)"
    )


class _BoundedBody(HTTPMessageDelegate):
    """Passes a request on, unless it is unauthorized or its body is too large.

    An unauthorized request is rejected by its headers, so its body is never buffered.
    """

    def __init__(
        self,
        inner: HTTPMessageDelegate,
        connection: HTTPConnection,
        context: HttpContext,
        client: ClientConnection,
    ) -> None:
        self.inner = inner
        self.connection = connection
        self.context = context
        self.client = client
        self._bytes = 0
        self._expected_bytes = 0
        self._has_key = False
        self._is_head = False
        self._is_rejected = False

    def headers_received(
        self, start_line: RequestStartLine | ResponseStartLine, headers: HTTPHeaders
    ) -> Awaitable[None] | None:
        self.context.open_requests.add(self.connection)
        self.client.close_after(self.context.answer_seconds)
        request = cast(RequestStartLine, start_line)
        self._is_head = request.method == "HEAD"
        self._has_key = IDEMPOTENCY_KEY in headers
        apply_session_cookie(request.method, headers)
        received: Awaitable[None] | None = None
        if self._admit(request.path, headers):
            # Always treat the body as JSON. With curl's default type, Tornado would parse a form.
            headers.pop("Content-Type", None)
            received = self.inner.headers_received(start_line, headers)
            length = headers.get("Content-Length", "")
            if length.isdecimal() and len(length) < 19:  # Tornado rejects other values.
                self._reject_if_too_large(int(length))
        if self._is_rejected and "Expect" in headers:
            del headers["Expect"]  # Otherwise Tornado would send 100 Continue after the response.
        return received

    def _admit(self, path: str, headers: HTTPHeaders) -> bool:
        """Return whether the request may proceed; if not, send the error response."""
        authenticator, host = self.context.authenticator, self.client.host
        try:
            authenticator.reject_foreign_page(path, headers, host)
            authenticator.authenticate_request(path, headers.get("Authorization"), host)
        except Forbidden as error:  # Only a node without tokens rejects foreign pages.
            self._reject(error, None if authenticator.tokens is None else 401)
            return False
        return True

    def data_received(self, chunk: bytes) -> Awaitable[None] | None:
        self._bytes += len(chunk)
        self._reject_if_too_large(self._bytes)
        return None if self._is_rejected else self.inner.data_received(chunk)

    def finish(self) -> None:
        if self._is_rejected:
            self.connection.finish()
        else:
            self.client.close_after(inf)  # A call has a deadline of its own.
            self.inner.finish()

    def on_connection_close(self) -> None:
        if not self._is_rejected:
            self.inner.on_connection_close()

    def _reject_if_too_large(self, size: int) -> None:
        if self._is_rejected:
            return
        if size > limits.REQUEST_BYTES_MAX:
            self._discard(
                PayloadTooLarge(
                    f"the body is over {limits.REQUEST_BYTES_MAX} bytes; send smaller requests",
                    bytes_max=limits.REQUEST_BYTES_MAX,
                )
            )
            return
        self._expected_bytes = max(self._expected_bytes, size)
        try:
            self.client.input.reserve(REQUEST_COPIES * self._expected_bytes)
        except RateLimited as rejection:
            self._discard(truthful(rejection, may_have_happened=self._has_key))

    def _discard(self, error: RaftqError) -> None:
        self.inner.on_connection_close()
        self.inner = HTTPMessageDelegate()  # Free what has arrived of the body.
        self.client.input.resize(0)
        self._reject(error)

    def _reject(self, error: RaftqError, as_status: int | None = None) -> None:
        """Respond immediately. `finish` follows when the client has sent the whole request."""
        self._is_rejected = True
        start, headers, body = problems.answer(error, as_status)
        self.connection.write_headers(start, headers, None if self._is_head else body)
