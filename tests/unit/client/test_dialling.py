"""Calls and events tolerate slow DNS and high latency, and a wrong port is diagnosed."""

import asyncio
import socket
import ssl
import sys

import pytest
from tests.support.asyncs import now
from tests.support.fakes.fake_node import FakeCluster, Raw, run
from tests.support.fakes.server_bench import serving
from tests.support.faults.networks import (
    BLACK_HOLE,
    SECOND_NAME_SERVER_SECONDS,
    NameServer,
    delay_connects,
    long_line,
)
from tests.support.tls.certified import Authority

from raftq.client import AsyncClient, InvalidRequest, NoLeader
from raftq.client.transport.connection import open_connection
from raftq.server.access.authentication import Access


async def call(addresses, **settings):
    async with AsyncClient(addresses, **settings) as client:
        await client.cluster()


async def follow(addresses, **settings):
    async with AsyncClient(addresses, **settings) as client, client.events():
        pass


both = pytest.mark.parametrize("use", [call, follow])


@pytest.fixture
def secured(tmp_path):
    authority = Authority(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("n1", hosts=["node.test"]))
    return Access(tls=context), authority.ca


@both
def test_a_name_may_come_from_the_second_name_server(monkeypatch, use):
    NameServer(monkeypatch, "127.0.0.1", seconds=SECOND_NAME_SERVER_SECONDS)

    async def main():
        async with serving() as bench:
            await use([f"{name}.test:{bench.native_port}" for name in "abc"], connect_timeout=3)

    run(main)


@both
def test_a_silent_name_server_is_named(monkeypatch, use):
    NameServer(monkeypatch, seconds=100)
    with pytest.raises(NoLeader, match=r"node\.test:7601(: | \()no answer from the name server"):
        run(lambda: use("node.test"))


@both
def test_the_second_address_serves_if_the_first_swallows_packets(monkeypatch, use):
    """RFC 8305, section 5."""
    NameServer(monkeypatch, BLACK_HOLE, "127.0.0.1")
    delay_connects(monkeypatch)

    async def main():
        async with serving() as bench:
            await use(f"node.test:{bench.native_port}")

    run(main)


@pytest.mark.only_if(sys.platform == "linux", reason="macOS has only one loopback address")
def test_the_second_address_serves_if_the_first_ends_the_handshake(monkeypatch, secured):
    NameServer(monkeypatch, "127.0.0.2", "127.0.0.1")
    access, ca = secured

    async def main():
        async with serving(access=access) as bench:
            port = bench.native_port
            async with await asyncio.start_server(lambda _, out: out.close(), "127.0.0.2", port):
                await call(f"node.test:{port}", tls_ca=ca)

    run(main)


@both
@pytest.mark.parametrize(("version", "round_trip"), [("TLSv1_2", 0.3), ("TLSv1_3", 0.6)])
def test_tls_works_over_a_high_latency_link(monkeypatch, secured, use, version, round_trip):
    """TLS 1.3 takes one round trip (RFC 8446, section 2), and 1.2 two (RFC 5246, section 7.3)."""
    access, ca = secured
    access.tls.maximum_version = ssl.TLSVersion[version]
    delay_connects(monkeypatch, round_trip)

    async def main():
        async with serving(access=access) as bench, long_line(bench.native_port, round_trip) as far:
            await use(f"127.0.0.1:{far}", tls_ca=ca)

    run(main)


@both
@pytest.mark.parametrize("has_tls", [False, True])
def test_the_http_port_is_named_at_once(secured, use, has_tls):
    access, ca = secured if has_tls else (None, None)

    async def main():
        async with serving(access=access) as bench:
            began = now()
            with pytest.raises(InvalidRequest, match=f"{bench.http_port} is the HTTP port"):
                await use(f"127.0.0.1:{bench.http_port}", tls_ca=ca, timeout=50)
            assert now() - began < 5

    run(main)


def test_http_port_does_not_fail_a_call_while_another_node_is_down():
    async def main():
        async with serving() as bench, FakeCluster(1) as cluster:
            addresses = [f"127.0.0.1:{bench.http_port}", cluster.addresses]
            await cluster["n1"].stop()
            with pytest.raises(NoLeader, match=r"is the HTTP port.*; .*Connection refused"):
                await call(addresses, timeout=2)
            await cluster["n1"].start(cluster)
            await call(addresses)

    run(main)


def test_a_proxy_that_answers_in_http_is_tried_again():
    async def main():
        async with FakeCluster(1) as cluster:
            cluster["n1"].hello = Raw(b"HTTP/1.1 503 Service Unavailable\r\n\r\n")
            with pytest.raises(NoLeader, match="it speaks HTTP"):
                await call(cluster.addresses, timeout=2)
            assert cluster["n1"].hellos > 1

    run(main)


def test_tls_on_one_side_only_is_named(secured):
    access, ca = secured

    async def main():
        async with serving() as plain, serving(access=access) as bench:
            for port in (plain.native_port, plain.http_port):
                with pytest.raises(NoLeader, match="it does not speak TLS"):
                    await call(f"127.0.0.1:{port}", tls_ca=ca, timeout=1)
            with pytest.raises(NoLeader, match="does it expect TLS"):
                await call(f"127.0.0.1:{bench.native_port}", timeout=1)

    run(main)


def test_small_calls_are_not_delayed_by_nagle():
    async def main():
        async with FakeCluster(1) as cluster:
            address = ("127.0.0.1", cluster["n1"].port)
            connection, _ = await open_connection(address, "t", 5, print, lambda: None)
            connected = connection._transport.get_extra_info("socket")
            assert connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            connection.close()

    run(main)
