"""A failed handshake leaves no TLS buffers to the garbage collector of a quiet process."""

import asyncio
import socket
import ssl
import struct
from contextlib import suppress

import pytest
from tests.support.asyncs import asynchronous
from tests.support.cycles import cyclic_garbage
from tests.support.tls.certified import Authority

from raftq.client import AsyncClient
from raftq.protocol.errors import NoLeader


async def enqueue(client):
    await client.enqueue("q", b"x")


async def subscribe(client):
    await anext(client.events())


@pytest.mark.parametrize("use", [enqueue, subscribe])
@pytest.mark.parametrize("failure", ["close", "reset", "silence"])
@pytest.mark.parametrize("step", ["tls", "hello"])
@asynchronous
async def test_a_failed_handshake_is_freed_without_a_garbage_collection(
    tmp_path, step, failure, use
):
    authority = Authority(tmp_path)
    accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    accepting.load_cert_chain(*authority.issue("n1", hosts=["127.0.0.1"]))
    third_attempt, attempts = asyncio.Event(), []

    class FailingNode(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport
            attempts.append(transport)  # Only the client's objects may become garbage.
            if len(attempts) == 3:  # The call holds only the latest error.
                third_attempt.set()

        def data_received(self, data):
            if failure == "reset":
                connection = self.transport.get_extra_info("socket")
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            if failure != "silence":
                self.transport.abort()

    tls = accepting if step == "hello" else None
    server = await asyncio.get_running_loop().create_server(FailingNode, "127.0.0.1", 0, ssl=tls)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server, AsyncClient(address, tls_ca=authority.ca) as client:
        with cyclic_garbage() as garbage:
            call = asyncio.create_task(use(client))
            async with asyncio.timeout(30):
                await third_attempt.wait()
        call.cancel()
        with suppress(asyncio.CancelledError, NoLeader):
            await call
        server.abort_clients()
    assert not {"Connection", "Unpacker", "SSLObject"}.intersection(garbage)
