"""A client whose TLS stream breaks is disconnected, and is not logged as an error of the node."""

import logging
import os
import ssl
from contextlib import suppress

import pytest
from tests.support.asyncs import asynchronous
from tests.support.fakes.server_bench import serving
from tests.support.tls.certified import Authority

from raftq.server.access.authentication import Access

GET = b"GET /v1/queues HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"
POST = b"POST /v1/queues/q/tasks HTTP/1.1\r\nHost: 127.0.0.1\r\n%b\r\n\r\n"
# Each ends with a byte that stays in the node's buffer, so that it reads again without polling.
BEFORE_THE_BREAK = {
    "next request": GET + b"G",
    "body": POST % b"Content-Length: 100" + b"{",
    "chunked body": POST % b"Transfer-Encoding: chunked" + b"1",
}


@pytest.mark.parametrize("place", BEFORE_THE_BREAK)
@asynchronous
async def test_an_invalid_tls_record_only_closes_its_connection(tmp_path, caplog, place):
    authority = Authority(tmp_path)
    accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    accepting.load_cert_chain(*authority.issue("n1", hosts=["127.0.0.1"]))
    trusting = ssl.create_default_context(cafile=authority.ca)
    async with serving(access=Access(tls=accepting)) as bench:
        reader, writer = await bench.connect(bench.http_port, trusting)
        writer.write(GET)
        assert b" 200 " in await reader.read(4_096)
        writer.write(BEFORE_THE_BREAK[place])
        os.write(writer.get_extra_info("socket").fileno(), b"this is not a TLS record")
        with suppress(OSError):
            await reader.read()

        reader, writer = await bench.connect(bench.http_port, trusting)
        writer.write(GET)
        assert b" 200 " in await reader.read(4_096)
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
