"""What raftq uses of Tornado beyond its documentation is there, and is what it was.

A newer Tornado may change it without a word. Then these tests say what to look at.
"""

import inspect
from types import SimpleNamespace
from unittest.mock import Mock

from tornado.http1connection import (
    HTTP1Connection,
    HTTP1ConnectionParameters,
)
from tornado.httputil import HTTPServerRequest, RequestStartLine
from tornado.iostream import IOStream
from tornado.tcpserver import TCPServer


def parameters(function: object) -> list[str]:
    assert callable(function)
    return list(inspect.signature(function).parameters)


def test_a_server_keeps_its_listening_sockets_and_accepts_connections() -> None:
    """`DrainingTcpServer.stop` accepts the kernel's backlog."""
    server = TCPServer()
    assert server._sockets == {}
    assert parameters(server._handle_connection) == ["connection", "address"]


def test_keep_alive_can_be_disabled_later() -> None:
    """`BoundedHttpServer.disable_keep_alive` sets it, and connections read it per request."""
    assert HTTP1ConnectionParameters().no_keep_alive is False


def test_a_request_takes_its_address_and_protocol_from_the_context() -> None:
    """`ClientConnection` is that context."""
    context = SimpleNamespace(remote_ip="127.0.0.2", protocol="https")
    request = HTTPServerRequest(
        start_line=RequestStartLine("GET", "/", "HTTP/1.0"), connection=Mock(context=context)
    )
    assert (request.remote_ip, request.protocol) == ("127.0.0.2", "https")


def test_headers_are_read_by_a_pattern() -> None:
    """`CheckedStream` wraps that read."""
    assert parameters(IOStream.read_until_regex) == ["self", "regex", "max_bytes"]
    assert "self.stream.read_until_regex(" in inspect.getsource(HTTP1Connection)
