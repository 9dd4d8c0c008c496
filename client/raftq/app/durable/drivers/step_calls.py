"""Calls a step's function, and enforces the step's timeout.

A plain function runs in a thread of `thread_pool.py` if it has a timeout, or under `astep`.
"""

import asyncio
import inspect
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from types import FunctionType, TracebackType
from typing import Any, Final, NamedTuple, cast
from weakref import WeakValueDictionary

from raftq.app.durable.drivers import thread_pool
from raftq.app.errors import LimitReached, StepTimeout
from raftq.app.errors.frozen import entered
from raftq.app.errors.groups import drop_tracebacks
from raftq.app.jobs.helper_calls import CALLERS, Call, HelperCall, running_calls
from raftq.app.jobs.run_control import current_run
from raftq.app.jobs.thread_contexts import run_in_context
from raftq.client.interrupts import Callers, acquire_within
from raftq.common import started_programs

step_thread_scope: Final[ContextVar[Callable[[], AbstractContextManager[None]]]] = ContextVar(
    "raftq_step_thread_scope", default=nullcontext
)
"""Creates a context manager that wraps a step's function in a thread of the pool. Hooks run in
another thread, so a hook that manages thread-local resources sets this variable."""

_RETRY_SECONDS: Final = 0.02
"""How soon to retry when a function is at a place where it cannot be interrupted."""
_RETRY_SECONDS_MAX: Final = 1.0
"""The delay grows, because a built-in function that hangs can never be interrupted."""
_KILL_SECONDS: Final = 5.0
"""How long the subprocesses of a stopped call may take to exit before they are killed."""

ATTEMPT_THREADS_MAX: Final = 64
"""How many plain functions one attempt runs at a time. The bound is per attempt, so a task that
gathers a thousand steps delays no other task."""
_thread_slots_by_attempt: Final = WeakValueDictionary[tuple[int, int], asyncio.Semaphore]()
"""The free threads of each attempt that is using some, by the ids of its context and its loop."""


def stop_timed_steps() -> None:
    """Interrupt all steps with a timeout, in a process whose only attempt is being stopped.

    They run in threads of the pool, so the signal that stops the main thread does not reach them.
    """
    for threaded in running_calls.copy():
        if isinstance(threaded, ThreadedCall) and threaded.is_stoppable:
            threaded.abandon()


class StepInterrupted(BaseException):
    """Raised in a step's function when the task has stopped waiting for it."""

    __module__ = "raftq.app.running.durable.step_threads"  # Stored errors contain this name.


class _InterruptResult(NamedTuple):
    must_retry: bool
    """Whether the function was at a place where an interrupt is unsafe, so nothing was done."""
    signalled_subprocesses: list[started_programs.Program]


class ThreadedCall(HelperCall):
    """One call of a function in a thread of the pool, with its creator's context variables.

    Args:
        work: The function with its arguments.
        user_code_callers: The functions that call user code. An interrupt raises `StepInterrupted`
            only in the code that they call.
        is_stoppable: Whether abandoning the call interrupts it. Otherwise a function that has
            started runs to its end, unless its attempt fails at its time limit.
    """

    def __init__(self, work: Call, user_code_callers: Callers, is_stoppable: bool = True) -> None:
        super().__init__(StepInterrupted, user_code_callers)
        self.is_stoppable: Final = is_stoppable
        self._function_with_arguments = work
        self._context = copy_context()
        self._value: object = None
        self._error: BaseException | None = None

    def start(self, notify: Callable[[], None]) -> None:
        """Start the call. Its thread calls `notify` when it has finished."""

        def work() -> Callable[[], None]:
            run_in_context(self._context, self._call_and_store_outcome)
            return notify  # The pool calls it once this thread is available again.

        thread_pool.submit(work)

    def result(self) -> object:
        """Return the finished call's value, or raise its exception."""
        try:
            if self._error is not None:
                raise self._error
            return self._value
        finally:
            self._error = None  # Its traceback refers to this object.

    def abandon(self) -> None:
        """Give up on the call, because the wait for it has timed out or was cancelled.

        A function that has not started never will. A running one is interrupted if it is stoppable,
        and its subprocesses are ended. This method waits for neither.
        """
        self.is_abandoned = True
        if not self.is_stoppable:
            return
        result = self._try_interrupt()
        if result.must_retry:  # The function is at a place where an interrupt is unsafe.
            _in_background(self._retry_interrupt_until_delivered)
        elif result.signalled_subprocesses:  # They were sent SIGTERM, which they may ignore.
            _in_background(lambda: self._kill_after_grace_period(result.signalled_subprocesses))

    def _try_interrupt(self) -> _InterruptResult:
        """Interrupt the function and send SIGTERM to its subprocesses, if that is safe now."""
        signalled = self.interrupt()
        return _InterruptResult(
            must_retry=signalled is None, signalled_subprocesses=signalled or []
        )

    def _retry_interrupt_until_delivered(self) -> None:
        """Interrupt the function once it reaches a safe place, and then end its subprocesses."""
        delay = _RETRY_SECONDS
        while True:
            time.sleep(delay)
            result = self._try_interrupt()
            if not result.must_retry:
                break
            delay = min(delay * 1.1, _RETRY_SECONDS_MAX)
        if result.signalled_subprocesses:  # They were sent SIGTERM, which they may ignore.
            self._kill_after_grace_period(result.signalled_subprocesses)

    def _kill_after_grace_period(self, subprocesses: list[started_programs.Program]) -> None:
        """Give subprocesses that were sent SIGTERM time to exit, and kill those that remain."""
        started_programs.log_stopped(subprocesses, {})
        time.sleep(_KILL_SECONDS)
        started_programs.kill(subprocesses)

    def _call_and_store_outcome(self) -> None:
        """Call the function in the pool's thread, and keep its value or exception for `result`."""
        try:
            make_scope = step_thread_scope.get()  # For example, it manages Django's connections.
            # Unlike a plain `with`, `entered` does not let the scope suppress an exception.
            with entered([make_scope()]):
                if self.is_stoppable:
                    self._spare_subprocesses_of_earlier_steps()
                self._value = self.call(self._function_with_arguments)
        except BaseException as error:
            self._error = error
            # The traceback refers to `self`, which makes a reference cycle. `result` breaks it, but
            # an abandoned call may never get there.
            if self.is_abandoned:
                drop_tracebacks([error])

    def _spare_subprocesses_of_earlier_steps(self) -> None:
        """Protect the subprocesses that earlier steps have started in this reused thread.

        Interrupting this call ends the subprocesses that its thread has started since the call
        began. Start times are only as precise as a clock tick, so a subprocess that an earlier step
        started in the current tick would be ended too. `interrupt` spares the pids stored here.
        """
        thread_id = threading.get_native_id()
        started_in_current_tick = started_programs.started_by_thread(thread_id, seconds=0)
        self._earlier_pids = [program.pid for program in started_in_current_tick]


def _in_background(work: Callable[[], None]) -> None:
    """Do slow cleanup in a thread of the pool, or skip it if no thread can be started."""
    with suppress(RuntimeError):
        thread_pool.submit(work)


def call(name: str, work: Call, timeout_seconds: float | None) -> object:
    """Call a step's function: in this thread, or in another one if it has a timeout.

    Raises:
        StepTimeout: The function did not return in time.
    """
    if timeout_seconds is None:
        function, args, kwargs = work
        # Do not move this into a helper: `execution/interrupting.py` lists `call` as a caller of
        # user code, which lets the worker interrupt the function.
        return function(*args, **kwargs)
    threaded = ThreadedCall(work, user_code_callers=CALLERS)
    finished = threading.Lock()  # It serves as an event: the pool's thread releases it at the end.
    finished.acquire()
    try:
        threaded.start(finished.release)
        if not acquire_within(finished, timeout_seconds):
            raise _timed_out(name, timeout_seconds)
    except BaseException:
        threaded.abandon()
        raise
    return threaded.result()


async def acall(
    name: str, work: Call, timeout_seconds: float | None, user_code_callers: Callers = CALLERS
) -> object:
    """Call a step's function from async code: await an async one, or run a plain one in a thread.

    If a plain function returns an awaitable, as a lambda may, that is awaited too.

    Args:
        name: The step's name, for the message of StepTimeout.
        user_code_callers: The code objects of the raftq functions that call user code. A timeout
            interrupts a thread only while the thread is inside a call that one of them has made.

    Raises:
        StepTimeout: The function did not return in time.
    """
    function, args, kwargs = work
    is_async = _is_async_function(function)
    if is_async and timeout_seconds is None:  # This common case needs neither a timer nor a thread.
        coroutine: Any = function(*args, **kwargs)
        return await coroutine
    with _Timeout(name, timeout_seconds) as timeout:
        if is_async:
            timeout.start()
            value: object = function(*args, **kwargs)  # This coroutine is awaited below.
        else:
            has_timeout = timeout_seconds is not None
            threaded = ThreadedCall(work, user_code_callers, is_stoppable=has_timeout)
            async with _thread_slots_of_attempt():
                timeout.start()  # The wait for a free slot does not count.
                await _start_and_wait(threaded)
            value = threaded.result()
        return await cast("Awaitable[object]", value) if inspect.isawaitable(value) else value


def _is_async_function(function: Callable[..., object]) -> bool:
    """Return whether a callable is an `async def`, or a raftq task whose function is one."""
    if type(function) is FunctionType and function.__code__.co_flags & inspect.CO_COROUTINE:
        return True  # `inspect` needs seven calls, because it also unwraps methods and partials.
    return inspect.iscoroutinefunction(function) or getattr(function, "is_async", False) is True


def _thread_slots_of_attempt() -> asyncio.Semaphore:
    """Return the semaphore that limits the threads of the current attempt."""
    # A semaphore works on only one event loop. The dictionary is weak, so an entry lasts only while
    # a step uses the semaphore, and that step keeps both ids from being reused.
    key = id(current_run.get()), id(asyncio.get_running_loop())
    return _thread_slots_by_attempt.setdefault(key, asyncio.Semaphore(ATTEMPT_THREADS_MAX))


async def _start_and_wait(threaded: ThreadedCall) -> None:
    """Start a call and wait for its end, or abandon it if the wait is cancelled.

    The outcome stays in `threaded`, because a future would reject a StopIteration.
    """
    loop, finished = asyncio.get_running_loop(), asyncio.Event()

    def notify() -> None:
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(finished.set)

    threaded.start(notify)
    try:
        await finished.wait()
    except BaseException:
        threaded.abandon()
        raise


class _Timeout:
    """Cancels a block at a step's timeout, and converts that cancellation into StepTimeout.

    `asyncio.timeout` differs between Python versions: some mistake the task's time limit for their
    own timeout, and some do not work in an asyncio task that is handling an earlier cancellation.
    """

    def __init__(self, name: str, seconds: float | None) -> None:
        self._name = name
        self._seconds = seconds
        self._timer: asyncio.TimerHandle | None = None
        self._cancelled_asyncio_task: asyncio.Task[object] | None = None
        """The asyncio task that the timer has cancelled, once it has expired."""
        self._cancelling_count_at_start = 0
        """How many cancellations of that asyncio task were pending when the timer started."""

    def __enter__(self) -> _Timeout:
        return self

    def start(self) -> None:
        """Start the timer, if the step has a timeout."""
        if self._seconds is not None:
            asyncio_task = asyncio.current_task()
            assert asyncio_task is not None
            self._cancelling_count_at_start = asyncio_task.cancelling()
            loop = asyncio_task.get_loop()
            self._timer = loop.call_later(self._seconds, self._expire, asyncio_task)

    def _expire(self, asyncio_task: asyncio.Task[object]) -> None:
        self._cancelled_asyncio_task = asyncio_task
        asyncio_task.cancel()

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        """Raise StepTimeout if the block has ended only because this timer has cancelled it."""
        if self._timer is not None:
            self._timer.cancel()
        if self._cancelled_asyncio_task is None or self._seconds is None:
            return  # The timer has not expired.
        cancelling_count = self._cancelled_asyncio_task.uncancel()  # Undo the timer's cancellation.
        # A higher count than at `start` means that other code has cancelled the asyncio task too.
        is_only_cause = cancelling_count <= self._cancelling_count_at_start
        is_cancellation = isinstance(error, asyncio.CancelledError)
        is_task_time_limit = isinstance(error, LimitReached)  # That is a CancelledError too.
        if is_only_cause and is_cancellation and not is_task_time_limit:
            raise _timed_out(self._name, self._seconds) from error


def _timed_out(name: str, seconds: float) -> StepTimeout:
    return StepTimeout(f"step {name!r} did not finish within its timeout of {seconds:g} s")
