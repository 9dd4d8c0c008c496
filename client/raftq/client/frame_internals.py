"""Adapter for the stacks of running threads, which Python exposes only as frames.

Nothing else shows where another thread is, or that a call comes from a finalizer.

`sys._current_frames` and `f_back` allocate frame objects, and Python 3.11 may collect garbage in
any allocation. If a finalizer then releases the GIL, the other thread can return from the frame
that is being read, and the process crashes. Later versions collect only between bytecodes. On 3.11
the collector is therefore paused during each read, and the application's setting is restored.
"""

import gc
import sys
import threading
import weakref
from collections.abc import Generator
from contextlib import contextmanager
from types import FrameType
from typing import Final

from raftq.client.transport.forks import after_fork

_FINALIZE: Final = weakref.finalize.__call__.__code__  # pyright: ignore[reportUnknownMemberType] - generic
_lock = threading.RLock()
"""Prevents one thread from ending the pause that another one relies on."""
_is_paused = False


def is_called_by_finalizer() -> bool:
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "__del__" and frame.f_code is not _FINALIZE:
        frame = frame.f_back
    return frame is not None


@contextmanager
def garbage_collection_paused() -> Generator[None]:
    global _is_paused
    with _lock:
        if not gc.isenabled() or sys.version_info >= (3, 12):
            yield
            return
        try:
            _is_paused = True  # So that a child that is forked now enables the collector again.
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
