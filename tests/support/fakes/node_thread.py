"""Runs a scripted node for tests of blocking code."""

import asyncio
import threading
from collections.abc import Generator
from contextlib import contextmanager

from tests.support.fakes.fake_node import FakeCluster, Script, success


@contextmanager
def node(answer: Script = success) -> Generator[str]:
    """Yield the address of a scripted node that runs on a thread of its own."""
    addresses: list[str] = []
    started, ended = threading.Event(), threading.Event()

    async def serve() -> None:
        async with FakeCluster(1) as cluster:
            cluster["n1"].fallback = answer
            addresses.append(cluster.addresses)
            started.set()
            await asyncio.to_thread(ended.wait)

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    try:
        assert started.wait(20)
        yield addresses[0]
    finally:
        ended.set()
        thread.join()
