"""Byte streams between processes: the `Network` interface, and the operating system's TCP.

Owns opening and accepting connections. Does not own what is said on them (`tcp_links.py`,
`raftq.server.native`). The simulator is the other implementation; it can break a connection in
every way that TCP can.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from typing import Protocol

from tornado.iostream import IOStream, SSLIOStream
from tornado.tcpserver import TCPServer

from raftq.consensus.peers.dead_links import end_when_dead
from raftq.consensus.peers.socket_stream import READ_BYTES, SocketStream
from raftq.protocol.connecting import connect, resolve


class Stream(Protocol):
    """One end of a connection. Reading and writing raise Tornado's `StreamClosedError`."""

    def set_nodelay(self, value: bool) -> None: ...
    def read_bytes(self, num_bytes: int, partial: bool = False) -> Awaitable[bytes]:
        """Read exactly so many bytes, or at least one and at most so many if `partial`."""
        ...

    def write(self, data: bytes) -> "asyncio.Future[None]":
        """Queue bytes; the future is done once the operating system has taken them."""
        ...

    def close(self) -> None: ...
    def closed(self) -> bool: ...


def direct(accepted: Stream) -> Stream:
    """Take a connection without TLS over from Tornado, which has only accepted it."""
    return SocketStream(accepted.socket) if type(accepted) is IOStream else accepted


async def read_while(stream: Stream, take: Callable[[bytes], bool]) -> None:
    """Call a function with all that comes, until it returns False."""
    if isinstance(stream, SocketStream):
        await stream.read_while(take)
        return
    while take(await stream.read_bytes(READ_BYTES, partial=True)):
        pass


async def write_out(stream: Stream, data: bytes) -> None:
    """Write, and wait until the operating system has taken the bytes.

    Whoever waits may be cancelled, and the write may not: Tornado reports that as an error.
    """
    await asyncio.shield(stream.write(data))


async def finish_handshake(stream: Stream) -> None:
    """Wait until TLS is set up, if the stream has it.

    Raises:
        OSError, StreamClosedError: The handshake failed.
    """
    if isinstance(stream, SSLIOStream):
        await stream.wait_for_handshake()


def listen_on(server: TCPServer, host: str, port: int) -> None:
    """Have a server listen; `0.0.0.0` and `::` both mean every address, of IPv4 and of IPv6.

    Raises:
        OSError: The address cannot be bound.
    """
    # Without a host, Tornado binds each family that the machine has.
    server.listen(port, None if host in ("0.0.0.0", "::") else host)


Serve = Callable[[Stream], Awaitable[None]]
"""Serves one accepted connection to its end."""


class Network(Protocol):
    """Opens and accepts connections for one node."""

    async def dial(self, host: str, port: int) -> Stream:
        """Resolve and connect; nothing is left open when this is cancelled.

        Raises:
            OSError, StreamClosedError: There is no such host, or it refuses.
        """
        ...

    def listen(self, host: str, port: int, serve: Serve) -> None:
        """Accept connections from now on.

        Raises:
            OSError: The address cannot be bound.
        """
        ...

    def stop_listening(self) -> None: ...


class TornadoNetwork:
    """The operating system's TCP, through Tornado; with TLS after `renew`."""

    def __init__(self) -> None:
        self._accepting: ssl.SSLContext | None = None
        self._dialling: ssl.SSLContext | None = None
        self._server: _Server | None = None

    def renew(self, accepting: ssl.SSLContext, dialling: ssl.SSLContext) -> None:
        """Use TLS with these credentials for connections to come; those that are open stay."""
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
        """Accept no more; what was accepted goes on."""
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
