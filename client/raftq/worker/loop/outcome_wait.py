"""Briefly holds back a worker's next lease request, so that it shares a write with an ack."""

import asyncio
from typing import Final

QUICK_SECONDS: Final = 0.002


class OutcomeWait:
    def __init__(self) -> None:
        self.is_worthwhile = False
        """Whether the last attempt finished within `QUICK_SECONDS`."""
        self._ended: asyncio.Future[None] | None = None

    async def wait(self) -> None:
        if self._ended is not None and not self._ended.done():
            return  # The poll of another queue is waiting.
        loop = asyncio.get_running_loop()
        self._ended = loop.create_future()
        timer = loop.call_later(QUICK_SECONDS, self.end)
        try:
            await self._ended
        finally:
            timer.cancel()

    def end(self) -> None:
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)
