"""A connection that breaks between two reads ends like any other, and is not logged as a bug."""

import asyncio
import errno
import logging
import os
import socket
import ssl
from contextlib import closing

import msgpack
import pytest
from tests.support.asyncs import asynchronous, until
from tests.support.cycles import cyclic_garbage
from tests.support.fakes.server_bench import serving
from tests.support.tls.certified import Authority
from tornado.iostream import IOStream, StreamClosedError

from raftq.consensus.peers.network import read_while
from raftq.server.access.authentication import Access
from raftq.server.closing import close_with_message

HELLO = msgpack.packb([0, 0, "hello", [1, "test"]])
CORRUPT_RECORD = b"\x17\x03\x03\x00\x20" + bytes(32)
READ_ERRORS = [ssl.SSLError(ssl.SSL_ERROR_SSL, "broken"), OSError(errno.EHOSTUNREACH, "no route")]


class FailingStream(IOStream):
    def __init__(self, connection, error):
        super().__init__(connection)
        self.read_error = error

    def read_from_fd(self, buf):
        raise self.read_error


@asynchronous
async def test_a_corrupt_record_after_a_request_closes_only_its_connection(tmp_path, caplog):
    authority = Authority(tmp_path)
    accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    accepting.load_cert_chain(*authority.issue("n1", hosts=["127.0.0.1"]))
    dialling = ssl.create_default_context(cafile=authority.ca)
    async with serving(access=Access(tls=accepting)) as bench:
        connections = bench.server.native.connections
        clients = [await bench.connect(bench.native_port, dialling) for _ in range(2)]
        for reader, writer in clients:
            writer.write(HELLO)
            assert b"n1" in await reader.read(4_096)
        (_, broken), (reader, writer) = clients

        with cyclic_garbage() as garbage:
            broken.write(HELLO)
            os.write(broken.get_extra_info("socket").fileno(), CORRUPT_RECORD)
            await until(lambda: len(connections) == 1)
            await asyncio.sleep(0)

        writer.write(HELLO)
        assert b"n1" in await reader.read(4_096)
    assert [each.message for each in caplog.records if each.levelno >= logging.ERROR] == []
    assert "NativeConnection" not in garbage


@pytest.mark.parametrize("error", READ_ERRORS, ids=["tls", "network"])
@asynchronous
async def test_a_read_that_fails_at_once_reports_a_closed_stream(error):
    ours, theirs = socket.socketpair()
    with theirs, closing(FailingStream(ours, error)) as stream:
        with pytest.raises(StreamClosedError) as raised:
            await read_while(stream, bool)
        assert raised.value.real_error is error


@asynchronous
async def test_an_error_of_the_reader_is_not_mistaken_for_a_closed_stream():
    def take(_data):
        raise OSError(errno.ENOSPC, "the disk is full")

    ours, theirs = socket.socketpair()
    with theirs, closing(IOStream(ours)) as stream:
        theirs.send(b"data")
        with pytest.raises(OSError, match="the disk is full"):
            await read_while(stream, take)


@asynchronous
async def test_a_failed_read_after_the_final_message_ends_the_connection():
    ours, theirs = socket.socketpair()
    with theirs:
        stream = FailingStream(ours, READ_ERRORS[0])
        await close_with_message(stream, b"goodbye")
        assert stream.closed()
        assert theirs.recv(100) == b"goodbye"
