"""Tasks that are `def`, in threads.

A thread cannot be killed. At its time limit an exception is raised in it, which ends Python code;
code that hangs in C goes on, and only the end of the process will stop it.
"""

import logging
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from queue import SimpleQueue
from typing import Final

from raftq.worker.executors import started_programs
from raftq.worker.executors.thread_bridge import ThreadBridge
from raftq.worker.executors.thread_interrupts import (
    LimitReached,
    clear_in_thread,
    interrupt_run,
    where_is,
)
from raftq.worker.executors.timed_run import (
    GRACE_SECONDS,
    Interrupted,
    TimedRun,
    failed,
    limit_seconds,
    make_context,
)
from raftq.worker.runs.outcomes import GiveBack, StillRunning
from raftq.worker.runs.perform import perform
from raftq.worker.runs.run import Run
from raftq.worker.tasks.task import Invocation

_log = logging.getLogger(__name__)
_PAUSE_SECONDS: Final = 2.0
"""How long a task is put off for which there is no thread."""


class ThreadExecutor:
    """Runs tasks in threads, which are started when they are needed and then kept.

    Args:
        here: The way into the worker's loop.
        size: The most threads; further runs wait for one, and their time does not run meanwhile.
        grace_seconds: How long code may take to end when it was interrupted.
    """

    def __init__(self, here: ThreadBridge, size: int, grace_seconds: float = GRACE_SECONDS) -> None:
        self._here = here
        self._size = size
        self._grace_seconds = grace_seconds
        self._runs: SimpleQueue[_ThreadRun | None] = SimpleQueue()
        self._open = 0
        """Runs that have not ended: no fewer than there are busy threads."""
        self._threads: list[threading.Thread] = []

    async def run(self, run: Run, invocation: Invocation) -> bytes | None:
        """Run a task; see `TimedRun.ended` for what it raises.

        Raises:
            GiveBack: There is no thread, and none can be started now.
        """
        self._open += 1
        try:
            if len(self._threads) < min(self._open, self._size):
                self._start_thread()
            started = _ThreadRun(self._here, run, invocation, self._grace_seconds, self._lend)
            self._runs.put(started)
            try:
                return await started.watch.ended()
            finally:
                if started.programs:
                    await started_programs.ended(started.programs, self._grace_seconds)
        except StillRunning:
            self._open += 1  # Its thread is busy for as long as the process lives.
            raise
        finally:
            self._open -= 1

    def _lend(self, is_waiting: bool) -> None:
        """Have one more thread for as long as one waits."""
        self._size += 1 if is_waiting else -1
        if is_waiting and len(self._threads) < min(self._open, self._size):
            with suppress(GiveBack):
                self._start_thread()
        elif len(self._threads) > self._size:
            self._threads.pop()
            self._runs.put(None)  # Ends whichever has nothing else to do first.

    def _start_thread(self) -> None:
        name = f"raftq-task-{len(self._threads) + 1}"
        # Daemons: a thread that cannot be stopped must not keep the process alive.
        thread = threading.Thread(target=self._work, name=name, daemon=True)
        try:
            thread.start()
        except (RuntimeError, MemoryError) as error:
            _log.warning("thread_not_started", extra={"error": str(error)})
            if not self._threads:
                raise GiveBack(f"no thread can be started: {error}", _PAUSE_SECONDS) from None
            return  # The run waits for one of the others.
        self._threads.append(thread)

    def close(self) -> None:
        """End the threads that have nothing to do; those that have end after it."""
        for _ in self._threads:
            self._runs.put(None)

    def _work(self) -> None:
        native_id = threading.get_native_id()
        while (run := self._runs.get()) is not None:
            run.execute(native_id)
            del run  # Its arguments may be large, and the next may be long in coming.


class _ThreadRun:
    """One run, and the thread that executes it."""

    def __init__(
        self,
        here: ThreadBridge,
        run: Run,
        invocation: Invocation,
        grace_seconds: float,
        lend: Callable[[bool], None],
    ) -> None:
        limit = limit_seconds(invocation)
        self.watch = TimedRun(here, run, limit, grace_seconds, self._interrupt, self._insist, lend)
        self._context = make_context(run, invocation, self.watch)
        self._run = run
        self._invocation = invocation
        self._lock = threading.Lock()
        self._state = _State.WAITING
        self._thread_id = 0
        self._native_id = 0
        self._began_at = 0.0
        self._was_interrupted = False
        self.programs: list[started_programs.Program] = []
        """What the run had started when it was interrupted."""
        self._may_insist = False
        """Whether its code was only told of its time limit, and can be interrupted harder."""

    def execute(self, native_id: int) -> None:
        """Run the task on this thread and tell the worker."""
        result: bytes | None = None
        error: BaseException | None = None
        try:
            with self._lock:
                if self._was_interrupted:
                    return  # The worker does not wait for it any more.
                self._state, self._thread_id = _State.RUNNING, threading.get_ident()
                self._native_id, self._began_at = native_id, time.monotonic()
            self.watch.begin()
            try:
                self._run.check_lease()
                result = perform(self._invocation, self._context)
            except GiveBack as late:
                error = late
            except BaseException as problem:
                error = failed(problem, self._invocation.task.retrying)
            self._leave()
        except (Interrupted, LimitReached) as late:  # When the task had ended, on the way out.
            error = late
            self._leave()
        self.watch.finish(result, error)

    def _leave(self) -> None:
        """From here on no interrupt can come; one that is on its way is taken back."""
        with self._lock:
            self._state = _State.OVER
            if self._was_interrupted:
                clear_in_thread(self._thread_id)

    def _interrupt(self) -> bool:
        with self._lock:
            if self._state is _State.RUNNING and not self._was_interrupted:
                kind = self.watch.interruption
                self._was_interrupted = interrupt_run(self._thread_id, kind)
                if self._was_interrupted:
                    self._may_insist = kind is not Interrupted
                    # Not before: the run would go on, and take its program's end for an answer.
                    self._signal_programs(signal.SIGTERM)
                return self._was_interrupted
            self._was_interrupted = True
        if self._state is _State.WAITING:
            self.watch.end(None, Interrupted())
        return True

    def _insist(self) -> str | None:
        with self._lock:
            if self._state is not _State.RUNNING:
                return None
            if self._was_interrupted and self._signal_programs(signal.SIGKILL):
                return None  # It may only have waited for them.
            if self._may_insist:
                self._may_insist = False
                if interrupt_run(self._thread_id, Interrupted):
                    return None
            return where_is(self._thread_id)

    def _signal_programs(self, number: int) -> bool:
        """Signal what the run has started; return whether there is anything."""
        found = started_programs.below_thread(self._native_id, time.monotonic() - self._began_at)
        found += started_programs.below(self.watch.started)
        started_programs.send(found, number)
        self.programs += found
        return bool(found)


class _State(Enum):
    WAITING = auto()
    RUNNING = auto()
    OVER = auto()
