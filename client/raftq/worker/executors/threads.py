"""Runs `def` tasks in threads.

A thread cannot be killed. At the time limit an exception is raised in it, which stops Python code.
Code that hangs in C continues until the process exits.
"""

import logging
import signal
import threading
import time
from contextlib import suppress
from typing import Final, Literal

from raftq.app.errors import LimitReached
from raftq.app.execution.app_attempts import limit_seconds, make_context
from raftq.app.execution.interrupting import interrupt_run
from raftq.app.execution.outcomes import Interrupted, RequeueTask, StillRunning, failed
from raftq.app.execution.perform import perform
from raftq.app.execution.run import Run
from raftq.app.jobs.thread_contexts import isolated_context, run_in_context
from raftq.app.tasks.task import Invocation
from raftq.client.green_threads import green_threads_problem
from raftq.client.interrupts import clear_in_thread, thread_traceback
from raftq.common import started_programs
from raftq.worker.executors.thread_bridge import LoopBridge
from raftq.worker.executors.timed_run import GRACE_SECONDS, TaskExecutor, TimedRun
from raftq.worker.executors.work_queue import WorkQueue

_log = logging.getLogger(__name__)
_REQUEUE_DELAY_SECONDS: Final = 2.0
"""The requeue delay of a task for which no thread can be started."""


class ThreadExecutor(TaskExecutor):
    """Runs tasks in a pool of threads that start on demand.

    Args:
        size: The size of the pool. Waiting for a thread does not count against a time limit.
        grace_seconds: How long interrupted code may take to finish.
    """

    def __init__(
        self,
        worker_loop: LoopBridge,
        size: int,
        *,
        grace_seconds: float = GRACE_SECONDS,
        is_debugged: bool = False,
    ) -> None:
        super().__init__(worker_loop, grace_seconds=grace_seconds, is_debugged=is_debugged)
        self.size = size

        self._runs: WorkQueue[_ThreadRun | None] = WorkQueue()
        self._unfinished: set[_ThreadRun] = set()
        """There are at least as many unfinished attempts as busy threads."""
        self._threads: list[threading.Thread] = []
        started_programs.track_multiprocessing()

    async def run(self, run: Run, invocation: Invocation) -> bytes | None:
        """Run a task. See `TimedRun.wait` for further exceptions.

        Raises:
            RequeueTask: The pool is empty and no thread can be started.
        """
        if len(self._threads) <= len(self._unfinished) and len(self._threads) < self.size:
            self._start_thread()
        started, is_stuck = _ThreadRun(self, run, invocation), False
        self._unfinished.add(started)
        self._runs.put(started)
        try:
            return await started.timed.wait()
        except StillRunning:
            is_stuck = True  # Its thread stays busy until the process exits.
            raise
        finally:
            try:
                if started.programs:
                    await self._wait_for_exit(started.programs, run)
            finally:
                if not is_stuck:
                    self._unfinished.discard(started)

    def lend(self, is_waiting: bool) -> None:
        """Allow one extra thread for as long as another one is waiting."""
        self.size += 1 if is_waiting else -1
        if is_waiting and len(self._threads) < min(len(self._unfinished), self.size):
            with suppress(RequeueTask):
                self._start_thread()
        elif len(self._threads) > self.size:
            self._threads.pop()
            self._runs.put(None)  # The first thread that becomes idle exits.

    def _start_thread(self) -> None:
        name = f"raftq-task-{len(self._threads) + 1}"
        # A thread that cannot be stopped must not keep the process alive, so it is a daemon.
        thread = threading.Thread(target=self._work, name=name, daemon=True)
        try:
            if problem := green_threads_problem():  # A greenlet would block the worker's loop.
                raise RuntimeError(problem)
            thread.start()
        except (RuntimeError, MemoryError) as error:
            _log.warning("thread_not_started", extra={"error": str(error)})
            if not self._threads:
                raise RequeueTask(
                    f"no thread can be started: {error}", _REQUEUE_DELAY_SECONDS
                ) from None
            return  # The attempt waits for an existing thread.
        self._threads.append(thread)

    def close(self) -> None:
        """Let each thread exit as soon as it is idle."""
        for _ in self._threads:
            self._runs.put(None)

    def _work(self) -> None:
        native_id = threading.get_native_id()
        while (run := self._runs.get()) is not None:
            run_in_context(isolated_context(), run.execute, native_id)
            del run  # Its arguments may be large, and the thread may be idle for long.


class _ThreadRun:
    def __init__(self, executor: ThreadExecutor, run: Run, invocation: Invocation) -> None:
        self.timed = TimedRun(executor, run, limit_seconds(invocation), self)
        self._context = make_context(run, invocation, self.timed)
        self._run = run
        self._invocation = invocation
        self._lock = threading.Lock()
        self._state: Literal["waiting", "running", "finished"] = "waiting"
        self._thread_id = 0
        self._native_id = 0
        self._started_at = 0.0
        self._was_interrupted = False
        self.programs: list[started_programs.Program] = []
        """The subprocesses that the attempt had started when it was interrupted."""
        self._can_escalate = False
        """Whether the attempt has only received `LimitReached` so far, and can still get
        `Interrupted`."""

    def execute(self, native_id: int) -> None:
        result: bytes | None = None
        error: BaseException | None = None
        try:
            with self._lock:
                if self._was_interrupted:
                    return  # The worker no longer waits for it.
                self._state, self._thread_id = "running", threading.get_ident()
                self._native_id, self._started_at = native_id, time.monotonic()
            self.timed.start_clock()
            try:
                self._run.check_lease()
                result = perform(self._invocation, self._context)
            except RequeueTask as late:
                error = late
            except BaseException as problem:
                error = failed(problem, self._invocation.task._retrying, self._invocation.secrets)
            self._disable_interrupts()
        # The interrupt arrived just after the task had finished.
        except (Interrupted, LimitReached) as late:
            error = late
            self._disable_interrupts()
        self.timed.finish(result, error)

    def _disable_interrupts(self) -> None:
        """Prevent further interrupts, and withdraw one that is pending."""
        with self._lock:
            self._state = "finished"
            if self._was_interrupted:
                clear_in_thread(self._thread_id)

    def interrupt(self) -> bool:
        with self._lock:
            if self._state == "running" and not self._was_interrupted:
                kind = Interrupted if self.timed.is_unwanted else LimitReached
                self._was_interrupted = interrupt_run(self._thread_id, kind)
                if self._was_interrupted:
                    self._can_escalate = kind is not Interrupted
                    # Subprocesses are signalled second, or the task would treat their exit as a
                    # result.
                    self._signal_programs(signal.SIGTERM)
                return self._was_interrupted
            self._was_interrupted = True
        if self._state == "waiting":
            self.timed.end(None, Interrupted())
        return True

    def force_stop(self) -> str | None:
        """Apply the next measure: kill the attempt's subprocesses, or else raise `Interrupted`.

        Return the thread's traceback if it is still running and nothing is left to try.
        """
        with self._lock:
            if self._state != "running":
                return None
            if self._was_interrupted and self._signal_programs(signal.SIGKILL):
                return None  # The thread may only have been waiting for its subprocesses.
            if self._can_escalate:  # So far the task has only received `LimitReached`.
                self._can_escalate = False
                if interrupt_run(self._thread_id, Interrupted):
                    return None
            return thread_traceback(self._thread_id)

    def _signal_programs(self, number: int) -> bool:
        """Signal the attempt's subprocesses, and return whether there were any."""
        programs = started_programs.started_by_thread(
            self._native_id, time.monotonic() - self._started_at
        )
        programs += started_programs.with_descendants(self.timed.started)
        started_programs.send(programs, number)
        self.programs += programs
        return bool(programs)
