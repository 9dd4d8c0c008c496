"""A link to a peer that vanished is closed, and a link to a busy peer stays open.

The tests use the real kernel, on loopback in a network namespace in which packets can be dropped.
"""

import asyncio
import subprocess
import sys

import pytest
from tornado.iostream import StreamClosedError

from raftq.consensus.peers.dead_links import DEAD_AFTER_SECONDS
from raftq.consensus.peers.network import TornadoNetwork
from raftq.local_cluster import free_ports

pytestmark = pytest.mark.slow

SNAPSHOT_BYTES = 32 * 2**20
"""More than the buffers of both kernels hold."""
OWN_NETWORK = ["unshare", "--map-root-user", "--net"]


async def link():
    accepted, network, (port,) = asyncio.Queue(), TornadoNetwork(), free_ports(1)
    network.listen("127.0.0.1", port, accepted.put)
    ends = await network.dial("127.0.0.1", port), await accepted.get()
    network.stop_listening()
    return ends


def test_a_node_that_reads_nothing_for_a_while_keeps_its_link():
    """RFC 9293, section 3.8.6.1: a connection stays while probes of a full window are answered."""

    async def main():
        leader, follower = await link()
        try:
            written = leader.write(bytes(SNAPSHOT_BYTES))
            await asyncio.sleep(DEAD_AFTER_SECONDS + 1.5)
            assert not written.done()
            await follower.read_bytes(SNAPSHOT_BYTES)
        finally:
            leader.close()
            follower.close()

    asyncio.run(main())


def test_dead_link_is_closed_within_seconds_on_both_sides():
    up = "ip link set lo up"
    if subprocess.run(f"{' '.join(OWN_NETWORK)} {up}", shell=True, capture_output=True).returncode:
        pytest.skip("needs unshare, ip and a network namespace")
    program = f"import runpy; runpy.run_path({__file__!r})['pull_the_cable']()"
    subprocess.run([*OWN_NETWORK, sys.executable, "-c", program], check=True)


def pull_the_cable():
    async def main():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        idle, sending, full = await link(), await link(), await link()
        full[0].write(bytes(SNAPSHOT_BYTES))
        await asyncio.sleep(0.3)
        subprocess.run(["ip", "link", "set", "lo", "down"], check=True)
        sending[0].write(b"heartbeat")
        async with asyncio.timeout(3 * DEAD_AFTER_SECONDS):
            for end in (*idle, *sending, *full):
                with pytest.raises(StreamClosedError):
                    await end.read_bytes(SNAPSHOT_BYTES)

    asyncio.run(main())
