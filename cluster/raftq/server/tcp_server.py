"""How a listener sends clients away: with a word, and none that is already connected."""

import asyncio
import socket
from contextlib import suppress
from typing import Any, Final, cast

from tornado.iostream import IOStream, StreamClosedError
from tornado.tcpserver import TCPServer

from raftq.consensus.peers.network import Stream, write_out
from raftq.consensus.peers.socket_stream import SocketStream
from raftq.protocol import limits
from raftq.protocol.errors import RateLimited

_LAST_WORDS_SECONDS: Final = 1.0
_READ_BYTES: Final = 64 * limits.KIB


def too_many_connections(host: str) -> RateLimited:
    """Return the error of one connection too many."""
    return RateLimited(
        f"this node has {limits.CONNECTIONS_PER_ADDRESS_MAX} connections from {host} already: "
        "close some, or share them (a client needs one)",
        retry_after_ms=limits.RETRY_AFTER_MS,
    )


async def send_away(stream: Stream, last_words: bytes) -> None:
    """Say something, and close the connection when the client had a moment to hear it.

    Closing with unread bytes resets the connection, and the client would not hear why.
    """
    with suppress(StreamClosedError, TimeoutError):
        async with asyncio.timeout(_LAST_WORDS_SECONDS):
            stream.set_nodelay(True)
            await write_out(stream, last_words)
            _end_output(stream)
            while True:
                await stream.read_bytes(_READ_BYTES, partial=True)
    stream.close()


def _end_output(stream: Stream) -> None:
    """Let the client see the end now. Not with TLS, which Python cannot close by half."""
    if type(stream) in (IOStream, SocketStream) and not stream.closed():
        with suppress(OSError):  # The client is gone already.
            cast(Any, stream).socket.shutdown(socket.SHUT_WR)


class PoliteServer(TCPServer):
    """A TCP server that takes the connections waiting in the kernel before it stops listening.

    The kernel has completed them; closing the listening socket would reset them, after their
    clients may have sent a call.
    """

    def stop(self) -> None:
        """Stop listening."""
        for listener in self._sockets.values():
            with suppress(OSError):  # BlockingIOError: nobody waits any more.
                while True:
                    connection, address = listener.accept()
                    self._handle_connection(connection, address)
        super().stop()
