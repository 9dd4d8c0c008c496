"""The steps before the handshake (DNS, TCP and TLS), and the errors that describe their failure.

Each step has its own timeout. A node that hangs is thus abandoned quickly, while a distant node is
still reached even if its round trips add up to more than the timeout.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, TypeVar

from raftq.client.transport.credentials import ClientCredentials
from raftq.common.addresses import Address, address_text
from raftq.common.connecting import connect, connection_problem, resolve, timeout_reason
from raftq.protocol.errors import ErrorReason, NoLeader, RaftqError

T = TypeVar("T")
# These are OpenSSL's X509_V_ERR codes.
_OUTSIDE_VALIDITY: Final = (9, 10)
_WRONG_HOST: Final = (62, 64)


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
        # A timeout's frames refer to the task, which will store this error as the context of its
        # own. That cycle would keep the TLS buffers until a garbage collection.
        error.__traceback__ = None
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
        if isinstance(error, ssl.SSLCertVerificationError):
            raise _unverified(address, reason, error, credentials) from None
        raise unreachable(address, reason) from None


def _unverified(
    address: Address,
    reason: str,
    error: ssl.SSLCertVerificationError,
    credentials: ClientCredentials,
) -> NoLeader:
    """Return the error for a node whose certificate failed verification, with what to do."""
    code = getattr(error, "verify_code", None)
    if code in _OUTSIDE_VALIDITY:
        advice = "check the clocks, and renew the certificate of the node or the CA if it expired"
    elif code in _WRONG_HOST:
        advice = "use an address that the node's certificate lists, or issue one for this address"
    elif credentials.ca_file is None:
        advice = "set tls_ca to the file with the cluster's CA certificate"
    else:
        advice = (
            f"add the cluster's current CA certificate to {credentials.ca_file.path}, which "
            "running clients reload"
        )
    failure = unreachable(address, f"{reason}; {advice}")
    return NoLeader(failure.message, **failure.facts, is_unverified=True)


def is_unverified(error: RaftqError) -> bool:
    """Return whether a node, or every node, was rejected because of its certificate."""
    return error.facts.get("is_unverified") is True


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
            problem = problem or error.with_traceback(None)  # It refers to this frame.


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
    text = f"no node can be reached at {', '.join(map(address_text, seeds))} ({details})"
    reason = ErrorReason.UNREACHABLE.value
    if errors and all(map(is_unverified, errors.values())):  # The details have the advice.
        return NoLeader(text, reason=reason, is_unverified=True)
    return NoLeader(f"{text}; check the addresses and that the nodes are running", reason=reason)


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
