"""Passes calls from other threads to an event loop, with one wake-up for many calls.

Waking a loop costs a system call and a thread switch. Calls that arrive before the loop has woken
up share the pending wake-up.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Final

_DEFER_SECONDS_MAX: Final = 1.0
"""Bounds the number of pending timers, because a shorter one does not cancel a longer one."""


class LoopBridge:
    """Runs functions on one event loop, in the order of their arrival.

    They run in the context in which the bridge was created. The context of whichever caller woke
    the loop may be that of an unrelated task.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._calls: deque[Callable[[], object]] = deque()
        self._is_woken = False
        self._context = copy_context()
        self.deferred: dict[object, Callable[[], None]] = {}
        """The functions of `call_within` by their owners, who may remove them."""
        self._timer_seconds = math.inf

    def call_within(self, seconds: float, owner: object, function: Callable[[], None]) -> None:
        """Call a function after at most `seconds`, with a shared timer. Use this on the loop."""
        self.deferred[owner] = function
        if (seconds := min(seconds, _DEFER_SECONDS_MAX)) < self._timer_seconds:
            self._timer_seconds = seconds
            self.loop.call_later(seconds, self._call_deferred, context=self._context)

    def _call_deferred(self) -> None:
        deferred, self.deferred, self._timer_seconds = self.deferred, {}, math.inf
        for function in deferred.values():
            function()

    def call(self, *functions: Callable[[], object]) -> None:
        """Schedule functions from any thread. They are dropped if the loop is closed."""
        self._calls.extend(functions)
        if not self._is_woken:
            self._is_woken = True
            try:
                self.loop.call_soon_threadsafe(self._call_all, context=self._context)
            except RuntimeError:
                self._calls.clear()  # The loop is closed.
            except BaseException:  # This thread was interrupted, for example at a time limit.
                with suppress(RuntimeError):
                    # Other threads rely on the wake-up.
                    self.loop.call_soon_threadsafe(self._call_all, context=self._context)
                raise

    def _call_all(self) -> None:
        # Reset the flag first, so that a concurrent call is either seen or wakes the loop again.
        self._is_woken = False
        calls = self._calls
        try:
            for _ in range(len(calls)):
                calls.popleft()()
        except BaseException:
            if calls:  # A call that fails must not hold up the others.
                self.loop.call_soon(self._call_all)
            raise


class BatchedBridge:
    """Collects one event-loop iteration's calls and passes them to another loop together.

    Otherwise the first call would wake the other thread, which would take the GIL from the thread
    that has more to send. That caused 30 thread switches per 100 tasks and doubled the time.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, target: LoopBridge) -> None:
        self._loop = loop
        self._target = target
        self._calls: list[Callable[[], object]] = []

    def call(self, function: Callable[[], object]) -> None:
        """Schedule a function on the other loop. Call this only on the sending loop."""
        if not self._calls:
            self._loop.call_soon(self.flush)
        self._calls.append(function)

    def flush(self) -> None:
        """Pass on the collected calls now. Call this only on the sending loop."""
        calls, self._calls = self._calls, []
        self._target.call(*calls)
