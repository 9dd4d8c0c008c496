"""A list of queues in the key-value store, for workers whose token may not list the cluster's.

The store has neither sets nor a scan, so the list is a counter with one key per entry. A producer
writes the marker of its queue last. If it dies earlier, the next producer adds another entry.
"""

from hashlib import blake2b
from typing import Final

from raftq.client.async_client import AsyncClient

_PREFIX: Final = "django.queues."
_COUNT: Final = f"{_PREFIX}count"


async def register_queue(client: AsyncClient, queue: str, task_name: str) -> None:
    """Add a queue to the list, with the name of one of its tasks, unless it is listed already."""
    marker = f"{_PREFIX}has.{blake2b(queue.encode(), digest_size=16).hexdigest()}"
    if not await client.values(marker):
        number = await client.add_to_value(_COUNT, 1, ttl=None)
        await client.set_value(f"{_PREFIX}{number}", f"{queue} {task_name}".encode(), ttl=None)
        await client.set_value(marker, b"", ttl=None)


class QueueRegistry:
    """Reads the list, and fetches each entry only once."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._entries: dict[str, bytes] = {}

    async def read(self) -> dict[str, str]:
        """Return the name of one task for each registered queue."""
        count = int((await self._client.values(_COUNT)).get(_COUNT, 0))
        keys = (f"{_PREFIX}{number}" for number in range(1, count + 1))
        if unread := [key for key in keys if key not in self._entries]:
            self._entries.update(await self._client.values(unread))
        entries = (each.decode().partition(" ") for each in self._entries.values())
        return {queue: task_name for queue, _, task_name in entries}
