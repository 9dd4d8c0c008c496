"""Reads that span several event-loop iterations. They run one at a time to bound latency."""

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar

from raftq.consensus.background.pausable import PausableJob
from raftq.consensus.contract import Replica
from raftq.core.machine import Machine

T = TypeVar("T")


class LongReads(Generic[T]):
    """A queue of state machine reads. Log entries may be applied while a read is paused."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._lock = asyncio.Lock()
        self._job: PausableJob[T] = PausableJob()

    async def run(self, read: Callable[[Machine], T]) -> T:
        async with self._lock:
            await self._replica.between_entries()
            machine = self._replica.machine
            try:
                while not self._job.resume(lambda: read(machine)):
                    await asyncio.sleep(0)
                    await self._replica.between_entries()
            except BaseException:
                self._job.abandon()  # The caller is gone, and the next one brings its own read.
                raise
            return self._job.take()
