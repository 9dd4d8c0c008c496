"""Ends the asyncio tasks that an object owns."""

import asyncio
from typing import Any


async def cancel_and_wait(*tasks: asyncio.Future[Any], timeout: float | None = None) -> None:
    """Cancel tasks in order, and wait for them to finish. Their exceptions are not retrieved."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=timeout)
