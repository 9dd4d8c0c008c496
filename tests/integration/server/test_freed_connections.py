"""A node hardly ever collects old objects, so a connection in a reference cycle would leak."""

import asyncio
import gc
import socket
import ssl
import struct
import weakref
from contextlib import closing, suppress
from uuid import UUID

import msgpack
import pytest
from tests.support.asyncs import asynchronous, until
from tests.support.cycles import cyclic_garbage
from tests.support.fakes.server_bench import serving
from tests.support.tls.certified import Authority
from tornado.iostream import IOStream, StreamClosedError

from raftq.consensus.peers.network import clear_traceback, write_out
from raftq.consensus.peers.socket_stream import SocketStream
from raftq.protocol.commands import Enqueue, NewTask
from raftq.server.access.authentication import Access

TASK = UUID(int=1)
HEAD = b"GET %b HTTP/1.1\r\nHost: 127.0.0.1\r\n%b\r\n"
UPGRADE = (
    b"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)
# The values are a request, and a part of its response.
EXCHANGES = {
    "native": (msgpack.packb([0, 0, "hello", [1, "test"]]), b"n1"),
    "keep-alive": (HEAD % (b"/v1/queues", b""), b" 200 "),
    "events": (HEAD % (b"/v1/events", b""), b" 200 "),
    "feed": (HEAD % (f"/v1/tasks/{TASK}/feed".encode(), b""), b" 200 "),
    "websocket": (HEAD % (b"/v1/events/ws", UPGRADE), b" 101 "),
}


def open_streams():
    return [item for item in gc.get_objects() if issubclass(type(item), IOStream) and item.socket]


def write_while_handling_an_error(stream):
    try:
        raise ValueError("this becomes the context of the write's error")
    except ValueError:
        stream.write(b"lost")


@pytest.mark.parametrize("failure", ["read", "write", "error_response", "stalled_write"])
@pytest.mark.parametrize("kind", EXCHANGES)
@asynchronous
async def test_a_reset_connection_is_freed_without_the_garbage_collector(tmp_path, kind, failure):
    authority = Authority(tmp_path)
    accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    accepting.load_cert_chain(*authority.issue("n1", hosts=["127.0.0.1"]))
    request, response = EXCHANGES[kind]
    async with serving(access=Access(tls=accepting)) as bench:
        bench.replica.apply([Enqueue("q", [NewTask(TASK.bytes, b"")])])
        port = bench.native_port if kind == "native" else bench.http_port
        with cyclic_garbage():
            earlier = open_streams()
            reader, writer = await bench.connect(
                port, ssl.create_default_context(cafile=authority.ca)
            )
            writer.write(request)
            assert response in await reader.read(4_096)
            (stream,) = [weakref.ref(item) for item in open_streams() if item not in earlier]
            connection = writer.get_extra_info("socket")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            if failure == "write":
                socket.socket.shutdown(stream().socket, socket.SHUT_WR)
                stream().write(b"lost")
            elif failure == "error_response":
                socket.socket.shutdown(stream().socket, socket.SHUT_WR)
                write_while_handling_an_error(stream())
            elif failure == "stalled_write":
                writer.transport.pause_reading()
                stream().write(bytes(8 * 2**20))
                bench.replica.apply([Enqueue("q", [NewTask(UUID(int=2).bytes, b"")])])
                await asyncio.sleep(0.05)  # The hub delivers the event in its next round.
                assert stream().writing()
            writer.transport.abort()
            await until(lambda: stream() is None)


@asynchronous
async def test_a_failed_wait_for_a_write_is_freed_without_the_garbage_collector():
    ours, theirs = socket.socketpair()
    asyncio.get_running_loop().call_soon(theirs.close)
    stream = IOStream(ours)
    with cyclic_garbage() as garbage:
        with suppress(StreamClosedError):
            await write_out(stream, bytes(8 * 2**20))
        clear_traceback(stream)
        await asyncio.sleep(0)
    assert "StreamClosedError" not in garbage


@pytest.mark.parametrize("end", ["close", "reset", "bad_request", "failed_write"])
@asynchronous
async def test_a_native_connection_without_tls_is_freed_without_the_garbage_collector(end):
    async with serving() as bench:
        connections = bench.server.native.connections
        with cyclic_garbage() as garbage:
            client = await bench.native()
            if end == "reset":
                connection = client.writer.get_extra_info("socket")
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            elif end == "bad_request":
                client.send("not a request")
                assert await client.is_closed_by_server()
            elif end == "failed_write":
                next(iter(connections))._stream.socket.shutdown(socket.SHUT_WR)
                client.send([0, 1, "give_up", [5_000, [7]]])
                await until(lambda: not connections)
            client.writer.transport.abort()
            await until(lambda: not connections)
        assert "NativeConnection" not in garbage


@asynchronous
async def test_a_reader_that_raises_is_freed_without_the_garbage_collector():
    ours, theirs = socket.socketpair()
    with theirs, closing(SocketStream(ours)) as stream, cyclic_garbage() as garbage:
        theirs.send(b"not a number")
        with suppress(ValueError):
            await stream.read_while(int)
        await asyncio.sleep(0)
    assert "ValueError" not in garbage
