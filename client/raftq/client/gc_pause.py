"""Makes it safe to read the stack of another thread on Python 3.11.

`sys._current_frames` and `f_back` allocate frame objects, and Python 3.11 may collect garbage in
any allocation. If a finalizer then releases the GIL, the other thread can return from the frame
that is being read, and the process crashes. Later versions collect only between bytecodes.
"""

import gc
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager

from raftq.client.transport.forks import after_fork

_lock = threading.RLock()
"""Prevents one thread from ending the pause that another one relies on."""
_is_paused = False


@contextmanager
def garbage_collection_paused() -> Generator[None]:
    global _is_paused
    with _lock:
        if not gc.isenabled() or sys.version_info >= (3, 12):
            yield
            return
        try:
            _is_paused = True
            gc.disable()
            yield
        finally:
            gc.enable()
            _is_paused = False


def _after_fork() -> None:
    """End the pause of a thread that does not exist in the child."""
    global _lock, _is_paused
    if _is_paused:
        gc.enable()
    _lock, _is_paused = threading.RLock(), False


after_fork(_after_fork)
