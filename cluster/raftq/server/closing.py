"""Closes a connection without resetting its client."""

import asyncio
import socket
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from tornado.iostream import IOStream, StreamClosedError

from raftq.consensus.peers.network import Stream, start_read, write_out
from raftq.consensus.peers.socket_stream import SocketStream
from raftq.protocol import limits

_LINGER_SECONDS: Final = 1.0
_READ_BYTES: Final = 64 * limits.KIB


async def close_with_message(stream: Stream, message: bytes) -> None:
    """Send a final message, and close the connection once the client has had time to read it.

    Closing a socket with unread input resets the connection, and the client would lose the message.
    """
    with suppress(StreamClosedError, TimeoutError):
        async with asyncio.timeout(_LINGER_SECONDS):
            stream.set_nodelay(True)
            await write_out(stream, message)
            _half_close(stream)
            while True:
                await start_read(partial(stream.read_bytes, partial=True), _READ_BYTES)
                await asyncio.sleep(0)  # A read of bytes that have already arrived does not yield.
    stream.close()


def _half_close(stream: Stream) -> None:
    """Half-close the connection, unless it uses TLS, for which Python does not support that."""
    if type(stream) in (IOStream, SocketStream) and not stream.closed():
        with suppress(OSError):  # The client has already disconnected.
            cast(Any, stream).socket.shutdown(socket.SHUT_WR)
