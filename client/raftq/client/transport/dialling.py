"""The steps before the handshake (DNS, TCP and TLS), and the errors that describe their failure.

Each step has its own timeout. A node that hangs is thus abandoned quickly, while a distant node is
still reached even if its round trips add up to more than the timeout.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

from raftq.client.transport.credentials import ClientCredentials
from raftq.common.addresses import Address, address_text
from raftq.common.connecting import connect, connection_problem, resolve, timeout_reason
from raftq.protocol.errors import ErrorReason, NoLeader, RaftqError

T = TypeVar("T")


class HttpPort(NoLeader):
    """The address is the HTTP port of a node."""


async def dial(
    address: Address,
    credentials: ClientCredentials,
    timeout: float,
    start: Callable[..., Awaitable[T]],
) -> T:
    """Connect to a node, or raise NoLeader.

    `start` takes the keywords of asyncio's `create_connection`. `timeout` applies to each step.
    """
    try:
        return await _dial(address, credentials, timeout, start)
    except OSError as error:
        reason, target = str(error), credentials.target(address)
        if isinstance(error, TimeoutError):
            reason = timeout_reason(target[0])
        elif isinstance(error, ssl.SSLError) and "WRONG_VERSION_NUMBER" in reason:
            reason = "it does not speak TLS, and this client has tls_ca"
        elif isinstance(error, ConnectionError) and error.errno:
            reason = connection_problem(error)
        reason = reason or "it closed the connection"
        if target != address:
            reason += f" (mapped to {address_text(target)})"
        raise unreachable(address, reason) from None


async def _dial(
    address: Address,
    credentials: ClientCredentials,
    timeout: float,
    start: Callable[..., Awaitable[T]],
) -> T:
    host, port = credentials.target(address)
    tls = {} if credentials.tls is None else {"ssl": credentials.tls, "server_hostname": address[0]}
    if type(asyncio.get_running_loop()).getaddrinfo is asyncio.AbstractEventLoop.getaddrinfo:
        async with asyncio.timeout(timeout):  # A simulated loop has no sockets or DNS.
            return await start(host=host, port=port)
    async with asyncio.timeout(timeout):
        addresses = await resolve(host)
    problem: OSError | None = None
    while True:
        try:
            async with asyncio.timeout(timeout):
                connected, winner = await connect(addresses, port)
        except OSError as error:
            raise problem or error from None
        addresses.remove(winner)
        try:
            async with asyncio.timeout(timeout):
                return await start(sock=connected, **tls)
        except OSError as error:  # For example, a proxy has no backend for this address.
            if not addresses or isinstance(error, TimeoutError):
                raise
            problem = problem or error


def dial_blocking(
    address: Address, credentials: ClientCredentials, timeout: float | None
) -> socket.socket:
    """Connect to a node without an event loop, or raise OSError."""
    connected = socket.create_connection(credentials.target(address), timeout)
    if credentials.tls is None:
        return connected
    with connected:  # The TLS socket takes over its descriptor.
        return credentials.tls.wrap_socket(connected, server_hostname=address[0])


def unreachable(address: Address, reason: str) -> NoLeader:
    """Return the error for an unreachable node, to which nothing was sent."""
    return NoLeader(f"cannot reach {address_text(address)}: {reason}", problem=reason)


def cluster_unreachable(seeds: list[Address], errors: Mapping[Address, RaftqError]) -> NoLeader:
    """Summarize the last error of each node. A problem that all nodes share is stated once."""
    problems = {str(error.facts.get("problem", error.message)) for error in errors.values()}
    details = "; ".join(problems if len(problems) == 1 else sorted(map(str, errors.values())))
    return NoLeader(
        f"no node can be reached at {', '.join(map(address_text, seeds))} ({details}); "
        "check the addresses and that the nodes are running",
        reason=ErrorReason.UNREACHABLE.value,
    )


def handshake_error(
    address: Address, credentials: ClientCredentials, first_bytes: bytes, error: Exception
) -> NoLeader:
    """Return the error for a port that accepted the connection but failed the handshake."""
    if first_bytes.startswith(b"HTTP/"):
        if b"\r\nServer: raftq\r\n" not in first_bytes:  # A proxy may reply while its node is down.
            return unreachable(address, "it speaks HTTP, not the native protocol of raftq")
        return HttpPort(
            f"{address_text(address)} is the HTTP port of a node; use its native port "
            "(7601 by default)"
        )
    if first_bytes:
        return unreachable(address, str(error) or "incomplete reply")
    or_tls = ", and does it expect TLS (tls_ca)" if credentials.tls is None else ""
    return unreachable(
        address,
        f"it accepted the connection but did not reply; is it a node's native port{or_tls}?",
    )
