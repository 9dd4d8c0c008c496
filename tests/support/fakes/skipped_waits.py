"""An event loop with a virtual clock, which skips idle time and ignores the load of the machine.

It suits tests with timers, and with sockets whose two ends are on the same loop. Other processes
and unrelated threads take no time on this clock. No timer is skipped while the loop's own executor
is busy.
"""

import asyncio
import selectors
import time
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any, Final, TypeVar

_MOMENT_SECONDS: Final = 0.002
"""Data on loopback arrives within this time."""
_ITERATION_SECONDS: Final = 0.0001
"""Each event-loop iteration takes this long, so that timers also fire on a busy loop."""
T = TypeVar("T")


class _Selector(selectors.DefaultSelector):
    skipped_seconds = 0.0
    running_threads = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.skipped_seconds += _ITERATION_SECONDS
        if timeout is None:
            return super().select()
        ready = super().select(timeout if self.running_threads else min(timeout, _MOMENT_SECONDS))
        if not ready:
            self.skipped_seconds += timeout
        return ready


class SkippingLoop(asyncio.SelectorEventLoop):
    """A loop that waits for timers in no time."""

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._waits = _Selector()
        super().__init__(self._waits)

    def time(self) -> float:
        return self._started_at + self._waits.skipped_seconds

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> "asyncio.Future[T]":
        running = super().run_in_executor(executor, func, *args)
        self._waits.running_threads += 1
        running.add_done_callback(self._on_thread_done)
        return running

    async def shutdown_default_executor(self, *args: Any) -> None:
        self._waits.running_threads += 1  # Newer Pythons join the threads with a timeout.
        await super().shutdown_default_executor(*args)

    def _on_thread_done(self, _: "asyncio.Future[Any]") -> None:
        self._waits.running_threads -= 1
