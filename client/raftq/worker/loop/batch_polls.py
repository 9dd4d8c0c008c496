"""The long polls of batch queues.

A batch queue has slots of its own, each of which holds one batch. Its idle long poll therefore
takes no slot from other tasks, and does not disable their prefetch.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from raftq.client.consuming.leases import LeaseRequest
from raftq.protocol.replies import LeasedTask


@dataclass(frozen=True, slots=True)
class BatchQueue:
    """A queue whose tasks are leased in batches."""

    name: str
    size: int
    wait_ms: int
    concurrency: int
    """The maximum number of batches that are held at a time."""


async def poll_batches(
    queue: BatchQueue,
    new_request: Callable[[], LeaseRequest],
    on_leases: Callable[[Sequence[LeasedTask], float, Callable[[], None]], Awaitable[None]],
) -> None:
    """Lease a batch whenever a slot is free, until cancelled.

    `on_leases` receives the leases, the time at which they were requested, and a function that
    frees the slot.
    """
    slots = asyncio.Semaphore(queue.concurrency)
    while True:
        await slots.acquire()
        request = new_request()
        leases = None
        while leases is None:
            leases = await request.send([queue.name], queue.size, 0, True, queue.wait_ms)
        await on_leases(leases, request.first_sent_at, slots.release)
        await asyncio.sleep(0)  # Let the batch start before requesting another.
