"""The same enqueues over the native protocol and HTTP, with TLS, and on delayed links."""

import asyncio
import base64
import json
import os
import ssl
import sys
import tempfile
import time
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from tests.peers.brokers import rate
from tests.peers.processes import NotMeasured, process
from tests.support.real_nodes.secured import SecuredCluster

from raftq.client import AsyncClient
from raftq.local_cluster import LocalCluster, NodeProcess, free_ports

QUEUE = "transport"
SINGLE, CONCURRENT, BULK = "one caller, p50 ms", "128 callers /s", "bulk MB/s"
_BULK_CALLERS, _BULK_BATCH, _BULK_BYTES = 16, 100, 4_096


@dataclass(frozen=True)
class Transport:
    """How callers reach the leader. TLS and the delay also apply between the nodes."""

    name: str
    is_http: bool = False
    has_tls: bool = False
    delay_ms: float = 0


NATIVE, HTTP = Transport("native"), Transport("HTTP", is_http=True)
TRANSPORTS = (
    NATIVE,
    Transport("native with TLS", has_tls=True),
    HTTP,
    Transport("HTTPS", is_http=True, has_tls=True),
    Transport("native, 2 ms each way", delay_ms=2),
    Transport("native, 20 ms each way", delay_ms=20),
)


class _DelayedNode(NodeProcess):
    """A node whose native and peer addresses are those of a proxy."""

    def __init__(self, cluster, number):
        super().__init__(cluster, number)
        self._own_native, self._own_peer = free_ports(2)
        native, _, peer = cluster.ports[self.id]
        self.routes = [f"{native}:{self._own_native}", f"{peer}:{self._own_peer}"]

    def command(self):
        command = [*super().command(), "--advertise-native", self.native]
        command[command.index("--native") + 1] = f"127.0.0.1:{self._own_native}"
        command[command.index("--peer") + 1] = f"127.0.0.1:{self._own_peer}"
        return command


def _start_cluster(transport, directory, stack):
    cluster = (SecuredCluster if transport.has_tls else LocalCluster)(directory)
    if transport.delay_ms:
        cluster.nodes = [_DelayedNode(cluster, number) for number in (1, 2, 3)]
        routes = [route for node in cluster.nodes for route in node.routes]
        proxy = [sys.executable, "-m", "tests.peers.delay", transport.delay_ms, *routes]
        stack.enter_context(process(directory, *proxy))
    stack.callback(cluster.kill_all)
    cluster.start()
    return cluster


@asynccontextmanager
async def _native(cluster, ca, token):
    async with AsyncClient(cluster.addresses, tls_ca=ca, token=token, timeout=60) as client:

        async def put(payloads):
            if len(payloads) == 1:
                await client.enqueue(QUEUE, payloads[0])
            else:
                await client.enqueue_many(QUEUE, payloads)

        yield put


@asynccontextmanager
async def _http(cluster, ca, token):
    """Use persistent connections and no HTTP library, whose CPU time would limit the rate."""
    address, idle = cluster.wait_leader().http, []
    tls = ssl.create_default_context(cafile=ca) if ca else None
    head = f"POST /v1/queues/{QUEUE}/tasks HTTP/1.1\r\nHost: {address}\r\n"
    head += f"Authorization: Bearer {token}\r\n" if token else ""

    async def put(payloads):
        tasks = [{"payload_base64": base64.b64encode(payload).decode()} for payload in payloads]
        body = json.dumps({"tasks": tasks})
        reader, writer = (
            idle.pop() if idle else await asyncio.open_connection(*address.split(":"), ssl=tls)
        )
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        headers = (await reader.readuntil(b"\r\n\r\n")).lower()
        response = await reader.readexactly(int(headers.split(b"content-length:")[1].split()[0]))
        if not headers.startswith(b"http/1.1 201"):
            raise NotMeasured(response.decode())
        idle.append((reader, writer))

    yield put
    for _, writer in idle:
        writer.close()


async def _figures(transport, cluster, seconds):
    ca, token = (cluster.ca, cluster.token) if transport.has_tls else (None, None)
    async with (_http if transport.is_http else _native)(cluster, ca, token) as put:
        await rate(put, 128, 256, seconds=0.1)  # This opens the connections.
        durations, ends_at = [], time.monotonic() + seconds
        while (began_at := time.monotonic()) < ends_at:
            await put([os.urandom(256)])
            durations.append(time.monotonic() - began_at)
        concurrent = await rate(put, 128, 256, seconds=seconds)
        bulk = await rate(put, _BULK_CALLERS, _BULK_BYTES, _BULK_BATCH, seconds=2 * seconds)
    return {
        SINGLE: 1_000 * median(durations),
        CONCURRENT: concurrent,
        BULK: bulk * _BULK_BYTES / 1e6,
    }


def measure(transport: Transport, seconds: float) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as data, ExitStack() as stack:
        cluster = _start_cluster(transport, Path(data), stack)
        return asyncio.run(_figures(transport, cluster, seconds))
