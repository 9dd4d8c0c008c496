"""Runs `async def` tasks on an event loop of their own.

This is not the worker's loop. Code that blocks it delays other async tasks but not the lease
extensions, so the worker can log what is blocking and stop it at its time limit.
"""

import asyncio
import contextlib
import logging
import signal
import threading
import time
from collections.abc import Callable, Collection, Coroutine
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from raftq.app.context import current
from raftq.app.errors import NotRunning
from raftq.app.execution.app_attempts import limit_seconds, make_context
from raftq.app.execution.interrupting import Limited, interrupt_run
from raftq.app.execution.outcomes import Interrupted, RequeueTask, RunStopped, failed
from raftq.app.execution.perform import aperform, task_loops
from raftq.app.execution.run import Run
from raftq.app.execution.stacks import StackSample, TaskLoop, coroutine_traceback, sample_attempts
from raftq.app.jobs.blocked_loop import attempts_by_loop
from raftq.app.jobs.thread_contexts import isolated_context
from raftq.app.tasks.task import Invocation
from raftq.client.green_threads import keep_loop_to_this_greenlet
from raftq.client.interrupts import thread_traceback
from raftq.common import started_programs
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.worker.executors.loop_threads import ABANDONED_MAX, DefaultPool, follow_thread_calls
from raftq.worker.executors.thread_bridge import BatchedBridge, LoopBridge
from raftq.worker.executors.timed_run import GRACE_SECONDS, TaskExecutor, TimedRun

_log = logging.getLogger(__name__)
_CHECK_SECONDS: Final = 1.0
"""How often the loop is checked for responsiveness, and how long it may take to respond."""
_CLOSE_SECONDS: Final = 3.0
_LATE_SECONDS: Final = 0.25
"""A loop that takes longer than this to cancel an attempt was blocked."""


class LoopExecutor(TaskExecutor):
    """Runs tasks on an event loop in a separate thread. Use it as an async context manager.

    Args:
        grace_seconds: How long cancelled code may take to finish.
        close: Awaited on the task loop before it stops, to close resources that tasks share.
        give_up: Called on the worker's loop with a problem that only a new process can fix.
    """

    def __init__(
        self,
        worker_loop: LoopBridge,
        *,
        grace_seconds: float = GRACE_SECONDS,
        is_debugged: bool = False,
        close: Callable[[], Coroutine[Any, Any, None]] | None = None,
        give_up: Callable[[str], None] = lambda _reason: None,
    ) -> None:
        super().__init__(worker_loop, grace_seconds=grace_seconds, is_debugged=is_debugged)
        self.close = close
        self.give_up = give_up

        self._thread = threading.Thread(target=self._work, name="raftq-loop", daemon=True)
        self._is_closing = False
        self._created = Future[asyncio.AbstractEventLoop]()
        self._thread.start()
        self.thread_id = self._thread.ident or 0
        self.loop = self._created.result()
        self._transports = started_programs.track_subprocesses(self.loop, _record_subprocess)
        self.threads = DefaultPool(self._on_threads_exhausted)
        self.loop.set_default_executor(self.threads)
        follow_thread_calls(self.loop)
        self.unfinished: set[_LoopRun] = set()
        self.to_tasks = BatchedBridge(worker_loop.loop, LoopBridge(self.loop))
        self.to_worker = BatchedBridge(self.loop, worker_loop)
        self._is_blocked = False

    async def __aenter__(self) -> LoopExecutor:
        self._monitor = asyncio.create_task(self._detect_blocking())
        attempts_by_loop[self.loop] = self
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop the loop, unless a task blocks it."""
        del attempts_by_loop[self.loop]
        await cancel_and_wait(self._monitor)
        self._is_closing = True
        self.to_tasks.call(self.loop.stop)
        deadline = time.monotonic() + _CLOSE_SECONDS
        while self._thread.is_alive() and time.monotonic() < deadline:
            await asyncio.sleep(0.005)

    async def run(self, run: Run, invocation: Invocation) -> bytes | None:
        """Run a task. See `TimedRun.wait` for the exceptions."""
        started = _LoopRun(self, run, invocation)
        self.unfinished.add(started)
        self.to_tasks.call(started.start)
        try:
            return await started.timed.wait()
        finally:
            if started.programs:
                await self._wait_for_exit(started.programs, run)

    async def sample(self, tokens: Collection[int]) -> dict[int, StackSample]:
        """Sample the attempts in this process. Thread tasks may also use the loop."""
        loop = TaskLoop(self.loop, self.thread_id, self._is_blocked)
        return await asyncio.to_thread(sample_attempts, tokens, loop)

    def report_finished(self) -> None:
        self.to_worker.flush()

    def unfinished_ids(self) -> list[bytes]:
        return [task_id for started in self.unfinished.copy() for task_id in started.task_ids]

    def _on_threads_exhausted(self) -> None:
        reason = f"{ABANDONED_MAX} calls that async tasks have abandoned still occupy their threads"
        self.worker_loop.call(partial(self.give_up, reason))

    def _work(self) -> None:
        keep_loop_to_this_greenlet()
        try:
            loop = asyncio.new_event_loop()  # gevent's selector works only in its creator's thread.
        except Exception as error:
            self._created.set_exception(error)
            return
        asyncio.set_event_loop(loop)
        task_loops.append(loop)
        self._created.set_result(loop)
        while not self._is_closing:
            # An exception such as SystemExit in a gathered coroutine fails its task, but it also
            # breaks out of the loop, which must continue.
            with contextlib.suppress(Interrupted, SystemExit, KeyboardInterrupt):
                loop.run_forever()
        task_loops.remove(self.loop)
        with contextlib.suppress(Interrupted, SystemExit, RuntimeError, TimeoutError):
            _cancel_all(self.loop)
            self.loop.run_until_complete(
                started_programs.close_exited(self._transports, _CHECK_SECONDS)
            )
            if self.close is not None:
                self.loop.run_until_complete(asyncio.wait_for(self.close(), _CHECK_SECONDS))
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.loop.close()

    async def _detect_blocking(self) -> None:
        """Log a warning with a traceback, once each time that a task blocks the loop."""
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            alive = asyncio.Event()
            self.to_tasks.call(partial(self.worker_loop.call, alive.set))
            try:
                async with asyncio.timeout(_CHECK_SECONDS):
                    await alive.wait()
            except TimeoutError:
                task = asyncio.current_task(self.loop)
                fields = {
                    "task_name": None if task is None else task.get_name(),
                    "advice": "run blocking code in a thread: make it a plain def; to wait for a "
                    "task, use `await job.aresult()`",
                    "exception": thread_traceback(self.thread_id),
                }
                if not self.is_debugged:  # The task is probably at a breakpoint.
                    _log.warning("loop_blocked", extra=fields)
                self._is_blocked = True
                await alive.wait()
                self._is_blocked = False


class _LoopRun:
    def __init__(self, executor: LoopExecutor, run: Run, invocation: Invocation) -> None:
        self._executor = executor
        self.timed = TimedRun(executor, run, limit_seconds(invocation), self)
        self._context = make_context(run, invocation, self.timed)
        self._run = run
        self._invocation = invocation
        self._limited: Limited[bytes | None] | None = None
        self._task: asyncio.Task[bytes | None] | None = None
        self._interrupted_at: float | None = None
        self._was_blocking = False
        """Whether the attempt was blocking the loop when it was interrupted."""
        self._was_cancelled = False
        self._can_escalate = False
        """Whether the attempt has received only `LimitReached`, and can still be cancelled."""
        self._was_forced = False
        self.programs: list[started_programs.Program] = []
        """The subprocesses that the attempt had started when it was cancelled."""

    @property
    def task_ids(self) -> list[bytes]:
        return [item.task_id.bytes for item in self._context.batch] or [self._run.task_id]

    def start(self) -> None:
        """Start the attempt. This is called on the task loop."""
        if self._interrupted_at is not None:
            self._finish(None, asyncio.CancelledError())
            return
        try:
            self._run.check_lease()
        except RequeueTask as late:
            self._finish(None, late)
            return
        self.timed.start_clock()
        self._limited = limited = Limited(aperform(self._invocation, self._context))
        self._task = self._executor.loop.create_task(
            self._perform(limited), name=self._context.name, context=isolated_context()
        )
        self._task.add_done_callback(self._on_ended)

    async def _perform(self, limited: Limited[bytes | None]) -> bytes | None:
        result: bytes | None = None
        error: BaseException | None = None
        try:
            result = await limited
        except RunStopped as stop:
            error = stop
        except BaseException as problem:
            error = failed(problem, self._invocation.task._retrying, self._invocation.secrets)
        # This saves one event-loop iteration, and the asyncio task keeps no exception.
        assert self._task is not None
        if error is not None or not self._task.cancelling():
            self._task.remove_done_callback(self._on_ended)
            self._finish(result, error)
        return result

    def _on_ended(self, task: asyncio.Task[bytes | None]) -> None:
        if task.cancelled():
            self._finish(None, asyncio.CancelledError())
        elif (error := task.exception()) is not None:
            self._finish(None, error)
        else:
            self._finish(task.result(), None)

    def _finish(self, result: bytes | None, error: BaseException | None) -> None:
        self._executor.unfinished.discard(self)
        if self._was_cancelled:
            self._executor.threads.abandon_calls_of(self.timed)
        self.timed.release(error)
        self._executor.to_worker.call(partial(self.timed.end, result, error))

    def interrupt(self) -> bool:
        self._interrupted_at = time.monotonic()
        self._was_blocking = self._is_blocking
        self._executor.to_tasks.call(self._cancel)
        return True

    def _cancel(self) -> None:
        """Cancel the attempt. This is called on the task loop.

        If another task blocked the loop, this one could not have finished in time, so its time
        limit restarts instead.
        """
        assert self._interrupted_at is not None
        is_late = time.monotonic() - self._interrupted_at > _LATE_SECONDS
        if is_late and not self._was_blocking and not self.timed.is_unwanted:
            self._executor.to_worker.call(self.timed.restart_clock)
        elif self._task is not None and self._limited is not None:
            self._was_cancelled = True
            self._limited.is_at_limit = self._can_escalate = not self.timed.is_unwanted
            self._task.cancel()
            self.programs = started_programs.with_descendants(self.timed.started)
            started_programs.send(self.programs, signal.SIGTERM)

    @property
    def _is_blocking(self) -> bool:
        return self._task is not None and asyncio.current_task(self._executor.loop) is self._task

    def force_stop(self) -> str | None:
        """Escalate after an ignored interrupt. Return a traceback if nothing is left to try.

        A suspended task is cancelled once more. Code that blocks the loop gets `Interrupted` once.
        """
        task, limited = self._task, self._limited
        if task is None or limited is None or task.done():
            return None  # The attempt has not started, or has finished.
        if self._is_blocking:
            return self._interrupt_blocking_code()
        if self._can_escalate:  # The task caught `LimitReached`, so cancel it outright.
            self._can_escalate = False
            self._executor.to_tasks.call(task.cancel)
            return None
        if not self._was_cancelled:
            return None  # The first cancellation may be delayed by a task that blocks the loop.
        return coroutine_traceback(limited.work)

    def _interrupt_blocking_code(self) -> str | None:
        """Raise `Interrupted` in the loop's thread, once.

        Return the thread's traceback if that fails or has been tried before.
        """
        if not self._was_forced:
            self._was_forced = True
            if interrupt_run(self._executor.thread_id, Interrupted):
                return None
        return thread_traceback(self._executor.thread_id)


def _record_subprocess(pid: int) -> None:
    """Record a subprocess that the current task, or one of its asyncio tasks, has started."""
    with contextlib.suppress(NotRunning):
        control = current()._control
        if isinstance(control, TimedRun):
            control.started.append(pid)


def _cancel_all(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel the asyncio tasks that were left on the loop, and wait for them."""
    left = asyncio.all_tasks(loop)
    for task in left:
        task.cancel()
    if left:
        loop.run_until_complete(asyncio.wait(left, timeout=_CHECK_SECONDS))
