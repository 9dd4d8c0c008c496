"""The threads in which async tasks run blocking calls, for example with `asyncio.to_thread`."""

import asyncio
import concurrent.futures
import os
import socket
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from raftq.app.execution.outcomes import Interrupted
from raftq.app.jobs.helper_calls import HelperCall
from raftq.app.jobs.run_control import RunControl, current_run
from raftq.app.jobs.thread_contexts import call_attributed
from raftq.common.asyncio_internals import wrap_run_in_executor

P = ParamSpec("P")
R = TypeVar("R")
ABANDONED_MAX: Final = 1_000
"""The number of abandoned calls at which the process must be replaced."""


def follow_thread_calls(loop: asyncio.AbstractEventLoop) -> None:
    """Make each call that an attempt passes to a thread pool through `loop` a `HelperCall`."""
    wrap_run_in_executor(loop, _run_and_follow)


def _run_and_follow(
    run_in_executor: Callable[..., asyncio.Future[Any]],
    executor: Executor | None,
    func: Callable[..., Any],
    *args: object,
) -> asyncio.Future[Any]:
    # A lookup has no effect that a retry could overlap with, so no attempt waits for it.
    is_lookup = func is socket.getaddrinfo or func is socket.getnameinfo
    if current_run.get() is None or is_lookup or not _is_thread_pool(executor):
        return run_in_executor(executor, func, *args)
    call = HelperCall(Interrupted)
    future = run_in_executor(executor, call_attributed, copy_context(), call.call, (func, args, {}))
    future.add_done_callback(partial(_note_abandonment, call))
    return future


def _is_thread_pool(executor: Executor | None) -> bool:
    if executor is None or type(executor) is ThreadPoolExecutor:
        return True
    # This subclass of the thread pool pickles its calls. Looking it up imports several modules.
    interpreter_pool: Any = getattr(concurrent.futures, "InterpreterPoolExecutor", ())
    return isinstance(executor, ThreadPoolExecutor) and not isinstance(executor, interpreter_pool)


def _note_abandonment(call: HelperCall, future: asyncio.Future[Any]) -> None:
    call.is_abandoned = future.cancelled()


class _PoolCall(Future[Any]):
    def __init__(self, pool: DefaultPool, function: Callable[[], object]) -> None:
        super().__init__()
        self._pool = pool
        self._function = function
        self.owner = None if (run := current_run.get()) is None else run._control

    def cancel(self) -> bool:
        if not (is_cancelled := super().cancel()):
            self._pool.abandon(lambda call: call is self)
        return is_cancelled

    def execute(self) -> None:
        if self.set_running_or_notify_cancel():
            try:
                result = self._function()
            except BaseException as error:
                self.set_exception(error)
                del self  # The exception's traceback refers to this frame.
            else:
                self.set_result(result)


class DefaultPool(ThreadPoolExecutor):
    """A loop's default executor, in which an abandoned call no longer counts against the size.

    Every `to_thread` and every DNS lookup needs this pool, so calls that hang must not fill it.
    A call is abandoned when its future is cancelled while it runs.

    Args:
        on_exhausted: Called while `ABANDONED_MAX` abandoned calls are still running.
    """

    def __init__(self, on_exhausted: Callable[[], None]) -> None:
        self._size = min(32, (os.cpu_count() or 1) + 4)  # This is the size of asyncio's own pool.
        super().__init__(self._size + ABANDONED_MAX, "asyncio")
        self._on_exhausted = on_exhausted
        self._calls_lock = threading.Lock()
        self._waiting = deque[_PoolCall]()
        self._counted = set[_PoolCall]()
        """The calls that have a thread and are not abandoned."""
        self._abandoned = set[_PoolCall]()

    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        call = _PoolCall(self, partial(fn, *args, **kwargs))
        self._waiting.append(call)
        try:
            self._start_waiting()
        except RuntimeError:  # The pool is shut down, or the system has no more threads.
            call.cancel()
            raise
        return call

    def abandon_calls_of(self, owner: RunControl) -> None:
        """Abandon the running calls of an attempt, including those that it has not cancelled."""
        self.abandon(lambda call: call.owner is owner)

    def abandon(self, matches: Callable[[_PoolCall], bool]) -> None:
        with self._calls_lock:
            self._abandoned.update(filter(matches, self._counted))
            self._counted -= self._abandoned
        if len(self._abandoned) >= ABANDONED_MAX:
            self._on_exhausted()
        with suppress(RuntimeError):  # The waiting calls then get one of the existing threads.
            self._start_waiting()

    def _start_waiting(self) -> None:
        while (call := self._take_next(None)) is not None:
            super().submit(self._serve, [call])

    def _take_next(self, finished: _PoolCall | None) -> _PoolCall | None:
        with self._calls_lock:
            if finished is not None:
                self._counted.discard(finished)
                self._abandoned.discard(finished)
            if not self._waiting or len(self._counted) >= self._size:
                return None
            self._counted.add(call := self._waiting.popleft())
            return call

    def _serve(self, first: list[_PoolCall]) -> None:
        """Run a call and then the waiting ones. The list keeps the base class from holding it."""
        call: _PoolCall | None = first.pop()
        while call is not None:
            call.execute()
            call = self._take_next(call)
