"""The same enqueues over the native protocol or HTTP. Running this measures one round."""

import asyncio
import base64
import json
import os
import ssl
import time
from contextlib import asynccontextmanager
from statistics import median

from tests.peers.measuring import BULK, CONCURRENT, SINGLE, Setup, Tally, saturate
from tests.peers.processes import NotMeasured
from tests.peers.slices import aslices, report

from raftq.client import AsyncClient

QUEUE = "transport"
_BULK_LOAD = {"callers": 16, "size": 4_096, "batch": 100}


@asynccontextmanager
async def _native(address, ca, token):
    async with AsyncClient(address, tls_ca=ca, token=token, timeout=60) as client:

        async def put(payloads):
            if len(payloads) == 1:
                await client.enqueue(QUEUE, payloads[0])
            else:
                await client.enqueue_many(QUEUE, payloads)

        yield put


@asynccontextmanager
async def _http(address, ca, token):
    """Use persistent connections and no HTTP library, whose CPU time would limit the rate."""
    idle = []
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


async def measure(setup):
    ca, token, http = (setup.access.get(name) for name in ("ca", "token", "http"))
    tally, durations = Tally(), []
    async with _http(http, ca, token) if http else _native(setup.address, ca, token) as put:
        await saturate(put, 0.1, callers=128, size=256)  # This opens the connections.
        async for _ in aslices(setup.long_slices):
            ends_at = time.monotonic() + setup.seconds
            while (began_at := time.monotonic()) < ends_at:
                await put([os.urandom(256)])
                durations.append(time.monotonic() - began_at)
        async for _ in aslices(setup.long_slices):
            tally.add(CONCURRENT, *await saturate(put, setup.seconds, callers=128, size=256))
        async for _ in aslices(setup.long_slices):
            tasks, seconds = await saturate(put, setup.seconds, **_BULK_LOAD)
            tally.add(BULK, tasks * _BULK_LOAD["size"] / 1e6, seconds)
    return {SINGLE: 1_000 * median(durations), **tally.rows()}


if __name__ == "__main__":
    report(asyncio.run(measure(Setup.from_environment())))
