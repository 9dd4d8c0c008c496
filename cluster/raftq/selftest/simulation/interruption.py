"""Defers Ctrl-C until the current runs finish, so that their results are still reported."""

import multiprocessing
import signal
import sys
from collections.abc import Generator
from contextlib import contextmanager
from multiprocessing.synchronize import Event
from types import FrameType

EXIT_INTERRUPTED = 130

_wanted: Event | None = None
"""Created on first use. A pool process that created one on import would leak its semaphores."""


def is_stop_wanted() -> bool:
    """Return whether Ctrl-C was pressed in this process or its parent."""
    return _wanted is not None and _wanted.is_set()


def stop_event() -> Event:
    global _wanted
    if _wanted is None:
        _wanted = multiprocessing.Event()
    return _wanted


def in_worker(event: Event) -> None:
    """Initialize a pool process to ignore SIGINT and use its parent's stop event."""
    global _wanted  # Each process has its own reference.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _wanted = event


@contextmanager
def deferred_interrupts() -> Generator[None]:
    """Record the first Ctrl-C in the stop event. A second one interrupts as usual."""

    def note(_number: int, _frame: FrameType | None) -> None:
        print("raftq sim: stopping after the current runs", file=sys.stderr)
        wanted.set()
        signal.signal(signal.SIGINT, before)

    wanted = stop_event()
    wanted.clear()
    before = signal.signal(signal.SIGINT, note)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
