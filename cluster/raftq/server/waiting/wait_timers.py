"""The timeouts of long polls, nearly all of which are cancelled long before they are due.

An asyncio timer for each would be set, cancelled and sorted in Python code, and would slow down
every other timer while it stays in the loop's heap. These timeouts share one asyncio timer.
"""

import asyncio
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Final

_CANCELLED_SLACK: Final = 64
"""The heap is rebuilt when its cancelled timeouts exceed the pending ones by this many."""


class WaitTimers:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._callbacks: dict[int, Callable[[], None]] = {}
        """The pending timeouts, by id."""
        self._heap: list[tuple[float, int]] = []
        """The event-loop time and id of each timeout, which may have been cancelled."""
        self._last_id = 0
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0

    def start(self, ends_at: float, callback: Callable[[], None]) -> int:
        """Call `callback` at an event-loop time, unless the returned id is passed to `cancel`."""
        timeout_id = self._last_id = self._last_id + 1
        self._callbacks[timeout_id] = callback
        heappush(self._heap, (ends_at, timeout_id))
        if self._timer is None or ends_at < self._timer_at:
            self._set_timer(ends_at)
        return timeout_id

    def cancel(self, timeout_id: int) -> None:
        """Cancel a timeout, unless it has already ended."""
        self._callbacks.pop(timeout_id, None)
        if len(self._heap) > 2 * len(self._callbacks) + _CANCELLED_SLACK:
            self._heap = [timeout for timeout in self._heap if timeout[1] in self._callbacks]
            heapify(self._heap)

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = self._loop.call_at(at, self._on_timer), at

    def _on_timer(self) -> None:
        self._timer = None
        now = max(self._loop.time(), self._timer_at)  # A timer may run one clock tick early.
        try:
            while self._heap and (
                self._heap[0][0] <= now or self._heap[0][1] not in self._callbacks
            ):
                if callback := self._callbacks.pop(heappop(self._heap)[1], None):
                    callback()
        finally:
            if self._heap:
                self._set_timer(self._heap[0][0])
