"""Wait for the outcome of a call, which debouncing may hand over to newer calls."""

import time

from raftq.client import AsyncClient, Consistency, TaskStatus
from raftq.client.arguments.ids import AnyId


async def final_status(
    client: AsyncClient,
    id: AnyId,
    wait_seconds: float,
    consistency: Consistency = Consistency.LINEARIZABLE,
) -> TaskStatus:
    """Wait for a task or, once it has been replaced, for the call that replaced it."""
    deadline = time.monotonic() + wait_seconds
    status = await client.result(id, wait=wait_seconds, consistency=consistency)
    while status.replaced_by is not None:
        left = max(deadline - time.monotonic(), 0.0)
        status = await client.result(status.replaced_by, wait=left, consistency=consistency)
    return status
