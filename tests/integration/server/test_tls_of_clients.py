"""Both listeners serve TLS, and hostile handshakes cost little."""

import asyncio
import ssl
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.support.asyncs import asynchronous, in_virtual_time, within
from tests.support.fakes.server_bench import NativeClient, ServerBench, serving
from tests.support.tls.certified import Authority
from tests.support.tls.handshakes import drip_until_cut_off

from raftq.server.access.authentication import Access
from raftq.server.http.listener import HttpTimeouts
from raftq.server.native.connection import NativeTimeouts

PARTIAL_HANDSHAKES = [
    b"",
    b"\x16",
    b"\x16\x03\x01\x02\x00\x01\x00",
    b"\x16\x03\x01\x02\x00\x01\x00" + bytes(99),
]


@asynccontextmanager
async def tls_bench(authority: Authority, timeout: float = 20.0) -> AsyncGenerator[ServerBench]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("n1"))
    async with serving(
        HttpTimeouts(timeout, timeout), NativeTimeouts(timeout, 60.0), Access(tls=context)
    ) as bench:
        yield bench


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


async def native(bench: ServerBench, authority: Authority) -> NativeClient:
    context = ssl.create_default_context(cafile=authority.ca)
    return NativeClient(*await bench.connect(bench.native_port, context))


def test_both_listeners_are_served_over_tls(authority: Authority) -> None:
    @asynchronous
    async def body() -> None:
        async with tls_bench(authority) as bench:
            client = await native(bench, authority)
            assert (await client.hello())[2] is None
            assert (await client.call(1, "cluster"))[2] is None
            context = ssl.create_default_context(cafile=authority.ca)
            reader, writer = await bench.connect(bench.http_port, context)
            writer.write(b"GET /v1/cluster HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            assert (await within(30.0, reader.read())).startswith(b"HTTP/1.1 200 OK")

    body()


@pytest.mark.parametrize("partial_handshake", PARTIAL_HANDSHAKES, ids=len)
def test_half_open_handshakes_time_out_without_affecting_other_clients(
    partial_handshake: bytes, authority: Authority
) -> None:
    @in_virtual_time
    async def body() -> None:
        async with tls_bench(authority, timeout=3.0) as bench:
            ends: list[asyncio.Task[bytes]] = []
            for port in (bench.native_port, bench.http_port):
                for _ in range(50):
                    reader, writer = await bench.connect(port)
                    writer.write(partial_handshake)
                    ends.append(asyncio.create_task(reader.read()))
            assert (await (await native(bench, authority)).hello())[2] is None
            answers = await within(30.0, asyncio.gather(*ends, return_exceptions=True))
            # The server may send a TLS alert or reset the connection, but nothing else.
            output = [each for each in answers if not isinstance(each, ConnectionError)]
            assert all(isinstance(each, bytes) and len(each) < 16 for each in output), output

    body()


def test_a_slow_handshake_times_out_on_both_listeners(authority: Authority) -> None:
    @asynchronous
    async def body() -> None:
        async with tls_bench(authority, timeout=0.3) as bench:
            for port in (bench.native_port, bench.http_port):
                await drip_until_cut_off(*await bench.connect(port))

    body()


@pytest.mark.filterwarnings("ignore:.*TLSv1_1 is deprecated:DeprecationWarning")
def test_tls_before_1_2_is_rejected(authority: Authority) -> None:
    @asynchronous
    async def body() -> None:
        async with tls_bench(authority) as bench:
            for version, is_served in ((ssl.TLSVersion.TLSv1_2, True), (None, False)):
                context = ssl.create_default_context(cafile=authority.ca)
                if version is None:
                    context.set_ciphers("ALL:@SECLEVEL=0")
                    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
                context.maximum_version = version or ssl.TLSVersion.TLSv1_1
                try:
                    await bench.connect(bench.native_port, context)
                except ssl.SSLError, ConnectionError:
                    assert not is_served
                else:
                    assert is_served

    body()
