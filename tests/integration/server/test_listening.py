"""Who listens everywhere is reached by IPv4 and by IPv6.

ipv6(7): a socket with IPV6_V6ONLY, as Tornado makes them, takes no IPv4. And the kubelet probes the
first address of a pod, of whichever family it is.
"""

import asyncio
import socket
from contextlib import suppress

import pytest
from tests.support.asyncs import asynchronous
from tests.support.fakes.server_bench import ServerBench
from tests.support.faults.networks import disable_ipv6
from tests.support.real_nodes.replicas import free_ports

from raftq.consensus.peers.network import TornadoNetwork

V4, V6 = "127.0.0.1", "::1"


def can_listen_on_ipv6():
    try:
        socket.create_server((V6, 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


with_ipv6 = pytest.mark.only_if(can_listen_on_ipv6(), reason="needs IPv6")


@pytest.mark.parametrize(
    ("host", "has_ipv6", "expected"),
    [
        pytest.param("0.0.0.0", True, [V4, V6], marks=with_ipv6),
        pytest.param("::", True, [V4, V6], marks=with_ipv6),
        ("0.0.0.0", False, [V4]),
        ("::", False, [V4]),
        pytest.param(V4, True, [V4], marks=with_ipv6),
        pytest.param(V6, True, [V6], marks=with_ipv6),
    ],
)
@asynchronous
async def test_each_listener_accepts_the_address_families_of_its_host(
    monkeypatch, host, has_ipv6, expected
):
    if not has_ipv6:
        disable_ipv6(monkeypatch)

    async def serve(stream):
        stream.close()

    bench, peers, ports = ServerBench(), TornadoNetwork(), free_ports(3)
    bench.server.start_native((host, ports[0]))
    bench.server.start_http((host, ports[1]))
    peers.listen(host, ports[2], serve)
    reached = []
    for port in ports:
        for address in (V4, V6):
            with suppress(OSError), socket.create_connection((address, port)):
                reached.append(address)
    await asyncio.sleep(0.01)
    peers.stop_listening()
    await bench.close()
    assert reached == 3 * expected
