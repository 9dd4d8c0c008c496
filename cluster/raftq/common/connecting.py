"""Resolves host names and opens TCP connections, for clients and for nodes.

asyncio resolves names on the loop's executor, and closing the loop or exiting the process waits for
those threads: ten seconds or more if no DNS server responds. This module uses daemon threads
instead. A lookup continues after its callers time out, and its result serves their next attempt,
because a resolver only asks its second DNS server after 5 s.
"""

import asyncio
import errno
import os
import socket
import sys
import threading
import time
from collections.abc import Sequence
from ipaddress import ip_address
from itertools import chain, zip_longest
from typing import Any, Final, TypeAlias

CACHE_SECONDS: Final = 60.0
FRESH_RESULT_SECONDS: Final = 0.25
"""How long to wait for a fresh result when a cached one is available."""
HEAD_START_SECONDS: Final = 0.15
"""How long each address of a host is tried before the next one is tried in parallel."""
_NO_SUCH_FAMILY: Final = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)

_Answer: TypeAlias = list[str] | OSError
_Attempts: TypeAlias = "dict[asyncio.Task[socket.socket], str]"
# Threads share both dicts without a lock, so each change must be a single operation.
_lookups: Final[dict[tuple[asyncio.AbstractEventLoop, str], asyncio.Future[_Answer]]] = {}
"""The lookups in progress. All callers that need one name share one lookup."""
_cache: Final[dict[str, tuple[float, _Answer]]] = {}
"""The last result for each name, with its expiry time."""


async def resolve(host: str) -> list[str]:
    """Return the addresses of a host in the order in which to try them.

    The name is resolved every time, because a restarted node may have a new address. The cached
    result is used only while the DNS server is slow.

    Raises:
        OSError: The name cannot be resolved.
    """
    if _is_address(host):
        return [host]
    loop = asyncio.get_running_loop()
    lookup = _lookups.get((loop, host))
    if lookup is None:
        lookup = loop.create_future()
        threading.Thread(
            target=_look_up, args=(loop, host), name="raftq-names", daemon=True
        ).start()
        _lookups[loop, host] = lookup
    cached = _last_answer(host)
    await asyncio.wait([lookup], timeout=None if cached is None else FRESH_RESULT_SECONDS)
    answer = lookup.result() if cached is None or lookup.done() else cached
    if isinstance(answer, OSError):
        raise OSError(*answer.args)  # Each caller gets its own exception object.
    return list(answer)


def waits_for_name_server(host: str) -> bool:
    """Return whether a lookup of this name is in progress and no result is cached."""
    return (asyncio.get_running_loop(), host) in _lookups and _last_answer(host) is None


def timeout_reason(host: str) -> str:
    """Return whether the host or the DNS server caused a connection timeout, as a message."""
    return "no answer from the name server" if waits_for_name_server(host) else "no answer"


def connection_problem(error: OSError) -> str:
    """Describe an error that has an errno. asyncio only reports "Connect call failed"."""
    if sys.platform == "win32":  # `os.strerror` does not know the codes of Windows' sockets.
        is_refused = isinstance(error, ConnectionRefusedError)
        return "Connection refused" if is_refused else error.strerror or str(error)
    return os.strerror(error.errno or 0)


def _last_answer(host: str) -> _Answer | None:
    until, answer = _cache.get(host, (0.0, None))
    return answer if time.monotonic() < until else None


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def _look_up(loop: asyncio.AbstractEventLoop, host: str) -> None:
    """Resolve a name on a dedicated thread and pass the result to the event loop."""
    answer: _Answer
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        addresses = _interleaved([_host_of(address) for *_, address in found])
        answer = addresses or OSError(f"{host} has no address")
    except OSError as error:
        answer = OSError(*error.args)  # Its traceback would keep the loop alive.
    except Exception as error:  # For example, a malformed name raises UnicodeError.
        answer = OSError(str(error))
    for name in list(_cache):
        if _last_answer(name) is None:
            _cache.pop(name, None)
    _cache[host] = (time.monotonic() + CACHE_SECONDS, answer)
    try:
        loop.call_soon_threadsafe(lambda: _lookups.pop((loop, host)).set_result(answer))
    except RuntimeError:  # The event loop is closed, so no caller is waiting.
        _lookups.pop((loop, host), None)


def _host_of(address: tuple[Any, ...]) -> str:
    host, _, *more = address
    scope = more[1] if len(more) == 2 else 0
    return f"{host}%{scope}" if scope else str(host)


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _interleaved(addresses: list[str]) -> list[str]:
    """Alternate between IPv4 and IPv6, because a broken family affects all of its addresses."""
    families: dict[socket.AddressFamily, list[str]] = {}
    for address in dict.fromkeys(addresses):
        families.setdefault(_family(address), []).append(address)
    return [address for address in chain(*zip_longest(*families.values())) if address]


async def connect(addresses: Sequence[str], port: int) -> tuple[socket.socket, str]:
    """Connect to one of a host's addresses, and return the socket and that address.

    Each attempt starts when the previous one has failed or has had its head start, and the first to
    connect wins (RFC 8305, sections 4 and 5). Unlike asyncio's implementation, this leaves no
    socket open when it is cancelled.

    Raises:
        OSError: No address accepts the connection.
    """
    waiting = list(addresses)
    running: _Attempts = {}
    failures: list[OSError] = []
    try:
        while waiting or running:
            if waiting:
                address = waiting.pop(0)
                running[asyncio.create_task(_attempt(address, port))] = address
            timeout = HEAD_START_SECONDS if waiting else None
            await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            for attempt in [attempt for attempt in running if attempt.done()]:
                address = running.pop(attempt)
                try:
                    return attempt.result(), address
                except OSError as error:
                    failures.append(error)
                    del attempt  # It would form a cycle with the error's traceback.
        # Prefer the IPv4 error to one that only reports that this machine has no IPv6.
        raise min(failures, key=lambda error: error.errno in _NO_SUCH_FAMILY)
    finally:
        failures.clear()  # Their tracebacks refer to this frame.
        for attempt in running:
            attempt.cancel()
            attempt.add_done_callback(_close)


async def _attempt(address: str, port: int) -> socket.socket:
    # asyncio sets TCP_NODELAY only on a socket that names its protocol.
    candidate = socket.socket(_family(address), socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        candidate.setblocking(False)
        await asyncio.get_running_loop().sock_connect(candidate, (address, port))
    except BaseException as error:
        candidate.close()
        if isinstance(error, OSError) and error.errno and error.errno in errno.errorcode:
            error.strerror = connection_problem(error)
        raise
    return candidate


def _close(attempt: asyncio.Task[socket.socket]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
