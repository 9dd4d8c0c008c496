"""Stops a task's or a step's code from outside by raising an exception in its thread.

An asynchronous exception is the only way to stop Python code that does not cooperate. It is raised
between two bytecodes, so code that blocks in C, such as `time.sleep`, gets it only on return.

That is dangerous in libraries such as `logging`, where one bytecode may have acquired a lock that
only a later one releases; the whole process could deadlock. The thread's stack is therefore
inspected first. It is interrupted only in code that is not known to take such locks, or in a wait
that is known to clean up.
"""

import ctypes
import logging
import sys
import threading
import time
import traceback
from collections.abc import Collection
from types import CodeType, FrameType
from typing import Any, Final, TypeAlias

from raftq.client.thread_bridge import wait_for_lock
from raftq.client.transport.clock import monotonic
from raftq.client.transport.direct_connection import wait_until_readable

Callers: TypeAlias = Collection[CodeType]
"""The functions of raftq that call the code which may be interrupted."""
_POLL_SECONDS: Final = 0.05
"""Bounds the delay of an interrupt in `acquire_within`."""


def acquire_within(lock: threading.Lock, seconds: float) -> bool:
    """Try to acquire a lock in time. It polls, so that the thread can be interrupted meanwhile."""
    deadline = monotonic() + seconds
    while not lock.acquire(timeout=max(0.0, min(_POLL_SECONDS, deadline - monotonic()))):
        if monotonic() >= deadline:
            return False
    return True


_INSPECTIONS: Final = 20
_INSPECT_SECONDS: Final = 0.000_05
"""How long the thread runs between two inspections."""
_LOCKING_PACKAGES: Final = frozenset(
    {
        "logging",
        "importlib",
        "threading",
        "queue",
        "concurrent",
        "multiprocessing",
        "asyncio",
        "raftq.app",
        "raftq.client",
        "raftq.common",
        "raftq.presentation",
        "raftq.protocol",
        "raftq.worker",
    }
)
"""A thread is not interrupted in these packages, nor in anything that they call."""
_INTERRUPTIBLE_WAITS: Final = (
    acquire_within.__code__,
    wait_for_lock.__code__,
    wait_until_readable.__code__,
    threading.Condition.wait.__code__,
    logging.StreamHandler[Any].emit.__code__,
    logging.StreamHandler[Any].flush.__code__,
)
"""Blocking functions in those packages whose callers release their locks on any exception."""
_set_async_exception: Final = ctypes.pythonapi.PyThreadState_SetAsyncExc
_set_async_exception.argtypes = [ctypes.c_ulong, ctypes.py_object]
_set_async_exception.restype = ctypes.c_int


def interrupt_thread(thread_id: int, kind: type[BaseException], callers: Callers) -> bool:
    """Raise an exception in a thread if that is safe, and return whether it was.

    If it was not, the caller should retry shortly.

    Args:
        callers: The functions that call the user's code. Only what they call is interrupted.
    """
    for _ in range(_INSPECTIONS):
        frame = _frame_of(thread_id)
        if frame is None:
            return False
        inspected_instruction = frame.f_lasti
        # The thread may run during the safety check, so verify that it has not moved. It cannot
        # take the GIL between the last two comparisons and `_set_async_exception`.
        if (
            _is_safe_to_interrupt(frame, callers)
            and _frame_of(thread_id) is frame
            and frame.f_lasti == inspected_instruction
        ):
            _set_async_exception(thread_id, kind)
            return True
        _let_threads_run()
    return False


def _let_threads_run() -> None:
    """Sleep briefly, so that the target thread can reach a place that is safe to interrupt.

    A thread that logs usually releases the GIL while it writes, which is unsafe. A short switch
    interval makes it release the GIL at other places too.
    """
    interval = sys.getswitchinterval()
    if interval < _INSPECT_SECONDS:  # Another thread has shortened it, and will restore it.
        time.sleep(_INSPECT_SECONDS)
        return
    try:
        sys.setswitchinterval(_INSPECT_SECONDS / 5)
        time.sleep(_INSPECT_SECONDS)
    finally:
        sys.setswitchinterval(interval)


def _is_safe_to_interrupt(frame: FrameType, callers: Callers) -> bool:
    """Return whether a thread can safely be interrupted at its innermost frame."""
    is_interruptible = frame.f_code in _INTERRUPTIBLE_WAITS
    at: FrameType | None = frame
    while at is not None and at.f_code not in callers:
        names = str(at.f_globals.get("__name__")).split(".")
        packages = {names[0], ".".join(names[:2])}
        if packages & _LOCKING_PACKAGES and not is_interruptible:
            return False
        at = at.f_back
    return at is not None and at is not frame


def clear_in_thread(thread_id: int) -> None:
    """Withdraw an asynchronous exception that the thread has not raised yet."""
    # NULL clears the exception, whereas `None` would be raised as one.
    _set_async_exception(thread_id, ctypes.py_object())


def thread_traceback(thread_id: int) -> str:
    frame = _frame_of(thread_id)
    if frame is None:
        return ""
    stack = list(traceback.walk_stack(frame))
    summary = traceback.StackSummary.extract(reversed(stack))
    return "Traceback (most recent call last):\n" + "".join(summary.format())


def _frame_of(thread_id: int) -> FrameType | None:
    return sys._current_frames().get(thread_id)
