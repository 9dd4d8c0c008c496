"""The clock of the client's timeouts, which keeps running while a test freezes `time.monotonic`."""

import asyncio
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.common.asyncio_internals import replace_clock


def _unpatched_monotonic() -> Callable[[], float]:
    if sys.platform == "win32":
        from importlib.util import module_from_spec

        # Windows has no `clock_gettime`. A test may already have patched `time`, but not this copy.
        assert time.__spec__ is not None
        clock: Callable[[], float] = module_from_spec(time.__spec__).monotonic
        return clock
    # These are the clocks behind `time.monotonic` on macOS and on Linux.
    return partial(time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC))


monotonic: Final = _unpatched_monotonic()


def new_client_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop whose timers use this clock. uvloop has a clock of its own."""
    # A new proactor loop, the default on Windows, would take over the main thread's wake-up socket
    # for signals, and leave it closed when the client's thread ends.
    loop = asyncio.SelectorEventLoop() if sys.platform == "win32" else asyncio.new_event_loop()
    if type(loop) is asyncio.SelectorEventLoop:
        replace_clock(loop, monotonic)
    return loop


async def wait_at_most(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
