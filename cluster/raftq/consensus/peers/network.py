"""Byte streams between processes: the `Network` interface and its TCP implementation.

This module opens and accepts connections. The protocols on them are in `tcp_links.py` and
`raftq.server.native`. The simulator's implementation can break a connection in every way TCP can.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from copy import copy
from functools import partial
from typing import Protocol

from tornado.iostream import IOStream, SSLIOStream, StreamClosedError
from tornado.tcpserver import TCPServer

from raftq.common.connecting import connect, resolve
from raftq.consensus.peers.dead_links import end_when_dead
from raftq.consensus.peers.socket_stream import READ_BYTES, SocketStream


class Stream(Protocol):
    """One end of a connection. Reading and writing raise Tornado's `StreamClosedError`."""

    def set_nodelay(self, value: bool) -> None: ...
    def read_bytes(self, num_bytes: int, partial: bool = False) -> Awaitable[bytes]:
        """Read exactly `num_bytes`, or between one and `num_bytes` if `partial`."""
        ...

    def write(self, data: bytes) -> asyncio.Future[None]:
        """Queue bytes; the future is done once the operating system has taken them."""
        ...

    def close(self) -> None: ...
    def closed(self) -> bool: ...


def direct(accepted: Stream) -> Stream:
    """Take over a plain TCP connection that Tornado has accepted but not yet read from."""
    # Tornado sets `socket` to None only when it closes the stream.
    return SocketStream(accepted.socket) if type(accepted) is IOStream else accepted  # pyright: ignore[reportArgumentType]


def start_read(read: Callable[..., Awaitable[bytes]], *arguments: object) -> Awaitable[bytes]:
    """Call a stream's read method, and raise StreamClosedError if the connection is broken.

    If a read fails at once, Tornado closes the stream but raises the TLS or socket error, which
    would be logged as a bug. A read that fails later raises StreamClosedError.
    """
    try:
        return read(*arguments)
    except StreamClosedError:  # This is an OSError too.
        raise
    except OSError as error:
        raise StreamClosedError(error) from None


async def read_while(stream: Stream, take: Callable[[bytes], bool]) -> None:
    """Pass all received data to a function, until it returns False."""
    if isinstance(stream, SocketStream):
        await stream.read_while(take)
        return
    partial_read = partial(stream.read_bytes, partial=True)
    while take(await start_read(partial_read, READ_BYTES)):
        pass


def clear_traceback(closed: Stream) -> None:
    """Break the reference cycle between a Tornado stream and the error that closed it.

    A node hardly ever collects old objects, so the cycle would leak the whole connection.
    """
    if isinstance(closed, IOStream) and closed.error is not None:
        closed.error.__traceback__ = None
        closed.error.__context__ = None  # A write in an `except` block refers to that error too.


async def write_out(stream: Stream, data: bytes) -> None:
    """Write, and wait until the operating system has taken the bytes."""
    await wait_for_write(stream.write(data))


async def wait_for_write(written: asyncio.Future[None]) -> None:
    """Wait for a write without cancelling it, which Tornado would report as an error.

    `asyncio.shield` logs the failure of a write that nobody waits for any more.
    """
    if not written.done():
        written.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([written])
    if error := written.exception():
        raise copy(error)  # The original's traceback would form a cycle with this frame.


async def finish_handshake(stream: Stream) -> None:
    """Wait for the TLS handshake, if any. A failure raises `OSError` or `StreamClosedError`."""
    if isinstance(stream, SSLIOStream):
        await stream.wait_for_handshake()


def listen_on(server: TCPServer, host: str, port: int) -> None:
    """Bind a server, or raise `OSError`. `0.0.0.0` and `::` both mean all of IPv4 and IPv6."""
    # Without a host, Tornado binds each family that the machine has.
    server.listen(port, None if host in ("0.0.0.0", "::") else host)


Serve = Callable[[Stream], Awaitable[None]]
"""Serves one accepted connection until it closes."""


class Network(Protocol):
    """Opens and accepts connections for one node."""

    async def dial(self, host: str, port: int) -> Stream:
        """Resolve and connect, or raise `OSError` or `StreamClosedError`. Safe to cancel."""
        ...

    def listen(self, host: str, port: int, serve: Serve) -> None:
        """Start accepting connections, or raise `OSError` if the address cannot be bound."""
        ...

    def stop_listening(self) -> None: ...


class TornadoNetwork:
    """The operating system's TCP, through Tornado; with TLS after `renew`."""

    def __init__(self) -> None:
        self._accepting: ssl.SSLContext | None = None
        self._dialling: ssl.SSLContext | None = None
        self._server: _Server | None = None

    def renew(self, accepting: ssl.SSLContext, dialling: ssl.SSLContext) -> None:
        """Use TLS with these credentials for new connections. Open ones are unaffected."""
        self._accepting, self._dialling = accepting, dialling
        if self._server is not None:
            self._server.ssl_options = accepting

    async def dial(self, host: str, port: int) -> Stream:
        """Resolve and connect; see `Network`. With TLS, `finish_handshake` comes next."""
        connection, _ = await connect(await resolve(host), port)
        stream: Stream
        if self._dialling is None:
            stream = SocketStream(connection)
        else:
            secured = self._dialling.wrap_socket(connection, do_handshake_on_connect=False)
            stream = SSLIOStream(secured, ssl_options=self._dialling)
        end_when_dead(stream)
        return stream

    def listen(self, host: str, port: int, serve: Serve) -> None:
        """Bind and accept. With TLS, the handshake is a part of the first read."""
        self._server = _Server(serve, ssl_options=self._accepting)
        listen_on(self._server, host, port)

    def stop_listening(self) -> None:
        """Stop accepting connections. Accepted ones stay open."""
        if self._server is not None:
            self._server.stop()


class _Server(TCPServer):
    def __init__(self, serve: Serve, ssl_options: ssl.SSLContext | None) -> None:
        super().__init__(ssl_options=ssl_options)
        self._serve = serve

    async def handle_stream(self, stream: IOStream, address: object) -> None:
        own = direct(stream)
        end_when_dead(own)
        await self._serve(own)
