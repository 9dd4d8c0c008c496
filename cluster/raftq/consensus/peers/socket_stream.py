"""A plain TCP stream that reads and writes without creating a future for each operation.

Each future costs an event-loop iteration, and each Tornado read wastes a buffer and a system call.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from typing import Final

from tornado.iostream import StreamClosedError

from raftq.protocol import limits

READ_BYTES: Final = 256 * limits.KIB


class SocketStream:
    """Implements `Stream` on a connected socket that has not been read from."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.socket: Final = connection
        self._descriptor = connection.fileno()
        self._loop = asyncio.get_running_loop()
        self._reading: asyncio.Future[None] | None = None
        self._unsent: deque[tuple[memoryview, asyncio.Future[None]]] = deque()
        self._sent: asyncio.Future[None] = self._loop.create_future()
        self._sent.set_result(None)
        self._is_closed = False

    def set_nodelay(self, value: bool) -> None:
        with suppress(OSError):  # The connection was already reset.
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, value)

    async def read_bytes(self, num_bytes: int, partial: bool = False) -> bytes:
        read = bytearray()
        while len(read) < num_bytes and not (partial and read):
            await self.read_while(read.extend, num_bytes - len(read))
        return bytes(read)

    async def read_while(
        self, take: Callable[[bytes], object], bytes_max: int = READ_BYTES
    ) -> None:
        """Pass all received data to a function, for as long as it returns a true value."""
        if self._is_closed:
            raise StreamClosedError
        reading = self._reading = self._loop.create_future()
        self._loop.add_reader(self._descriptor, self._on_readable, reading, take, bytes_max)
        try:
            await reading
        finally:
            self._reading = None
            del reading  # Its error refers to this frame, which would be a reference cycle.
            if not self._is_closed:
                self._loop.remove_reader(self._descriptor)

    def _on_readable(
        self, reading: asyncio.Future[None], take: Callable[[bytes], object], bytes_max: int
    ) -> None:
        if reading.done():
            return
        try:
            if (data := self._receive(bytes_max)) and not take(data) and not reading.done():
                reading.set_result(None)
        except Exception as error:
            if not reading.done():
                reading.set_exception(error)
            del reading  # Its error refers to this frame, which would be a reference cycle.

    def _receive(self, bytes_max: int) -> bytes:
        try:
            if data := self.socket.recv(bytes_max):
                return data
            self.close()
        except BlockingIOError:
            pass
        except OSError as error:
            self.close(error)
        return b""

    def write(self, data: bytes | bytearray) -> asyncio.Future[None]:
        """Write data. The returned future is already done if everything was sent immediately."""
        count = 0 if self._unsent or self._is_closed else self._send(data)
        if self._is_closed:
            raise StreamClosedError
        if not self._unsent:
            if count == len(data):
                return self._sent
            self._loop.add_writer(self._descriptor, self._on_writable)
        self._unsent.append((memoryview(data)[count:], self._loop.create_future()))
        return self._unsent[-1][1]

    def _on_writable(self) -> None:
        while self._unsent:
            rest, written = self._unsent[0]
            count = self._send(rest)
            if self._is_closed:
                return
            if count < len(rest):
                self._unsent[0] = (rest[count:], written)
                return
            self._unsent.popleft()
            if not written.done():
                written.set_result(None)
        self._loop.remove_writer(self._descriptor)

    def _send(self, data: bytes | bytearray | memoryview) -> int:
        try:
            return self.socket.send(data)
        except BlockingIOError:
            pass
        except OSError as error:
            self.close(error)
        return 0

    def closed(self) -> bool:
        return self._is_closed

    def close(self, error: OSError | None = None) -> None:
        """Close the stream and fail its pending operations. This is idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        self._loop.remove_reader(self._descriptor)
        self._loop.remove_writer(self._descriptor)
        self.socket.close()
        for waiting in (self._reading, *(written for _, written in self._unsent)):
            if waiting is not None and not waiting.done():
                # A copy has no traceback, whose frames would refer to this future.
                waiting.set_exception(StreamClosedError(copy(error)))
                waiting.exception()  # Mark it as retrieved: most writes are never awaited.
        self._unsent.clear()
