"""What the listeners use of Tornado beyond its documentation.

Tornado has no public way to serve a socket that was accepted elsewhere, to see a request before
its headers are complete, or to change the options of connections that are already open.
"""

import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress

from tornado.http1connection import HTTP1ConnectionParameters
from tornado.iostream import IOStream
from tornado.tcpserver import TCPServer

from raftq.consensus.peers.network import start_read


class DrainingTcpServer(TCPServer):
    """A TCP server that accepts the connections in the kernel's backlog before it stops listening.

    Their handshakes are complete, and their clients may already have sent a request. Closing the
    listening socket would reset them.
    """

    def stop(self) -> None:
        for listener in self._sockets.values():
            with suppress(OSError):  # BlockingIOError means that the backlog is empty.
                while True:
                    connection, address = listener.accept()
                    self._handle_connection(connection, address)
        super().stop()

    def use_tls(self, context: ssl.SSLContext | None) -> None:
        """Use this context for new connections."""
        self.ssl_options = context


class HeadReadingStream:
    """Wraps the stream of an HTTP connection, so that `read_head` reads each request's head.

    `read_head` receives Tornado's pattern for the end of the headers, and `max_bytes`.
    """

    def __init__(self, stream: IOStream, read_head: Callable[..., Awaitable[bytes]]) -> None:
        self._stream = stream
        self.read_until_regex = read_head
        # Every request uses these, and `__getattr__` is slow.
        self.write = stream.write
        self.closed, self.set_close_callback = stream.closed, stream.set_close_callback
        stream.set_nodelay(True)

    def read_bytes(self, num_bytes: int, partial: bool = False) -> Awaitable[bytes]:
        return start_read(self._stream.read_bytes, num_bytes, partial)

    def read_until(self, delimiter: bytes, max_bytes: int | None = None) -> Awaitable[bytes]:
        return start_read(self._stream.read_until, delimiter, max_bytes)

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)

    def set_nodelay(self, value: bool) -> None:
        """Keep the option on. Tornado would switch it on and off for every response."""


def disable_keep_alive(parameters: HTTP1ConnectionParameters) -> None:
    """Make the connections that share these parameters close after their next request."""
    parameters.no_keep_alive = True
