"""Adapter for finding asyncio's running loop without raising, and for patching one loop.

`asyncio.get_running_loop` raises in a thread without a loop. That is the usual case in synchronous
code, and the exception costs several times as much as the check.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

running_loop: Final[Callable[[], asyncio.AbstractEventLoop | None]] = asyncio._get_running_loop
"""Return the event loop that runs in this thread, or None."""


def replace_clock(loop: asyncio.AbstractEventLoop, clock: Callable[[], float]) -> None:
    """Patch one loop. A subclass would lose what the application's policy has configured in it."""
    vars(loop)["time"] = clock


def wrap_run_in_executor(loop: asyncio.AbstractEventLoop, wrapper: Callable[..., object]) -> None:
    """Make one loop call executors through `wrapper`, whose first argument is its own method."""
    vars(loop)["run_in_executor"] = partial(wrapper, loop.run_in_executor)
