"""A local cluster whose peer links pass through proxies, which can slow them down or cut them."""

import asyncio
import re
import threading
from contextlib import closing, contextmanager, suppress
from functools import partial

from raftq.local_cluster import free_ports


class PeerProxies:
    """The faults of the links. A direction is a pair of node ids: the sender and the receiver."""

    def __init__(self):
        self.heal()

    def heal(self):
        self.closed = set()
        """The directions whose connections are closed and rejected."""
        self.held = set()
        """The directions that deliver nothing, although their connections stay open."""
        self.bytes_per_second = {}
        """The bandwidth towards each slow node."""

    async def serve(self, node, reader, writer):
        with suppress(OSError, asyncio.CancelledError), closing(writer):
            hello = await reader.read(4_096)
            if not (match := re.search(rb"n\d", hello)):  # A hello starts with its sender.
                return
            inward = (match[0].decode(), node.id)
            if self.closed & {inward, inward[::-1]}:
                return
            node_reader, node_writer = await asyncio.open_connection(*node.peer.split(":"))
            await asyncio.gather(
                self._copy(inward, reader, node_writer, hello),
                self._copy(inward[::-1], node_reader, writer),
            )

    async def _copy(self, direction, reader, writer, data=b""):
        with suppress(OSError), closing(writer):
            while not reader.at_eof() and direction not in self.closed:
                if direction in self.held:
                    await asyncio.sleep(0.05)
                    continue
                if rate := self.bytes_per_second.get(direction[1]):
                    await asyncio.sleep(len(data) / rate)
                writer.write(data)
                data = b""
                await writer.drain()
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.1):
                        data = await reader.read(16_384)


@contextmanager
def behind_proxies(cluster):
    """Start a cluster with a proxy in front of each peer port, and yield the proxies."""
    proxies, has_finished = PeerProxies(), threading.Event()
    ports = dict(zip(cluster.nodes, free_ports(len(cluster.nodes)), strict=True))
    members = [f"{node.id}=127.0.0.1:{port}" for node, port in ports.items()]
    cluster.settings["cluster"] = ",".join(members)

    async def run():
        servers = [
            await asyncio.start_server(partial(proxies.serve, node), "127.0.0.1", port)
            for node, port in ports.items()
        ]
        await asyncio.to_thread(has_finished.wait)
        for server in servers:
            server.close()

    thread = threading.Thread(target=asyncio.run, args=(run(),))
    thread.start()
    try:
        cluster.start()
        yield proxies
    finally:
        cluster.kill_all()
        has_finished.set()
        thread.join()
