"""Find and reserve free loopback ports."""

import socket
from random import SystemRandom
from typing import Final

_PORTS: Final = (10_000, 32_000)


def free_ports(count: int) -> list[int]:
    """Return unused loopback ports, which other callers will not be given for a minute.

    The ports are below the ephemeral range, where an outgoing connection could take a node's port
    while the node restarts. A server must bind them with `SO_REUSEADDR`.
    """
    found: list[int] = []
    random = SystemRandom()
    while len(found) < count:
        port = random.randrange(*_PORTS)
        if port not in found and _reserve(port):
            found.append(port)
    return found


def _reserve(port: int) -> bool:
    """Reserve a free port by leaving a connection on it in the TIME_WAIT state."""
    with socket.socket() as listener:
        try:
            listener.bind(("127.0.0.1", port))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.listen()
        except OSError:
            return False
        with socket.socket() as caller:
            caller.connect(listener.getsockname())
            listener.accept()[0].close()
        return True


def is_free(port: int, *, reuses_address: bool = False) -> bool:
    """Return whether a loopback port can be bound."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuses_address)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
