"""How a node uses Python and its operating system: garbage, open files, memory, the event loop."""

import asyncio
import ctypes
import gc
import logging
import os
import resource
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from selectors import DefaultSelector, SelectorKey
from typing import Final

import google_crc32c

from raftq.protocol import limits

_log = logging.getLogger(__name__)

TRIM_SECONDS: Final = 5.0
_UNASKED_SECONDS: Final = 0.0005
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_YOUNG: Final = 10_000
"""New objects before the young are looked at; a look takes well under a millisecond."""
_LOOKS_AT_OLDER: Final = (20, 500)
"""Looks at the young before one at those that survived it, and such before a full one."""


def collect_garbage_rarely() -> None:
    """Have Python look for garbage in cycles rarely, and never at what was loaded so far.

    A full look visits every object there is, and nothing else runs meanwhile: with a hundred
    thousand tasks it stalled a node for 100 to 200 ms, again and again while their number grew.
    What a node keeps is not garbage, and what it drops is in no cycle but for some errors and
    tracebacks, which are young when they die; so the young are looked at, in larger groups, and
    hardly ever the whole. Measured: 1 to 15 % less CPU for a life cycle, and no such stall.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG, *_LOOKS_AT_OLDER)


def allow_many_files() -> None:
    """Raise the limit of open files as far as the operating system lets this process.

    The usual 1,024 are meant for programs that call select(2). A node with a large backlog has a
    thousand segments, and one that cannot open a segment that it needs must stop.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # Of macOS: it says unlimited, and takes less.
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def start_again_with_asserts(program: str) -> None:
    """Begin again without `-O` and PYTHONOPTIMIZE, if one of them took the asserts out.

    A failed assert stops a node before it errs, and tells that a backup is damaged.

    Args:
        program: The module that runs.
    """
    if __debug__:
        return
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONOPTIMIZE"}
    os.execve(sys.executable, [sys.executable, "-m", program, *sys.argv[1:]], environment)


def warn_of_slow_checksums() -> None:
    """Say it if checksums are computed by Python: there is no compiled part for each system."""
    if google_crc32c.implementation != "c":
        advice = (
            "checksums take some hundred times as long here: install google-crc32c where a C "
            "compiler and libcrc32c are, or use a Linux with glibc"
        )
        _log.warning("checksums_are_slow", extra={"advice": advice})


def _find_trim() -> Callable[[int], int] | None:
    """Return glibc's malloc_trim; None with another C library."""
    found: Callable[[int], int] | None = getattr(ctypes.CDLL(None), "malloc_trim", None)
    return found


class MemoryTrimmer:
    """Has the C library give freed memory back, every few seconds until it is stopped.

    Payloads and frames come and go in sizes for which glibc keeps freed pages: after a burst a node
    with a few megabytes of caches stayed 60 MB larger for ever. Asked for it, glibc gives all of
    them back, in some milliseconds.
    """

    def __init__(self) -> None:
        self._trim = _find_trim()
        if self._trim is not None:
            # Between trims freed pages stay. Else glibc gives back each large buffer, and the next
            # one meets a page fault every 4 KiB: a third of what large payloads cost.
            ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 4 * limits.MIB)
            ctypes.CDLL(None).mallopt(_M_TRIM_THRESHOLD, 32 * limits.MIB)
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Trim from now on, if this C library can."""
        if self._trim is not None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(TRIM_SECONDS, self._run, self._trim)

    def _run(self, trim: Callable[[int], int]) -> None:
        trim(0)
        self.start()

    def stop(self) -> None:
        """End it."""
        if self._timer is not None:
            self._timer.cancel()


class TurnWatch(DefaultSelector):
    """Measures how long the event loop works without looking whether anybody wants something.

    It is the loop's selector, which sees each turn begin and end. Callbacks that only hand on to
    each other go on for `_UNASKED_SECONDS` without a look: an answer leaves before new work begins.
    """

    def __init__(self) -> None:
        super().__init__()
        self._began_at: float | None = None
        self._longest = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[SelectorKey, int]]:
        """Wait for events: a turn ends before, and the next one begins behind."""
        if self._began_at is not None:
            busy_seconds = time.perf_counter() - self._began_at
            if timeout == 0 and busy_seconds < _UNASKED_SECONDS:
                return []
            self._longest = max(self._longest, busy_seconds)
        events = super().select(timeout)
        self._began_at = time.perf_counter()
        return events

    def longest_seconds(self) -> float:
        """Return how long the longest turn was since this was last asked."""
        longest, self._longest = self._longest, 0.0
        return longest

    def new_loop(self) -> asyncio.AbstractEventLoop:
        """Return a loop that is watched."""
        return asyncio.SelectorEventLoop(self)
