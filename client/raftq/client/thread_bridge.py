"""Runs coroutines for other threads on an event loop, and lets those threads wait for them.

`asyncio.run_coroutine_threadsafe` needs a future, a condition and a loop wake-up for every call.
Here a call costs one lock, and threads share a wake-up.

The code is reentrant, because a signal handler or a `__del__` can submit a call while the same
thread is in the middle of submitting another. It therefore takes no mutex, and every step is
correct regardless of what happens before the next one.

Threads that receive their replies together submit their next calls one by one, as each acquires the
GIL. The loop briefly waits for them so that their calls share one request. That request is one log
entry, and an entry costs the nodes more than a few additional tasks do.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Final, Generic, TypeVar

from raftq.client.transport.retries import closed_error

R = TypeVar("R")
_RETURN_SECONDS: Final = 0.001
"""How long the loop waits for further threads from the same batch of replies."""


class ThreadBridge:
    """The calls that threads have submitted to a loop. Call `close` before the loop stops."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop: Final = loop
        self._pending: Final[deque[ThreadCall[Any]]] = deque()
        self._round = 0
        """How many times the loop has started the pending calls."""
        self._woken_round = -1
        """The round in which the last wake-up was requested."""
        self.is_closed = False
        self._returning = 0
        """The number of callers that have just received a reply."""
        self._returned = 0
        """The number of pending calls at the last check for returning callers."""
        self._timer: asyncio.TimerHandle | None = None

    def run(self, call: Callable[[], Coroutine[Any, Any, R]]) -> R:
        """Run a coroutine on the loop and wait for its result.

        Raises:
            InvalidRequest: The bridge is closed.
            ConnectionLost: The loop stopped before the coroutine finished.
        """
        thread_call = ThreadCall(self, call)
        try:
            self.submit(thread_call)
            wait_for_lock(thread_call.ended)
        except BaseException:  # The caller was interrupted, so cancel the coroutine.
            with suppress(RuntimeError):  # The loop is closed.
                self.loop.call_soon_threadsafe(thread_call.cancel)
            raise
        return thread_call.result()

    def submit(self, thread_call: ThreadCall[Any]) -> None:
        """Queue a call. If other callers are expected back, the last of them wakes the loop."""
        self._pending.append(thread_call)
        # Check the flag after appending: `close` sets the flag before it rejects pending calls.
        if self.is_closed:
            self._reject_pending()
            return
        current_round = self._round
        if self._woken_round != current_round and len(self._pending) >= self._returning:
            self._wake()
            # Record the wake-up only afterwards, so that a reentrant call before this point wakes
            # the loop too. If the loop has since started a new round, the value is stale and has no
            # effect.
            self._woken_round = current_round

    def _wake(self) -> None:
        with suppress(RuntimeError):  # The loop is closed and has rejected the pending calls.
            self.loop.call_soon_threadsafe(self.start_pending)

    def start_pending(self) -> None:
        """Start all pending calls. This runs on the loop."""
        # Advance the round first, so that any later submission wakes the loop again.
        self._round += 1
        self._returning = self._returned = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.is_closed:
            self._reject_pending()
        while self._pending:
            self._pending.popleft().start()

    def close(self) -> None:
        """Reject pending and future calls. This runs on the loop, and started calls continue."""
        self.is_closed = True
        self._reject_pending()

    def _reject_pending(self) -> None:
        with suppress(IndexError):  # Another thread may be draining the queue too.
            while True:
                self._pending.popleft().reject(closed_error(may_have_happened=False))

    def on_reply(self) -> None:
        """Record that a caller has received its reply. This runs on the loop."""
        self._returning += 1
        if self._returning == 2:  # A single caller need not wait for others.
            self._timer = self.loop.call_later(_RETURN_SECONDS, self._check_returning)

    def _check_returning(self) -> None:
        """Start the pending calls once no more callers are returning."""
        count = len(self._pending)
        if count > self._returned:
            self._returned = count
            self._timer = self.loop.call_later(_RETURN_SECONDS, self._check_returning)
        else:
            self.start_pending()


class ThreadCall(Generic[R]):
    """One submitted coroutine, which `call` creates on the loop."""

    __slots__ = ("_bridge", "_call", "_context", "_is_cancelled", "_problem", "_task", "ended")

    def __init__(self, bridge: ThreadBridge, call: Callable[[], Coroutine[Any, Any, R]]) -> None:
        self._bridge = bridge
        self._call = call
        self._context = copy_context()  # Otherwise it gets that of the thread that woke the loop.
        self._task: asyncio.Task[R] | None = None
        self._problem: Exception | None = None
        """The error that prevented the coroutine from starting, such as invalid arguments."""
        self._is_cancelled = False
        self.ended = threading.Lock()  # Held until the coroutine has finished.
        self.ended.acquire()

    def start(self) -> None:
        if self._is_cancelled:
            return  # The caller was interrupted.
        try:
            self._task = self._bridge.loop.create_task(self._call(), context=self._context)
        except Exception as problem:
            self.reject(problem)
        else:
            self._task.add_done_callback(self._on_ended)

    def reject(self, problem: Exception) -> None:
        self._problem = problem
        self.ended.release()

    def _on_ended(self, task: asyncio.Task[R]) -> None:
        if not task.cancelled():
            task.exception()  # Retrieve it, in case the caller was interrupted.
        self._bridge.on_reply()
        self.ended.release()

    def cancel(self) -> None:
        """Cancel the coroutine or prevent it from starting. This runs on the loop."""
        self._is_cancelled = True
        if self._task is not None:
            self._task.cancel()

    def result(self) -> R:
        """Return the finished coroutine's result, or raise its exception."""
        if self._problem is not None:
            raise self._problem
        task = self._task
        assert task is not None, "a finished coroutine was started"
        if task.cancelled():
            raise closed_error(may_have_happened=True)
        return task.result()


_POLL_SECONDS: Final = 0.25
"""The polling interval of a waiting thread, which bounds the delay of an interrupt."""


def wait_for_lock(lock: threading.Lock) -> None:
    """Wait until another thread releases a lock that has no other waiters.

    A worker interrupts a task by raising an exception in its thread. Such an exception is delivered
    between bytecodes, never during a blocking acquire, so this function polls. The worker
    recognizes the function by its code object and may interrupt it at any time. Callers must
    therefore hold nothing that other threads need, and must clean up however the wait ends.
    """
    while not lock.acquire(True, _POLL_SECONDS):
        pass
