"""Tune Python and the OS for a node: garbage collection, open files, malloc and the event loop."""

import asyncio
import gc
import logging
import os
import resource
import sys
import time
from contextlib import suppress
from selectors import DefaultSelector, SelectorKey
from typing import Any, Final

import google_crc32c

from raftq.common.interpreter import module_command
from raftq.common.libc import find_trim, set_malloc_thresholds
from raftq.protocol import limits

_log = logging.getLogger(__name__)

TRIM_SECONDS: Final = 5.0
_SKIP_POLL_SECONDS: Final = 0.0005
_GC_YOUNG_THRESHOLD: Final = 10_000
"""Allocations between collections of generation 0, each of which takes well under 1 ms."""
_GC_OLDER_THRESHOLDS: Final = (4, 2_000)
"""The collection thresholds of generations 1 and 2. The first bounds the pause while the state
grows, and their product keeps full collections rare."""


def collect_garbage_rarely() -> None:
    """Freeze the objects loaded so far, and make full garbage collections rare.

    A full collection visits every object and blocks the node: with 100,000 tasks it repeatedly
    stalled for 100 to 200 ms. Long-lived objects, such as connections, must therefore leave no
    reference cycles, so that collecting the young generations is enough. This removed the stalls
    and saved 1 to 15% of the CPU time per task.
    """
    gc.freeze()  # Imports leave no garbage that is worth a collection of 30 ms first.
    gc.set_threshold(_GC_YOUNG_THRESHOLD, *_GC_OLDER_THRESHOLDS)


class GrowthCollector:
    """Collects the young generations whenever a kind of object has grown by the usual threshold.

    CPython counts allocations minus deallocations. Parking a tenant frees more objects than it
    creates, so the new ones would pile up until a single collection visits all of them.
    """

    def __init__(self) -> None:
        self._lowest = 0

    def observe(self, count: int) -> None:
        self._lowest = min(self._lowest, count)
        if count - self._lowest >= _GC_YOUNG_THRESHOLD:
            self._lowest = count
            gc.collect(1)


def allow_many_files() -> None:
    """Raise the open-file limit to the hard limit.

    The usual 1,024 exists for select(2). A node with a large backlog has a thousand journal
    segments, and must stop if it cannot open one.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # macOS reports an unlimited hard limit but rejects it.
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def open_files_max() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def reexec_with_asserts(program: str) -> None:
    """Re-execute the module `program` with asserts enabled if `-O` or PYTHONOPTIMIZE is set.

    Asserts stop a node before it corrupts its state, and they detect damaged backups.
    """
    if __debug__:
        return
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONOPTIMIZE"}
    os.execve(sys.executable, [*module_command(program), *sys.argv[1:]], environment)


def warn_of_slow_checksums() -> None:
    """Warn if CRC32C runs in pure Python, because no compiled version exists for this system."""
    if google_crc32c.implementation != "c":
        advice = (
            "checksums are about 100 times slower here: install google-crc32c with a C "
            "compiler and libcrc32c, or use a Linux with glibc"
        )
        _log.warning("checksums_are_slow", extra={"advice": advice})


class MemoryTrimmer:
    """Periodically returns freed memory to the operating system.

    glibc keeps freed pages of the sizes that payloads and frames have: after a burst, a node with a
    few megabytes of caches stayed 60 MB larger. `malloc_trim` releases them in a few milliseconds.
    """

    def __init__(self) -> None:
        self._trim = find_trim()
        if self._trim is not None:
            # Keep freed pages between trims. Otherwise glibc unmaps each large buffer and the next
            # one faults every 4 KiB, which is a third of the cost of large payloads.
            set_malloc_thresholds(mmap_bytes=4 * limits.MIB, trim_bytes=32 * limits.MIB)

    async def run(self) -> None:
        """Trim until cancelled. Without glibc, return immediately."""
        while self._trim is not None:
            await asyncio.sleep(TRIM_SECONDS)
            self._trim(0)


class _NodeLoop(asyncio.SelectorEventLoop):
    """Reads the same clock as its base class, without a Python call. A request reads it often."""

    time: Any = staticmethod(time.monotonic)


class LoopMonitor(DefaultSelector):
    """A selector that measures how long the event loop runs between polls for I/O.

    While callbacks keep scheduling each other, it skips polling for up to `_SKIP_POLL_SECONDS`, so
    that a response is sent before new work is accepted.
    """

    def __init__(self) -> None:
        super().__init__()
        self._started_at: float | None = None
        self._longest = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[SelectorKey, int]]:
        if self._started_at is not None:
            busy_seconds = time.perf_counter() - self._started_at
            if timeout == 0 and busy_seconds < _SKIP_POLL_SECONDS:
                return []
            self._longest = max(self._longest, busy_seconds)
        events = super().select(timeout)
        self._started_at = time.perf_counter()
        return events

    def longest_seconds(self) -> float:
        """Return the longest iteration since the previous call."""
        longest, self._longest = self._longest, 0.0
        return longest

    def new_loop(self) -> asyncio.AbstractEventLoop:
        return _NodeLoop(self)
