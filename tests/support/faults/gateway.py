"""A TCP proxy on loopback that drops, swallows or throttles its connections. This needs Linux.

It never parses what it forwards, so it also works with TLS.
"""

import ctypes
import os
import socket
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.support.real_nodes.nodes import raw_socket

_SO_ATTACH_FILTER, _SO_MEMINFO = 26, 55
_DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
"""The BPF program `ret 0`."""
_MEMINFO_DROPS = struct.Struct("32xI")
_ESTABLISHED = "01"
_READ_BYTES = 16_384


class Throttle:
    """The bandwidth of one direction of a link, which its connections share."""

    def __init__(self, bytes_per_second):
        self._bytes_per_second = bytes_per_second
        self._free_at = 0.0
        self._lock = threading.Lock()

    def delay(self, size_bytes):
        with self._lock:
            now = time.monotonic()
            self._free_at = max(self._free_at, now) + size_bytes / self._bytes_per_second
            seconds = self._free_at - now
        time.sleep(seconds)


class _RemoteSocket(NamedTuple):
    unacknowledged_bytes: int
    inode: str


class Side:
    """The gateway's socket to one of the two processes of a connection."""

    def __init__(self, connected):
        connected.settimeout(None)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = connected
        self.port = connected.getpeername()[1]
        self._own_port = connected.getsockname()[1]
        self.sent_bytes = 0
        """How much the gateway has read from the process, including `swallowed_bytes`."""
        self.swallowed_bytes = 0
        self.throttle = None

    def drop_packets(self):
        program = struct.pack("HP", 1, ctypes.addressof(_DROP_ALL))
        self.socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)

    def has_lost_traffic(self):
        counters = self.socket.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO_DROPS.size)
        return bool(self.swallowed_bytes or _MEMINFO_DROPS.unpack(counters)[0])

    def remote(self):
        """Return the process's socket unless it is closed, which a filter hides from this side."""
        key = f":{self.port:04X} 0100007F:{self._own_port:04X} {_ESTABLISHED} "
        fields = Path("/proc/net/tcp").read_text().partition(key)[2].split(maxsplit=6)
        return _RemoteSocket(int(fields[0].partition(":")[0], 16), fields[5]) if fields else None


class ProxiedConnection:
    """A connection from a dialer to the address `target`."""

    def __init__(self, target, dialer, listener):
        self.target = target
        self.dialer, self.listener = self.sides = Side(dialer), Side(listener)
        self.is_dead = False
        self.is_closed = False
        self._threads = []

    def __repr__(self):
        sent = f"{self.dialer.sent_bytes} bytes up, {self.listener.sent_bytes} down"
        return f"<port {self.dialer.port} to {self.target}: {sent}>"

    @property
    def sent_bytes(self):
        return self.dialer.sent_bytes + self.listener.sent_bytes

    def start(self):
        self._threads = [_start(self._copy, *sides) for sides in (self.sides, self.sides[::-1])]

    def _copy(self, source, destination):
        with suppress(OSError):
            while data := source.socket.recv(_READ_BYTES):
                source.sent_bytes += len(data)
                if throttle := source.throttle:
                    throttle.delay(len(data))
                if self.is_dead:
                    source.swallowed_bytes += len(data)
                else:
                    destination.socket.sendall(data)
        if not self.is_dead:
            self.disconnect()

    def swallow(self):
        """Acknowledge everything and deliver nothing, not even the end of the connection."""
        self.is_dead = True

    def drop(self):
        """Discard all packets, so that neither kernel receives an acknowledgement or a reset."""
        self.is_dead = True
        for side in self.sides:
            side.drop_packets()

    def has_lost_traffic(self):
        return any(side.has_lost_traffic() for side in self.sides)

    def is_awaited(self):
        """Return whether the dialer has written into this dead connection, and keeps it open."""
        remote = self.dialer.remote()
        return bool(remote and (remote.unacknowledged_bytes or self.dialer.swallowed_bytes))

    def is_dialed_by(self, pid):
        if remote := self.dialer.remote():
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(FileNotFoundError):
                    if os.readlink(descriptor) == f"socket:[{remote.inode}]":
                        return True
        return False

    def disconnect(self):
        self.is_closed = True
        for side in self.sides:
            with suppress(OSError):
                side.socket.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.disconnect()
        for thread in self._threads:
            thread.join()
        for side in self.sides:
            side.socket.close()


class Gateway:
    """Listens on one port for each of the target addresses.

    Attributes:
        routes: The gateway's address for each target.
        connections: Every connection so far, oldest first.
        rejected: The targets to which new connections fail at once.
    """

    def __init__(self, targets):
        self.routes, self.connections, self.rejected = {}, [], set()
        self._throttles = None, None
        self._servers = {}
        for target in targets:
            server = socket.create_server(("127.0.0.1", 0))
            self.routes[target] = f"127.0.0.1:{server.getsockname()[1]}"
            self._servers[server] = _start(self._accept, server, target)

    @property
    def address_map(self):
        return ",".join(f"{target}={route}" for target, route in self.routes.items())

    def live_connections(self):
        return [x for x in self.connections if not x.is_closed and not x.is_dead]

    def _accept(self, server, target):
        with suppress(OSError):
            while True:
                self._connect(server.accept()[0], target)

    def _connect(self, dialer, target):
        listener = None
        try:
            if target in self.rejected:
                raise ConnectionRefusedError
            listener = raw_socket(target)
            connection = ProxiedConnection(target, dialer, listener)
        except OSError:
            for opened in filter(None, (dialer, listener)):
                opened.close()
        else:
            self.connections.append(connection)
            connection.dialer.throttle, connection.listener.throttle = self._throttles
            connection.start()

    def throttle(self, connections, bytes_per_second):
        """Make these connections and all new ones share a link of this speed in each direction."""
        self._set_throttles(connections, Throttle(bytes_per_second), Throttle(bytes_per_second))

    def unthrottle(self):
        self._set_throttles(self.connections, None, None)

    def _set_throttles(self, connections, up, down):
        self._throttles = up, down
        for connection in connections:
            connection.dialer.throttle, connection.listener.throttle = up, down

    def close(self):
        for server, thread in self._servers.items():
            server.shutdown(socket.SHUT_RDWR)
            thread.join()
            server.close()
        for connection in self.connections:
            connection.close()


def _start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread
