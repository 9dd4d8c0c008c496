"""A paced producer and a worker for one spread queue, which record what happens to each task."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.protocol.errors import OutcomeUnknown, UnavailableError
from raftq.protocol.placement import spread_group
from raftq.worker import Run, Worker

QUEUE: Final = "thumbnails"
TASKS_PER_SECOND: Final = 60
_LEASE_SECONDS: Final = 10.0


class PacedLoad:
    """Starts enqueues at a fixed rate, so that a slow call does not delay the next one."""

    def __init__(self) -> None:
        self.acknowledged: dict[bytes, float] = {}
        """The time at which the enqueue of each acknowledged task was sent."""
        self.started: dict[bytes, float] = {}
        """The time at which each task first reached a handler."""
        self.failed_enqueues = 0
        self.is_stopping = False
        self._payloads: dict[bytes, bytes] = {}

    async def produce(self, client: AsyncClient) -> None:
        """Enqueue until `is_stopping` is set and the last call has ended."""
        began_at = time.monotonic()
        async with asyncio.TaskGroup() as calls:
            for number in count():
                await asyncio.sleep(began_at + number / TASKS_PER_SECOND - time.monotonic())
                if self.is_stopping:
                    return
                calls.create_task(self._enqueue(client, b"%d" % number))

    async def _enqueue(self, client: AsyncClient, payload: bytes) -> None:
        sent_at = time.monotonic()
        try:
            (task,) = await client.enqueue_spread(QUEUE, [payload])
        except (UnavailableError, OutcomeUnknown):
            self.failed_enqueues += 1
        else:
            self.acknowledged[task.id] = sent_at

    def worker(self, client: AsyncClient) -> Worker:
        return Worker(client, QUEUE, self._handle, lease=_LEASE_SECONDS, spread=[QUEUE])

    async def _handle(self, run: Run) -> bytes:
        self.started.setdefault(run.task_id, time.monotonic())
        self._payloads[run.task_id] = run.payload
        return run.payload

    def run_since(self, since: float) -> Counter[int | None]:
        """Count, by group, the tasks that were enqueued after a time and have reached a handler."""
        new = (task_id for task_id, sent_at in self.acknowledged.items() if sent_at >= since)
        return Counter(spread_group(task_id) for task_id in new if task_id in self.started)

    def duplicates(self) -> Iterator[bytes]:
        """Yield the payloads that ran under more than one id."""
        return (payload for payload, ids in Counter(self._payloads.values()).items() if ids > 1)
