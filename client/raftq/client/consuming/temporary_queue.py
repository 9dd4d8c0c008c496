"""A queue that lives as long as a program wants it, and a little longer if that dies."""

import asyncio
import atexit
import os
from contextlib import suppress

from raftq.client.async_client import AsyncClient
from raftq.client.blocking_client import Client
from raftq.protocol.errors import Conflict, RaftqError
from raftq.protocol.topics import Binding


class TemporaryQueue:
    """Declares a queue again and again, also when it ended while this program was cut off.

    Args:
        client: Of the cluster.
        name: Of the queue.
        unused_seconds: How long it outlives `release`, or the program.
        bindings: Are declared with it; the owner may change them.
    """

    def __init__(
        self, client: Client, name: str, unused_seconds: float, bindings: dict[str, Binding]
    ) -> None:
        self._name = name
        self._unused_seconds = unused_seconds
        self._bindings = bindings
        self._process = os.getpid()
        client.run(self._begin)
        atexit.register(self.release)

    def release(self) -> None:
        """Leave it to end when nobody uses it."""
        atexit.unregister(self.release)
        if self._process == os.getpid() and not self._keeping.done():
            self._keeping.get_loop().call_soon_threadsafe(self._keeping.cancel)

    async def _begin(self, client: AsyncClient) -> None:
        await self._declare(client)
        self._keeping = asyncio.create_task(self._keep(client))

    async def _keep(self, client: AsyncClient) -> None:
        while True:
            await asyncio.sleep(self._unused_seconds / 3)
            with suppress(RaftqError):
                await self._declare(client)

    async def _declare(self, client: AsyncClient) -> None:
        # Kept for long, its outcomes would crowd out those that somebody wants to read.
        await client.set_queue(self._name, expires_unused=self._unused_seconds, result_ttl="1s")
        for binding in list(self._bindings.values()):
            await client.put_binding(binding)


def drop_queue(client: Client, name: str) -> None:
    """Delete a queue with its tasks.

    Raises:
        Conflict: Tasks keep coming.
    """
    with suppress(Conflict):
        client.delete_queue(name)
        return
    for each in client.bindings():
        if each.queue == name:
            client.unbind(name, each.pattern, name=each.name)
    client.cancel_where(queue=name)
    client.delete_queue(name)
