"""Tasks that are `async def`, on an event loop of their own.

The loop is not the worker's: code that blocks it delays the tasks on it, but no heartbeat, so that
their leases live and the worker can see what blocks, say so, and end it at its time limit.
"""

import asyncio
import contextlib
import logging
import signal
import threading
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from raftq.worker.errors import NotRunning
from raftq.worker.executors import started_programs
from raftq.worker.executors.thread_bridge import BatchedBridge, ThreadBridge
from raftq.worker.executors.thread_interrupts import Limited, interrupt_run, where_is
from raftq.worker.executors.timed_run import (
    GRACE_SECONDS,
    Interrupted,
    TimedRun,
    failed,
    limit_seconds,
    make_context,
)
from raftq.worker.runs.outcomes import GiveBack
from raftq.worker.runs.perform import aperform, closed_for_tasks, open_for_tasks
from raftq.worker.runs.run import Run
from raftq.worker.tasks.context import current
from raftq.worker.tasks.task import Invocation

_log = logging.getLogger(__name__)
_LOOK_SECONDS: Final = 1.0
"""How often the loop is asked for a sign of life, and how long it may take to give one."""
_CLOSE_SECONDS: Final = 3.0
"""How long the loop may take to end."""
_LATE_SECONDS: Final = 0.25
"""A loop that takes longer to cancel a run was blocked."""


class LoopExecutor:
    """Runs tasks on a loop in a thread of its own. Use it in `async with`.

    Args:
        here: The way into the worker's loop.
        grace_seconds: How long code may take to end when it was cancelled.
        close: Called on the loop before it ends, to close what tasks share on it.
    """

    def __init__(
        self,
        here: ThreadBridge,
        grace_seconds: float = GRACE_SECONDS,
        close: Callable[[], Coroutine[Any, Any, None]] | None = None,
    ) -> None:
        self._here = here
        self._grace_seconds = grace_seconds
        self._close = close
        self.loop: Final = asyncio.new_event_loop()
        started_programs.note_started(self.loop, _note_program)
        there = ThreadBridge(self.loop)
        self.there: Final = BatchedBridge(asyncio.get_running_loop(), there)
        self.back: Final = BatchedBridge(self.loop, here)
        self._thread = threading.Thread(target=self._work, name="raftq-loop", daemon=True)
        self._is_closing = False
        self._watchman: asyncio.Task[None] | None = None

    async def __aenter__(self) -> "LoopExecutor":
        self._thread.start()
        self._watchman = asyncio.create_task(self._watch_loop())
        return self

    async def __aexit__(self, *_: object) -> None:
        """End the loop, unless a task that blocks it keeps it from ending."""
        if self._watchman is not None:
            self._watchman.cancel()
            await asyncio.wait([self._watchman])
        self._is_closing = True
        self.there.call(self.loop.stop)
        deadline = time.monotonic() + _CLOSE_SECONDS
        while self._thread.is_alive() and time.monotonic() < deadline:
            await asyncio.sleep(0.005)

    @property
    def thread_id(self) -> int:
        """Of the loop's thread."""
        return self._thread.ident or 0

    async def run(self, run: Run, invocation: Invocation) -> bytes | None:
        """Run a task; see `TimedRun.ended` for what it raises."""
        started = _LoopRun(self, self._here, run, invocation, self._grace_seconds)
        self.there.call(started.start)
        try:
            return await started.watch.ended()
        finally:
            if started.programs:
                await started_programs.ended(started.programs, self._grace_seconds)

    def _work(self) -> None:
        asyncio.set_event_loop(self.loop)
        open_for_tasks(self.loop)
        while not self._is_closing:
            # What ends programs, like `sys.exit` in a coroutine that a task awaits with others,
            # ends that task, and leaves the loop behind it by the way.
            with contextlib.suppress(Interrupted, SystemExit, KeyboardInterrupt):
                self.loop.run_forever()
        closed_for_tasks(self.loop)
        with contextlib.suppress(Interrupted, SystemExit, RuntimeError, TimeoutError):
            _cancel_all(self.loop)
            if self._close is not None:
                self.loop.run_until_complete(asyncio.wait_for(self._close(), _LOOK_SECONDS))
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.loop.close()

    async def _watch_loop(self) -> None:
        """Say it when a task blocks the loop: once each time, with where it is."""
        while True:
            await asyncio.sleep(_LOOK_SECONDS)
            alive = asyncio.Event()
            self.there.call(partial(self._here.call, alive.set))
            try:
                async with asyncio.timeout(_LOOK_SECONDS):
                    await alive.wait()
            except TimeoutError:
                task = asyncio.current_task(self.loop)
                facts = {
                    "task_name": None if task is None else task.get_name(),
                    "advice": "a task that blocks belongs into a thread: make it a plain def",
                    "exception": where_is(self.thread_id),
                }
                _log.warning("loop_blocked", extra=facts)
                await alive.wait()


class _LoopRun:
    """One run on the loop."""

    def __init__(
        self,
        executor: LoopExecutor,
        here: ThreadBridge,
        run: Run,
        invocation: Invocation,
        grace_seconds: float,
    ) -> None:
        self._executor = executor
        self.watch = TimedRun(
            here, run, limit_seconds(invocation), grace_seconds, self._interrupt, self._insist
        )
        self._context = make_context(run, invocation, self.watch)
        self._run = run
        self._invocation = invocation
        self._limited: Limited[bytes | None] | None = None
        self._task: asyncio.Task[bytes | None] | None = None
        self._interrupted_at: float | None = None
        self._was_blocking = False
        """Whether it blocked the loop when it was interrupted."""
        self._was_cancelled = False
        self._may_insist = False
        """Whether it was only told of its time limit, and can be cancelled."""
        self._was_insisted = False
        self.programs: list[started_programs.Program] = []
        """What the run had started when it was cancelled."""

    def start(self) -> None:
        """Begin the run; called on its loop."""
        if self._interrupted_at is not None:
            self._finish(None, asyncio.CancelledError())
            return
        try:
            self._run.check_lease()
        except GiveBack as late:
            self._finish(None, late)
            return
        self.watch.begin()
        self._limited = limited = Limited(aperform(self._invocation, self._context))
        self._task = self._executor.loop.create_task(
            self._perform(limited), name=self._context.name
        )
        self._task.add_done_callback(self._on_ended)

    async def _perform(self, limited: Limited[bytes | None]) -> bytes | None:
        try:
            result = await limited
        except BaseException as error:
            raise failed(error, self._invocation.task.retrying) from None
        if self._task is not None and not self._task.cancelling():  # A turn of the loop sooner.
            self._task.remove_done_callback(self._on_ended)
            self._finish(result, None)
        return result

    def _on_ended(self, task: "asyncio.Task[bytes | None]") -> None:
        if task.cancelled():
            self._finish(None, asyncio.CancelledError())
        elif (error := task.exception()) is not None:
            self._finish(None, error)
        else:
            self._finish(task.result(), None)

    def _finish(self, result: bytes | None, error: BaseException | None) -> None:
        self._executor.back.call(partial(self.watch.end, result, error))

    def _interrupt(self) -> bool:
        self._interrupted_at = time.monotonic()
        self._was_blocking = self._is_blocking
        self._executor.there.call(self._cancel)
        return True

    def _cancel(self) -> None:
        """Cancel the run; called on its loop.

        If another run blocked the loop, this one had no chance to end in time: it gets a new one.
        """
        assert self._interrupted_at is not None
        is_late = time.monotonic() - self._interrupted_at > _LATE_SECONDS
        if is_late and not self._was_blocking and not self.watch.is_unwanted:
            self._executor.back.call(self.watch.begin_again)
        elif self._task is not None and self._limited is not None:
            self._was_cancelled = True
            self._limited.is_at_limit = self._may_insist = not self.watch.is_unwanted
            self._task.cancel()
            self.programs = started_programs.below(self.watch.started)
            started_programs.send(self.programs, signal.SIGTERM)

    def _cancel_harder(self) -> None:
        """Cancel a run that was told of its time limit; called on its loop."""
        if self._task is not None:
            self._task.cancel()

    @property
    def _is_blocking(self) -> bool:
        return self._task is not None and asyncio.current_task(self._executor.loop) is self._task

    def _insist(self) -> str | None:
        """Interrupt code that blocks the loop; whoever only ignores cancellation is not stopped."""
        task, limited, executor = self._task, self._limited, self._executor
        if task is None or limited is None or task.done():
            return None
        if not self._is_blocking:  # It may still wait for its turn, because another one blocks.
            if self._may_insist:
                self._may_insist = False
                executor.there.call(self._cancel_harder)
                return None
            return _where_waiting(limited.work) if self._was_cancelled else None
        if not self._was_insisted:
            self._was_insisted = True
            if interrupt_run(executor.thread_id, Interrupted):
                return None
        return where_is(executor.thread_id)


def _note_program(pid: int) -> None:
    """A program was started on the loop, by the task that runs there now or by a part of it."""
    with contextlib.suppress(NotRunning):
        control = current().control
        if isinstance(control, TimedRun):
            control.started.append(pid)


def _where_waiting(work: Coroutine[Any, Any, object]) -> str:
    """Return where a coroutine waits, down to the innermost one, as a traceback."""
    text = "Traceback (most recent call last):\n"
    waiting: object = work
    while (frame := getattr(waiting, "cr_frame", None)) is not None:
        code = frame.f_code
        text += f'  File "{code.co_filename}", line {frame.f_lineno}, in {code.co_name}\n'
        waiting = getattr(waiting, "cr_await", None)
    return text


def _cancel_all(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel what tasks left behind on the loop, and let it end."""
    left = asyncio.all_tasks(loop)
    for task in left:
        task.cancel()
    if left:
        loop.run_until_complete(asyncio.wait(left, timeout=_LOOK_SECONDS))
