"""A proxy that delays TCP traffic on loopback: `python -m … MILLISECONDS LISTEN:TARGET …`.

The delay applies to each direction. The proxy models no loss, bandwidth or congestion window.
"""

import asyncio
import sys
from contextlib import suppress
from functools import partial

_READ_BYTES = 1 << 20


async def copy_late(source, target, seconds):
    loop, chunks = asyncio.get_running_loop(), asyncio.Queue()

    async def deliver():
        while True:
            due_at, data = await chunks.get()
            if due_at > loop.time():
                await asyncio.sleep(due_at - loop.time())
            if not data:
                target.close()
                return
            target.write(data)

    delivering = asyncio.create_task(deliver())
    with suppress(ConnectionError):
        while data := await source.read(_READ_BYTES):
            chunks.put_nowait((loop.time() + seconds, data))
    chunks.put_nowait((loop.time() + seconds, b""))
    await delivering


async def connect(port, seconds, from_caller, to_caller):
    try:
        from_node, to_node = await asyncio.open_connection("127.0.0.1", port, limit=_READ_BYTES)
    except OSError:  # The node has not started yet.
        to_caller.close()
        return
    await asyncio.gather(
        copy_late(from_caller, to_node, seconds), copy_late(from_node, to_caller, seconds)
    )


async def serve(milliseconds, *routes):
    for route in routes:
        listen, target = map(int, route.split(":"))
        accept = partial(connect, target, float(milliseconds) / 1_000)
        await asyncio.start_server(accept, "127.0.0.1", listen, limit=_READ_BYTES)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
