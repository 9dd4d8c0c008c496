"""Enforces the time limit of one attempt and collects its outcome.

Stopping has two stages. When the limit passes or the result is no longer wanted, the code is
interrupted. If it is still running after a grace period, the executor forces it to stop, or reports
that it cannot. Once interrupted, the attempt can no longer extend its deadline, but a result that
it returns within the grace period still counts.

An attempt that fails at its limit lasts until its calls in other threads have ended too, because
its retry or the next task with its order key must not overlap with them.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol
from uuid import UUID

from raftq.app.errors import RunFailed
from raftq.app.errors.frozen import set_context
from raftq.app.execution.logs import restore_root_logger
from raftq.app.execution.outcomes import Interrupted as Interrupted  # Its `__module__` is this one.
from raftq.app.execution.outcomes import (
    RunCrashed,
    StillRunning,
    after_time_limit,
    is_time_limit_failure,
    time_limit_text,
)
from raftq.app.execution.run import Run
from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.app.jobs.helper_calls import HelperCall, calls_of
from raftq.client.interrupts import thread_traceback
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.common.started_programs import Program, log_stopped, wait_or_kill
from raftq.protocol.options import NewTask
from raftq.worker.executors.thread_bridge import LoopBridge

_log = logging.getLogger(__name__)
GRACE_SECONDS: Final = 5.0
"""How long code may take to finish after it was interrupted at its time limit."""
_CANCEL_GRACE_SECONDS: Final = 1.0
"""The grace period when the result is no longer wanted. The worker is about to requeue the task."""
_RETRY_SECONDS: Final = 0.01
"""How soon to retry when code is at a place where it cannot be interrupted."""
_UNWANTED_SECONDS: Final = 60.0
"""How long unstoppable code may continue once its result is unwanted."""
_HELPER_POLL_SECONDS: Final = 0.05
_LEND_SECONDS: Final = 0.1
"""How long an attempt waits before it lends its slot. Most waits for finished tasks are shorter."""


class TaskExecutor:
    """The base of executors. `grace_seconds` is how long interrupted code may take to finish."""

    def __init__(
        self,
        worker_loop: LoopBridge,
        *,
        grace_seconds: float = GRACE_SECONDS,
        is_debugged: bool = False,
    ) -> None:
        self.worker_loop = worker_loop
        self.grace_seconds = grace_seconds
        self.is_debugged = is_debugged
        """Whether a debugger may pause the code, so that no time limit applies."""

    def lend(self, is_waiting: bool) -> None:
        """Add capacity while an attempt waits for other tasks. An unlimited executor needs none."""

    async def _wait_for_exit(self, programs: Sequence[Program], run: Run) -> None:
        """Wait for the subprocesses of an interrupted attempt, and kill those that remain.

        Cancellation only ends their grace period. If it propagated, it would replace the attempt's
        outcome, which may be the `StillRunning` that restarts the process.
        """
        log_stopped(programs, run._log_fields)
        try:
            await wait_or_kill(programs, self.grace_seconds)
        except asyncio.CancelledError:
            await wait_or_kill(programs, 0)


class RunningCode(Protocol):
    """An executor's means of stopping one attempt. They are called on the worker's loop."""

    def interrupt(self) -> bool:
        """Ask the code to stop. If this returns False, it is called again shortly."""
        ...

    def force_stop(self) -> str | None:
        """Apply a stronger measure, or return the traceback of code that nothing can stop."""
        ...


class TimedRun:
    """Supervises one attempt, and is its `RunControl`.

    Args:
        limit_seconds: The time limit, counted from `start_clock`. None means unlimited.
        code: Interrupted first, and then forced after each grace period.
    """

    def __init__(
        self, executor: TaskExecutor, run: Run, limit_seconds: float | None, code: RunningCode
    ) -> None:
        if executor.is_debugged:
            limit_seconds, run._is_debugged = None, True
        self._executor = executor
        self._worker_loop = executor.worker_loop
        self._loop = executor.worker_loop.loop
        self._run = run
        self._limit_seconds = limit_seconds
        self._code: RunningCode | None = code
        """None once the attempt has finished."""
        self._waits = 0
        """The number of active waits. Several coroutines of one attempt may wait at once."""
        self._lending_timer: asyncio.TimerHandle | None = None
        self._has_lent = False
        self.deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._finished: asyncio.Future[None] | None = None
        self._result: bytes | None = None
        self._error: BaseException | None = None
        self._exceeded_seconds: float | None = None
        """The limit that was exceeded, if any."""
        self.is_unwanted = False
        """Whether the worker no longer wants the result."""
        self.started: list[int] = []
        """The pids of the subprocesses that the attempt has started on the task loop."""
        if limit_seconds is not None:  # Most attempts end before they need a timer of their own.
            self._worker_loop.call_within(limit_seconds, self, self._arm)

    # ------------------------------------------------------------ thread-safe, for the task's code

    @property
    def is_lost(self) -> bool:
        return self._run.lost.is_set()

    @property
    def is_cancelled(self) -> bool:
        return self._run.is_cancelled

    def tell(self, progress: bytes) -> None:
        self._worker_loop.call(partial(self._run.tell, progress))

    def send_feed(self, buffer: FeedBuffer) -> None:
        if self._run._feed is None:
            self._run._feed = buffer
            buffer.is_closed = self._code is None
            self._worker_loop.call(partial(self._run._watch_feed, buffer, None))

    def wait_for(self, ids: Sequence[UUID]) -> None:
        self._worker_loop.call(partial(self._count_wait, ids))

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        self._run.follow_up(tasks)

    def extend(self, seconds: float) -> None:
        if not (self._is_stopping or self._executor.is_debugged):
            self._limit_seconds = seconds
            self.deadline = time.monotonic() + seconds
            self._worker_loop.call(self._arm)

    def start_clock(self) -> None:
        if self._limit_seconds is not None:
            self.deadline = time.monotonic() + self._limit_seconds

    def release(self, error: BaseException | None) -> None:
        """Free the ended function's local variables in its own thread, as a plain call would."""
        restore_root_logger(self._run.token)
        self._run = self._run._release()
        if error is not None:
            set_context(error.with_traceback(None), None)

    def finish(self, result: bytes | None, error: BaseException | None) -> None:
        self.release(error)
        self._worker_loop.call(partial(self.end, result, error))

    # ------------------------------------------------------------ on the worker's loop

    async def wait(self) -> bytes | None:
        """Wait for the attempt to finish, and return its result.

        Cancelling this interrupts the code but still waits for it. A second cancellation stops
        waiting, because the process is then about to exit.

        Raises:
            RunFailed: The attempt failed or exceeded its time limit.
            StillRunning: It exceeded its time limit and cannot be stopped.
            CancelledError: It was cancelled and finished without a result.
            BaseException: Any other error that the executor reported.
        """
        while self._code is not None:
            self._finished = self._loop.create_future()
            try:
                await self._finished
            except asyncio.CancelledError:
                if self.is_unwanted:
                    raise
                if not self._has_ended:
                    self.is_unwanted = True
                    if self._exceeded_seconds is None:
                        self._request_stop(min(_CANCEL_GRACE_SECONDS, self._executor.grace_seconds))
        if self._error is None:
            return self._result
        is_shutdown = self.is_unwanted and not self.is_lost
        if self._exceeded_seconds and type(self._error) is RunFailed and not is_shutdown:
            self._error = await self._after_helper_calls(self._error, self._exceeded_seconds)
        if self.is_unwanted and not isinstance(self._error, RunCrashed | StillRunning):
            raise asyncio.CancelledError
        try:
            raise self._error
        finally:
            self._error = None  # Its traceback refers to this object.

    async def _after_helper_calls(self, failure: RunFailed, limit_seconds: float) -> RunFailed:
        """Return a failure once the attempt's threads have ended, or else `StillRunning`.

        A call that something still awaits is neither interrupted nor a reason for a restart. It may
        be shared, for example the shielded loading of a model, which a restart would begin again.
        """
        calls = calls_of(self)
        if calls:
            stopping = asyncio.create_task(self._stop_calls(calls))
            try:
                await asyncio.shield(stopping)
            except asyncio.CancelledError:
                if self.is_lost:  # Otherwise the worker shuts down, and its exit ends the threads.
                    self.is_unwanted = True
                    await stopping
            finally:
                await cancel_and_wait(stopping)
        thread = next(filter(None, (call.thread for call in calls if call.is_abandoned)), None)
        if thread is None:
            if any(call.thread for call in calls):
                advice = "an asyncio task still awaits the call, so a retry may overlap with it"
                fields = {**self._run._log_fields, "advice": advice}
                _log.warning("thread_outlives_attempt", extra=fields)
            return failure
        stuck = StillRunning(failure.text)
        if is_time_limit_failure(failure):
            stuck = StillRunning(
                time_limit_text(limit_seconds, thread_traceback(thread.ident or 0))
            )
        stuck.delay_ms, stuck.is_final = failure.delay_ms, failure.is_final
        return stuck

    async def _stop_calls(self, calls: Sequence[HelperCall]) -> None:
        """Give the calls one grace period to finish, and another while they are interrupted."""
        programs: list[Program] = []
        interrupt_at = time.monotonic() + self._executor.grace_seconds
        give_up_at = interrupt_at + self._executor.grace_seconds
        while any(call.thread for call in calls) and (now := time.monotonic()) < give_up_at:
            for call in calls:
                if call.is_abandoned and now >= interrupt_at:
                    programs += call.interrupt() or []
            await asyncio.sleep(_HELPER_POLL_SECONDS)
        if programs:
            log_stopped(programs, self._run._log_fields)
            await wait_or_kill(programs, give_up_at - time.monotonic())
            await asyncio.sleep(_HELPER_POLL_SECONDS)  # A thread may only have waited for them.

    def end(self, result: bytes | None, error: BaseException | None) -> None:
        """Record that the code has finished or was abandoned. Only the first call counts."""
        if self._code is None:
            return
        self._result, self._error = result, error
        # The code refers back to this object. Keeping it would leave a reference
        # cycle per task, and collecting those took a third of a busy worker's CPU time.
        self._code = None
        if self._lending_timer is not None:
            self._stop_lending()
        if self._exceeded_seconds is not None and error is not None:
            self._error = after_time_limit(error, self._exceeded_seconds, self._run.secrets)
        if self._timer is not None:
            self._timer.cancel()
        self._worker_loop.deferred.pop(self, None)
        if self._finished is not None and not self._finished.done():
            self._finished.set_result(None)

    def restart_clock(self) -> None:
        """Restart the time limit of an attempt that was stalled by another task."""
        if self._code is not None and self._exceeded_seconds is not None and not self.is_unwanted:
            self._exceeded_seconds = None
            self.start_clock()
            self._arm()

    @property
    def _has_ended(self) -> bool:
        return self._code is None

    @property
    def _is_stopping(self) -> bool:
        return self._exceeded_seconds is not None or self.is_unwanted

    def _set_timer(self, seconds: float, then: Callable[[], None]) -> None:
        """Replace the pending timer."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(max(seconds, 0.0), then)

    def _arm(self) -> None:
        """Set the timer to the deadline, or to the whole limit if the attempt has not started."""
        if self._code is None or self._is_stopping or self._limit_seconds is None:
            return
        self._set_timer(self._seconds_left(self._limit_seconds), self._on_deadline)

    def _seconds_left(self, default: float) -> float:
        return default if self.deadline is None else self.deadline - time.monotonic()

    def _on_deadline(self) -> None:
        if self.deadline is None or self.deadline > time.monotonic():
            self._arm()
            return
        self._exceeded_seconds = self._limit_seconds
        self._request_stop(self._executor.grace_seconds)

    def _request_stop(self, grace_seconds: float) -> None:
        """Interrupt the code, retrying if necessary, and check on it after the grace period."""
        if self._code is None:
            return
        if grace_seconds > 0 and not self._code.interrupt():
            self._set_timer(
                _RETRY_SECONDS, partial(self._request_stop, grace_seconds - _RETRY_SECONDS)
            )
        elif not self._has_ended:
            self._set_timer(grace_seconds, self._on_grace_expired)

    def _on_grace_expired(self) -> None:
        if self._code is None:
            return
        where = self._code.force_stop()
        if where is None:
            self._set_timer(self._executor.grace_seconds, self._on_grace_expired)
        elif self._exceeded_seconds is not None:
            self.end(None, StillRunning(time_limit_text(self._exceeded_seconds, where)))
        else:  # The result is unwanted, but the time limit still applies.
            self._exceeded_seconds = self._limit_seconds or _UNWANTED_SECONDS
            left = self._seconds_left(self._exceeded_seconds)
            if self.is_lost and not self.is_cancelled:  # Its task may be waiting for this slot.
                left = min(left, _UNWANTED_SECONDS)
            self._set_timer(left, self._on_grace_expired)

    # ------------------------------------------------------------ lending, on the worker's loop

    def _count_wait(self, ids: Sequence[UUID]) -> None:
        """Count the start of a wait for the tasks `ids`, or the end of one if `ids` is empty.

        An attempt that keeps waiting lends its slot to other tasks, until its last wait ends.
        """
        self._waits += 1 if ids else -1
        if ids and self._lending_timer is None:
            self._lending_timer = self._loop.call_later(_LEND_SECONDS, self._start_lending, ids)
        elif self._waits <= 0:
            self._stop_lending()

    def _start_lending(self, ids: Sequence[UUID]) -> None:
        """Lend the attempt's slot and its executor's capacity while it waits."""
        self._has_lent = True
        self._executor.lend(True)
        self._run.wait_for(ids)

    def _stop_lending(self) -> None:
        """Take back the slot that the attempt lent while it waited. This is idempotent."""
        if self._lending_timer is not None:
            self._lending_timer.cancel()
            self._lending_timer = None
        if self._has_lent:
            self._has_lent = False
            self._executor.lend(False)
            self._run.wait_for(())  # It no longer waits for any task.
