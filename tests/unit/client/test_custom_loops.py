"""The client on an event loop that the application has chosen."""

import socket
import ssl
import threading
from datetime import UTC, datetime
from pathlib import Path

import pytest
import uvloop

from raftq.cli.hosts.certificates import new_ca, new_node
from raftq.client.transport.connection import open_connection
from raftq.client.transport.credentials import ClientCredentials
from raftq.protocol.errors import NoLeader
from raftq.protocol.wire import codec


def test_uvloop_delivers_a_large_tls_message_that_precedes_a_close(tmp_path: Path) -> None:
    ca = new_ca(datetime.now(UTC))
    node = new_node(ca, "n1", [], 1, datetime.now(UTC))
    (tmp_path / "node.pem").write_bytes(node.certificate + node.key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "node.pem")
    credentials = ClientCredentials(tls=ssl.create_default_context(cadata=ca.certificate.decode()))
    received: list[str] = []

    def serve() -> None:
        with tls.wrap_socket(listener.accept()[0], server_side=True) as peer:
            peer.recv(1_000)
            peer.sendall(codec.encode([2, "small", []]))
            peer.sendall(codec.encode([2, "large", [bytes(480_000)]]))

    def on_notification(method: str, params: list[object]) -> None:
        received.append(method)
        server.join(1)  # The rest of the data and the close then arrive together.

    with socket.create_server(("127.0.0.1", 0)) as listener, pytest.raises(NoLeader):
        server = threading.Thread(target=serve, daemon=True)
        server.start()
        address = listener.getsockname()
        uvloop.run(open_connection(address, "test", 10, on_notification, credentials=credentials))
    assert received == ["small", "large"]
