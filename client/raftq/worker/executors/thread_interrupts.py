"""Stops a task's code from outside by raising an exception in its thread or coroutine.

An asynchronous exception is the only way to stop Python code that does not cooperate. It is raised
between two bytecodes, so code that blocks in C, such as `time.sleep`, gets it only on return.

That is dangerous in libraries such as `logging`, where one bytecode may have acquired a lock that
only a later one releases; the whole process could deadlock. The thread's stack is therefore
inspected first. It is interrupted only in code that is not known to take such locks, or in a wait
that is known to clean up.
"""

import asyncio
import ctypes
import logging
import sys
import threading
import time
import traceback
from collections.abc import Coroutine, Generator
from types import FrameType, TracebackType
from typing import Any, Final, TypeVar

from raftq.app.errors import TimeLimitExceeded
from raftq.app.execution.perform import aperform, perform
from raftq.app.tasks.batch import BatchCall
from raftq.app.tasks.durable_steps import acall_step, call_step
from raftq.client.thread_bridge import wait_for_lock
from raftq.client.transport.direct_connection import wait_until_readable

R = TypeVar("R")


class _NoException(type):
    """Creates a class that is a `TimeLimitExceeded` and a cancellation, but not an `Exception`.

    A retry loop with `except Exception` therefore cannot swallow it.
    """

    def mro(cls) -> list[type]:
        return [cls, TimeLimitExceeded, asyncio.CancelledError, BaseException, object]


class LimitReached(TimeLimitExceeded, metaclass=_NoException):
    """Raised in a task's code at its time limit."""

    __module__ = TimeLimitExceeded.__module__
    __qualname__ = TimeLimitExceeded.__qualname__

    def __str__(self) -> str:
        return "the attempt has reached its time limit"


class Limited(Generator[Any, None, R]):
    """Wraps a coroutine, and converts the cancellation at its time limit into `LimitReached`."""

    def __init__(self, work: Coroutine[Any, None, R]) -> None:
        self.work: Final = work
        self.is_at_limit = False
        """Whether the next cancellation is for the time limit."""

    def __await__(self) -> Generator[Any, None, R]:
        return self

    def __next__(self) -> Any:
        return self.work.send(None)

    def send(self, value: None, /) -> Any:
        return self.work.send(value)

    def throw(self, kind: Any, value: Any = None, calls: TracebackType | None = None, /) -> Any:
        error = kind if value is None else value
        if self.is_at_limit and isinstance(error, asyncio.CancelledError):
            self.is_at_limit = False
            task = asyncio.current_task()
            if task is not None:
                task.uncancel()  # Later awaits must not see a pending cancellation.
            error = LimitReached()
        return self.work.throw(error)


_INSPECTIONS: Final = 20
_INSPECT_SECONDS: Final = 0.000_05
"""How long the thread runs between two inspections."""
_TASK_CALLERS: Final = (
    perform.__code__,
    aperform.__code__,
    call_step.__code__,
    acall_step.__code__,
    BatchCall.run.__code__,
    BatchCall.complete.__code__,
)
"""The functions that call task code."""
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
        "raftq.protocol",
        "raftq.worker",
    }
)
"""A thread is not interrupted in these packages, nor in anything that they call."""
_INTERRUPTIBLE_WAITS: Final = (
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


def interrupt_run(thread_id: int, kind: type[BaseException]) -> bool:
    """Raise an exception in a thread's task if that is safe, and return whether it was.

    If it was not, the caller should retry shortly.
    """
    interval = sys.getswitchinterval()
    for _ in range(_INSPECTIONS):
        frame = _frame_of(thread_id)
        if frame is None:
            return False
        offset = frame.f_lasti
        # The other thread may resume at any call in here, but not between the last two comparisons
        # and the call that follows them.
        if (
            _is_safe_to_interrupt(frame)
            and _frame_of(thread_id) is frame
            and frame.f_lasti == offset
        ):
            _set_async_exception(thread_id, kind)
            _reset_pending_flag()
            return True
        # A thread that logs is mostly found waiting for its file. A short switch interval takes the
        # GIL from it at other places too.
        sys.setswitchinterval(_INSPECT_SECONDS / 5)
        try:
            time.sleep(_INSPECT_SECONDS)
        finally:
            sys.setswitchinterval(interval)
    return False


def _is_safe_to_interrupt(frame: FrameType) -> bool:
    """Return whether a thread can safely be interrupted at its innermost frame."""
    is_interruptible = frame.f_code in _INTERRUPTIBLE_WAITS
    at: FrameType | None = frame
    while at is not None and at.f_code not in _TASK_CALLERS:
        names = str(at.f_globals.get("__name__")).split(".")
        if not is_interruptible and not _LOCKING_PACKAGES.isdisjoint(
            (names[0], ".".join(names[:2]))
        ):
            return False
        at = at.f_back
    return at is not None and at is not frame


def clear_in_thread(thread_id: int) -> None:
    """Withdraw an asynchronous exception that the thread has not raised yet."""
    # NULL clears the exception, whereas `None` would be raised as one.
    _set_async_exception(thread_id, ctypes.py_object())
    _reset_pending_flag()


class _FlagReset(BaseException):
    """Raised and caught in `_reset_pending_flag`."""


def _reset_pending_flag() -> None:
    """Reset the interpreter's flag for a pending asynchronous exception, by raising one here.

    Python 3.11 has one such flag for all threads, and resets it only when an exception is raised.
    While it is set, a thread under a debugger, profiler or coverage tool loops at its next call. A
    thread whose exception is still pending sets the flag again when it takes the GIL.
    """
    try:
        while _set_async_exception(threading.get_ident(), _FlagReset):
            pass
    except _FlagReset:
        pass


def thread_traceback(thread_id: int) -> str:
    frame = _frame_of(thread_id)
    if frame is None:
        return ""
    return "Traceback (most recent call last):\n" + "".join(traceback.format_stack(frame))


def _frame_of(thread_id: int) -> FrameType | None:
    return sys._current_frames().get(thread_id)  # pyright: ignore[reportPrivateUsage] - documented in `sys`
