"""Rejects a new connection immediately if it does not speak HTTP.

Tornado reads up to an empty line before it parses anything. A native client or a TLS handshake
never sends one, and would hang without an explanation.
"""

import asyncio
import re
from collections.abc import Callable
from typing import Final

from tornado.iostream import IOStream, StreamClosedError

from raftq.protocol.errors import InvalidRequest
from raftq.server.http import problems
from raftq.server.tcp_server import close_with_message

_NOT_HTTP: Final = (
    rb"\A[\r\n]*+(?:"
    rb"[\w!#$%&'*+.^`|~-]*+[^ ]"  # The method is not a valid token,
    rb"|(?![^\n]* HTTP/1\.\d\r?\n)[^\n]*+\n)"  # or the first line has no version.
)
"""Source: RFC 9112, sections 2.2 and 3."""
_TLS_HANDSHAKE: Final = b"\x16"


def check_first_request(stream: IOStream, seconds: float, log: Callable[[str], None]) -> None:
    """Wrap Tornado's first read of a stream, because a stream cannot peek.

    Args:
        seconds: The time limit for the headers of the first request.
        log: Called with the reason if the client is rejected.
    """
    read = stream.read_until_regex

    async def read_first(regex: bytes, max_bytes: int | None = None) -> bytes:
        del vars(stream)["read_until_regex"]
        timeout = asyncio.get_running_loop().call_later(seconds, stream.close)
        try:
            head = await read(_NOT_HTTP + b"|" + regex, max_bytes)
        finally:
            timeout.cancel()
        if not re.match(_NOT_HTTP, head):
            return head
        error = _protocol_error(head)
        log(error.message)
        await close_with_message(stream, problems.closing_response(error))
        raise StreamClosedError

    vars(stream)["read_until_regex"] = read_first


def _protocol_error(head: bytes) -> InvalidRequest:
    if head.startswith(_TLS_HANDSHAKE):
        return InvalidRequest("this is the HTTP port of a raftq node without TLS: use http://")
    return InvalidRequest(
        "this is the HTTP port of a raftq node, but the request is not HTTP/1.1; the Python client "
        "and the `raftq` command need the native port (7601 by default)"
    )
