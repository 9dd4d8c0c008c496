"""Imitates real networks on loopback: slow DNS, high latency and unresponsive addresses."""

import asyncio
import errno
import socket
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

from raftq.common import connecting

SECOND_NAME_SERVER_SECONDS = 5.0
"""resolv.conf(5), `timeout`: when the resolver asks the next name server, by default."""
BLACK_HOLE = "127.0.0.66"


class NameServer:
    """Resolves every name after a delay on the loop's clock."""

    def __init__(self, monkeypatch, *addresses, seconds=0.0):
        self.addresses, self.seconds = addresses, seconds
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._answer)
        monkeypatch.setattr(connecting, "_cache", {})
        monkeypatch.setattr(connecting, "_lookups", {})
        monkeypatch.setattr(connecting, "threading", SimpleNamespace(Thread=self._thread))
        clock = SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time())
        monkeypatch.setattr(connecting, "time", clock)

    def _thread(self, target, args, **_):
        loop = asyncio.get_running_loop()
        return SimpleNamespace(start=lambda: loop.call_later(self.seconds, target, *args))

    def _answer(self, host, *rest, **more):
        addresses = [host] if connecting._is_address(host) else self.addresses
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [each for address in addresses for each in self._real(address, *rest, **more)]


def delay_connects(monkeypatch, seconds=0.0):
    """Delay TCP handshakes, forever for BLACK_HOLE, and return the attempted addresses."""
    real, tried = asyncio.SelectorEventLoop.sock_connect, []

    async def sock_connect(loop, sock, address):
        tried.append(address[0])
        await (asyncio.Event().wait() if address[0] == BLACK_HOLE else asyncio.sleep(seconds))
        await real(loop, sock, address)

    monkeypatch.setattr(asyncio.SelectorEventLoop, "sock_connect", sock_connect)
    return tried


def disable_ipv6(monkeypatch):
    """Raise EAFNOSUPPORT for IPv6, as a kernel without it does; see socket(2)."""
    real = socket.socket.__init__

    def init(self, family=-1, *rest, **more):
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        real(self, family, *rest, **more)

    monkeypatch.setattr(socket.socket, "__init__", init)


@asynccontextmanager
async def long_line(port, round_trip):
    """Yield a port that forwards to another with half a round trip of delay in each direction."""
    loop, writers, tasks = asyncio.get_running_loop(), [], []

    def deliver(writer, data):
        if not writer.is_closing():
            writer.write(data)

    async def carry(reader, writer):
        writers.append(writer)
        with suppress(ConnectionError):
            while data := await reader.read(65_536):
                loop.call_later(round_trip / 2, deliver, writer, data)

    async def serve(near, to_near):
        connected = socket.create_connection(("127.0.0.1", port))
        far, to_far = await asyncio.open_connection(sock=connected)
        await asyncio.gather(carry(near, to_far), carry(far, to_near))

    server = await asyncio.start_server(
        lambda *ends: tasks.append(loop.create_task(serve(*ends))), "127.0.0.1", 0
    )
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for writer in writers:
            writer.transport.abort()
        await asyncio.gather(*tasks)
