"""A request whose URL or headers exceed the limit gets a problem document."""

import json
import ssl
import tracemalloc
from contextlib import suppress

import pytest
from tests.support.asyncs import asynchronous, within
from tests.support.fakes.server_bench import serving
from tests.support.tls.certified import Authority

from raftq.protocol.limits import HTTP_HEADER_BYTES_MAX, MIB
from raftq.server.access.authentication import Access

SOON = 30.0


def _request(url_bytes=0, header_bytes=0, method=b"GET"):
    query, cookie = b"x" * url_bytes, b"x" * header_bytes
    return b"%b /livez?q=%b HTTP/1.1\r\nHost: x\r\nCookie: c=%b\r\n\r\n" % (method, query, cookie)


FREE_BYTES = HTTP_HEADER_BYTES_MAX - len(_request())


async def _response(reader):
    head = await within(SOON, reader.readuntil(b"\r\n\r\n"))
    length = int(head.partition(b"Content-Length: ")[2].split()[0])
    return int(head.split()[1]), head, json.loads(await within(SOON, reader.readexactly(length)))


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
@asynchronous
async def test_a_long_url_is_414_and_large_headers_are_431(tmp_path, has_tls):
    server = client = None
    if has_tls:
        authority, server = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.load_cert_chain(*authority.issue("n1"))
        client = ssl.create_default_context(cafile=authority.ca)
    cases = [
        (_request(url_bytes=FREE_BYTES + 1), 414),
        (_request(url_bytes=200_000), 414),
        (_request(header_bytes=FREE_BYTES + 1), 431),
        (_request(header_bytes=200_000), 431),
    ]
    async with serving(access=Access(tls=server)) as bench:
        for request, expected in cases:
            for earlier in ([], [_request(), _request(FREE_BYTES), _request(0, FREE_BYTES)]):
                reader, writer = await bench.connect(bench.http_port, client)
                writer.write(b"".join([*earlier, request]))
                for _ in earlier:
                    assert (await _response(reader))[0] == 200
                status, head, problem = await _response(reader)
                assert status == problem["status"] == expected
                assert problem["code"] == "payload_too_large"
                assert problem["bytes_max"] == HTTP_HEADER_BYTES_MAX
                assert b"application/problem+json" in head and b"Connection: close" in head
                writer.close()


@asynchronous
async def test_the_response_to_an_oversized_head_request_has_no_body():
    async with serving() as bench:
        reader, writer = await bench.connect(bench.http_port)
        writer.write(_request(url_bytes=20_000, method=b"HEAD"))
        response = await within(SOON, reader.read())
        assert response.startswith(b"HTTP/1.1 414") and response.endswith(b"\r\n\r\n")


@asynchronous
async def test_an_endless_url_is_answered_early_and_not_buffered():
    async with serving() as bench:
        reader, writer = await bench.connect(bench.http_port)
        piece = b"x" * 65_536
        writer.write(b"GET /" + piece)
        assert (await _response(reader))[0] == 414
        tracemalloc.start()
        try:
            with suppress(ConnectionError):  # The server discards input for only a second.
                for _ in range(512):
                    writer.write(piece)
                    await within(SOON, writer.drain())
            assert tracemalloc.get_traced_memory()[1] < 4 * MIB
        finally:
            tracemalloc.stop()
