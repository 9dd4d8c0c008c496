"""Handle the signals that end a program, so that it can stop the processes that it has started."""

import signal
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

if sys.platform == "win32":  # `from raftq.testing import LocalCluster` must work there.
    SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
else:
    SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def raise_keyboard_interrupts() -> None:
    """Make SIGINT, SIGTERM and SIGHUP raise KeyboardInterrupt."""
    for number in SIGNALS:
        signal.signal(number, _interrupt)


@contextmanager
def interrupts_held() -> Generator[None]:
    """Defer SIGINT, SIGTERM and SIGHUP until the end of the block.

    An interrupt during `Popen` would leak the new process. Python handles signals only on the main
    thread, so this does nothing on other threads.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    pending: list[int] = []
    handlers = {
        each: signal.signal(each, lambda number, _: pending.append(number)) for each in SIGNALS
    }
    try:
        yield
    finally:
        for each, handler in handlers.items():
            signal.signal(each, handler)
        for number in pending:
            signal.raise_signal(number)


def _interrupt(_signal: int, _frame: object) -> None:
    raise KeyboardInterrupt
