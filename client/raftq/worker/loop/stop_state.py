"""The stages in which a worker stops."""

import asyncio
from typing import Any, Final


class StopState:
    """A worker first stops leasing, then drains, and may finally abandon its attempts."""

    def __init__(self) -> None:
        self.stopping: Final = asyncio.Event()
        self.draining: Final = asyncio.Event()
        """Set once the drain timeout applies. A retired worker stops leasing before that."""
        self.is_retired = False
        self._abandoning = asyncio.Event()

    def retire(self) -> None:
        if not self.stopping.is_set():
            self.is_retired = True
            self.stopping.set()

    def drain(self) -> None:
        self.stopping.set()
        self.draining.set()

    def abandon(self) -> None:
        self.drain()
        self._abandoning.set()

    async def wait_unless_abandoned(self, work: "asyncio.Future[Any]", timeout: float) -> None:
        if work.done() or timeout <= 0:
            return
        abandoning = asyncio.create_task(self._abandoning.wait())
        await asyncio.wait([abandoning, work], timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        abandoning.cancel()
