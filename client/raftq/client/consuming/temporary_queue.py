"""Queues that expire shortly after their program releases them or dies."""

import asyncio
import atexit
import os
from contextlib import suppress
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.client.blocking_client import Client
from raftq.protocol.errors import Conflict, RaftqError
from raftq.protocol.topics import Binding

_DECLARE_SECONDS_MAX: Final = 20.0
"""Bounds the time for which the queue and its bindings are missing after a deletion."""


class TemporaryQueue:
    """Redeclares a queue periodically, which also recreates it if it expired during a disconnect.

    Args:
        unused_seconds: How long the queue outlives `release` or the program.
        bindings: The bindings to declare with the queue. The owner may change them.
    """

    def __init__(
        self, client: Client, name: str, unused_seconds: float, bindings: dict[str, Binding]
    ) -> None:
        self._name = name
        self._unused_seconds = unused_seconds
        self.bindings = bindings
        self._process = os.getpid()
        client.run(self._start)
        atexit.register(self.release)

    def release(self) -> None:
        """Stop redeclaring the queue, so that it expires once it is unused."""
        atexit.unregister(self.release)
        if self._process == os.getpid() and not self._task.done():
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    async def _start(self, client: AsyncClient) -> None:
        await self._declare(client)
        self._task = asyncio.create_task(self._redeclare(client))

    async def _redeclare(self, client: AsyncClient) -> None:
        while True:
            await asyncio.sleep(min(self._unused_seconds / 3, _DECLARE_SECONDS_MAX))
            with suppress(RaftqError):
                await self._declare(client)

    async def _declare(self, client: AsyncClient) -> None:
        # With a long TTL, this queue's outcomes would evict the ones that programs still read.
        await client.set_queue(self._name, expires_unused=self._unused_seconds, result_ttl="1s")
        for binding in list(self.bindings.values()):
            await client.put_binding(binding)


def drop_queue(client: Client, name: str) -> None:
    """Delete a queue with its tasks. Raises Conflict if new tasks keep arriving."""
    with suppress(Conflict):
        client.delete_queue(name)
        return
    for each in client.bindings():
        if each.queue == name:
            client.unbind(name, each.pattern, name=each.name)
    client.cancel_where(queue=name)
    client.delete_queue(name)
