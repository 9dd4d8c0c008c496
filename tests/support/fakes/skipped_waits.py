"""An event loop whose clock skips idle time.

It suits tests with timers, and with sockets whose two ends are on the same loop. Other processes
and unrelated threads take no time on this clock.
"""

import asyncio
import selectors
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any, Final, TypeVar

_MOMENT_SECONDS: Final = 0.002
"""Data on loopback arrives within this time."""
T = TypeVar("T")


class _Selector(selectors.DefaultSelector):
    skipped_seconds = 0.0
    running_threads = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None or timeout <= _MOMENT_SECONDS or self.running_threads:
            return super().select(timeout)
        ready = super().select(_MOMENT_SECONDS)
        if not ready:
            self.skipped_seconds += timeout - _MOMENT_SECONDS
        return ready


class SkippingLoop(asyncio.SelectorEventLoop):
    """A loop that waits for timers in no time."""

    def __init__(self) -> None:
        self._waits = _Selector()
        super().__init__(self._waits)

    def time(self) -> float:
        return super().time() + self._waits.skipped_seconds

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
