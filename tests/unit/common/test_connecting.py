"""A host is reached through any working address, even if DNS is slow."""

import asyncio
import gc
import socket
import sys

import pytest
from tests.support.asyncs import now, turns
from tests.support.fakes.fake_node import run
from tests.support.faults.networks import BLACK_HOLE, NameServer, delay_connects, disable_ipv6

from raftq.common.connecting import CACHE_SECONDS, connect, resolve


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


def winner(addresses, port):
    connected, address = run(lambda: connect(addresses, port))
    with connected:
        assert connected.getpeername()[0] == address
    return address


def test_closed_and_unresponsive_addresses_are_skipped(monkeypatch, port):
    tried = delay_connects(monkeypatch)
    addresses = [BLACK_HOLE, "127.0.0.2", BLACK_HOLE, "127.0.0.1"]
    assert winner(addresses, port) == "127.0.0.1"
    assert tried == addresses


@pytest.mark.parametrize("addresses", [["::1", "127.0.0.1"], ["127.0.0.1", "::1"]])
def test_a_machine_without_ipv6_waits_for_ipv4(monkeypatch, port, addresses):
    disable_ipv6(monkeypatch)
    delay_connects(monkeypatch, 0.3)
    assert winner(addresses, port) == "127.0.0.1"


@pytest.mark.only_if(sys.platform == "linux", reason="macOS has only one loopback address")
def test_a_machine_without_ipv6_reports_why_ipv4_failed(monkeypatch, port):
    disable_ipv6(monkeypatch)
    with pytest.raises(ConnectionRefusedError, match="Connection refused"):
        winner(["::1", "127.0.0.2"], port)


def test_address_families_alternate(monkeypatch):
    """RFC 8305, section 4."""
    NameServer(monkeypatch, "::1", "::2", "::3", "127.0.0.1", "::1")
    assert run(lambda: resolve("node.test")) == ["::1", "127.0.0.1", "::2", "::3"]


def test_a_name_that_no_longer_exists_is_an_error(monkeypatch):
    names = NameServer(monkeypatch, "127.0.0.1")
    assert run(lambda: resolve("node.test")) == ["127.0.0.1"]
    names.addresses = []
    with pytest.raises(OSError, match="not known"):
        run(lambda: resolve("node.test"))


def test_the_cached_result_is_used_while_dns_is_slow(monkeypatch):
    names = NameServer(monkeypatch, "127.0.0.1", seconds=5)
    monkeypatch.setattr("raftq.common.connecting.CACHE_SECONDS", CACHE_SECONDS / 3)

    async def main():
        assert await resolve("node.test") == ["127.0.0.1"]
        names.addresses, began = ["127.0.0.2"], now()
        assert await resolve("node.test") == ["127.0.0.1"]
        assert now() - began < 4
        await asyncio.sleep(5)
        assert await resolve("node.test") == ["127.0.0.2"]
        await asyncio.sleep(6 + CACHE_SECONDS / 3)
        names.addresses = ["127.0.0.3"]
        assert await resolve("node.test") == ["127.0.0.3"]

    run(main)


def test_a_cancelled_attempt_leaves_nothing_open(monkeypatch, port):
    """Each socket is closed: one that is not warns, and a warning fails the test."""
    delay_connects(monkeypatch)

    async def cancel(addresses, meanwhile):
        dialling = asyncio.create_task(connect(addresses, port))
        await meanwhile
        if dialling.cancel():
            await asyncio.wait([dialling])
        else:
            dialling.result()[0].close()

    async def main():
        for count in range(10):
            await cancel(["127.0.0.1"], turns(count))
        await cancel([BLACK_HOLE, BLACK_HOLE], asyncio.sleep(0.2))
        await turns()
        assert len(asyncio.all_tasks()) == 1

    run(main)
    gc.collect()
