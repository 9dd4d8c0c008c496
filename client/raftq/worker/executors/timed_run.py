"""One run as the worker sees it: its time limit, and how it ended.

When the limit has passed, or nobody wants its result any more, the run's code is interrupted. If
that does not end it within a grace time, the executor insists: with a harder means, or with the
admission that there is none. Nothing that the run does from then on gains it time. What it returns
within the grace time is its result all the same.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Final
from uuid import UUID

from raftq.protocol.options import NewTask
from raftq.worker.errors import RunFailed, TimeLimitExceeded
from raftq.worker.errors.remote_error import RemoteError, type_name
from raftq.worker.executors.thread_bridge import ThreadBridge
from raftq.worker.executors.thread_interrupts import LimitReached, without_group
from raftq.worker.jobs.run_control import RunControl
from raftq.worker.runs.outcomes import RunCrashed, StillRunning
from raftq.worker.runs.run import Run, terms
from raftq.worker.tasks.context import Context
from raftq.worker.tasks.retry_rules import ALWAYS, RetryRules
from raftq.worker.tasks.task import Invocation

GRACE_SECONDS: Final = 5.0
"""How long code that was interrupted at its time limit may take to end."""
_CANCEL_GRACE_SECONDS: Final = 1.0
"""The same if the worker does not want its result any more: it is about to give the lease back."""
_TRY_SECONDS: Final = 0.01
"""Between two tries to interrupt code that cannot be interrupted where it is."""
_UNWANTED_SECONDS: Final = 60.0
"""How long code that nothing stops may go on without a time limit when its result is not wanted."""
_LEND_SECONDS: Final = 0.1
"""How long a run waits before it lends: most waits for what has ended are shorter."""
_OURS: Final = str(Path(__file__).parents[1])


class Interrupted(BaseException):
    """Raised in the code of a run that is to end. Not an Exception: tasks must not catch it."""


_STOPPED_BY: Final = frozenset(
    type_name(kind) for kind in (Interrupted, LimitReached, asyncio.CancelledError)
)
"""What a run has failed with that only did as it was told."""


def lend_nothing(_is_waiting: bool) -> None:
    """Of what runs have without a limit, nothing is lent."""


class Lending:
    """What one run lends while it waits. Belongs to the worker's loop.

    Args:
        run: The run.
        lend: Of its executor; called with True when it waits, and with False when it goes on.
    """

    def __init__(self, run: Run, lend: Callable[[bool], None]) -> None:
        self._run = run
        self._lend = lend
        self._waits = 0
        """Waits that are under way: coroutines of one run may wait beside each other."""
        self._timer: asyncio.TimerHandle | None = None
        self._has_lent = False

    def change(self, ids: Sequence[UUID]) -> None:
        """Take note of a wait for tasks, or, without any, of the end of one."""
        self._waits += 1 if ids else -1
        if ids and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_LEND_SECONDS, self._begin, ids)
        elif self._waits <= 0:
            self.end()

    def _begin(self, ids: Sequence[UUID]) -> None:
        self._has_lent = True
        self._lend(True)
        self._run.wait_for(ids)

    def end(self) -> None:
        """Take back what was lent; harmless when repeated."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._has_lent:
            self._has_lent = False
            self._lend(False)
            self._run.wait_for(())


class TimedRun:
    """Waits for one run. Its methods belong to the worker's loop, unless they say otherwise.

    Args:
        here: The way into the worker's loop.
        run: What is run.
        limit_seconds: How long it may take from `begin`; None is for ever.
        grace_seconds: How long it may take to end when it was interrupted.
        interrupt: Asks the code to end. Returns whether it was asked; if not, it is called again.
        insist: Called when the code has not ended in time, again and again. Returns where it is if
            nothing will stop it, or None if it was stopped harder.
        lend: Called with True when the run waits for other tasks, so that what it runs in may be
            doubled, and with False when it goes on.
    """

    def __init__(
        self,
        here: ThreadBridge,
        run: Run,
        limit_seconds: float | None,
        grace_seconds: float,
        interrupt: Callable[[], bool],
        insist: Callable[[], str | None],
        lend: Callable[[bool], None] = lend_nothing,
    ) -> None:
        self._loop = here.loop
        self._here = here
        self._run = run
        self._limit_seconds = limit_seconds
        self._grace_seconds = grace_seconds
        self._interrupt = interrupt
        self._insist = insist
        self._lend = lend
        self._lending: Lending | None = None
        self._deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._result: bytes | None = None
        self._error: BaseException | None = None
        self._is_over = False
        self._exceeded_seconds: float | None = None
        """The limit that has passed."""
        self.is_unwanted = False
        """Whether the worker does not want its result any more."""
        self.started: list[int] = []
        """Programs that it has started, where they are noted."""
        if limit_seconds is not None:
            self._timer = self._loop.call_later(limit_seconds, self._on_time)

    # ------------------------------------------------------------ for the code that runs

    @property
    def deadline(self) -> float | None:
        """See RunControl; safe on any thread."""
        return self._deadline

    @property
    def is_lost(self) -> bool:
        """See RunControl; safe on any thread."""
        return self._run.lost.is_set()

    @property
    def is_cancelled(self) -> bool:
        """See RunControl; safe on any thread."""
        return self._run.is_cancelled

    @property
    def interruption(self) -> type[BaseException]:
        """What is to be raised in the run's code first."""
        return Interrupted if self.is_unwanted else LimitReached

    def tell(self, progress: bytes) -> None:
        """See RunControl; safe on any thread."""
        self._here.call(partial(self._run.tell, progress))

    def wait_for(self, ids: Sequence[UUID]) -> None:
        """See RunControl; safe on any thread."""
        self._here.call(partial(self._wait_for, ids))

    def _wait_for(self, ids: Sequence[UUID]) -> None:
        self._lending = self._lending or Lending(self._run, self._lend)
        self._lending.change(ids)

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        """See RunControl; safe on any thread."""
        self._run.follow_up(tasks)

    def extend(self, seconds: float) -> None:
        """See RunControl; safe on any thread."""
        if not self._is_ending:
            self._limit_seconds = seconds
            self._deadline = time.monotonic() + seconds
            self._here.call(self._arm)

    def begin(self) -> None:
        """The run's time begins now; safe on any thread."""
        if self._limit_seconds is not None:
            self._deadline = time.monotonic() + self._limit_seconds

    def finish(self, result: bytes | None, error: BaseException | None) -> None:
        """The code has ended; safe on any thread."""
        self._here.call(lambda: self.end(result, error))

    # ------------------------------------------------------------ for the worker

    async def ended(self) -> bytes | None:
        """Wait for the run's end and return its result.

        Cancelling this interrupts the code, and waits all the same until it has ended. Cancelling
        it again waits no more: the process is about to end, which ends code that nothing else does.

        Raises:
            RunFailed: It took too long.
            StillRunning: It took too long and cannot be stopped.
            CancelledError: It was cancelled, and ended without a result.
            BaseException: What ended it.
        """
        was_cancelled = False
        while not self._is_over:
            try:
                await self._ended
            except asyncio.CancelledError:
                if was_cancelled:
                    raise
                self._ended = self._loop.create_future()
                if not self._is_over:
                    was_cancelled = True
                    self.is_unwanted = True
                    if self._exceeded_seconds is None:
                        self._tell_to_end(min(_CANCEL_GRACE_SECONDS, self._grace_seconds))
        if self._error is None:
            return self._result
        if was_cancelled and not isinstance(self._error, RunCrashed | StillRunning):
            raise asyncio.CancelledError
        raise self._error

    def end(self, result: bytes | None, error: BaseException | None) -> None:
        """The code has ended, or is given up; only the first end counts."""
        if self._is_over:
            return
        self._is_over = True
        self._result, self._error = result, error
        # They are called no more. Kept, they would hold the run that holds this: a cycle for each
        # task, and a third of the CPU of a busy worker went into the search for such garbage.
        self._interrupt, self._insist = _is_done, _nothing
        if self._lending is not None:
            self._lending.end()
        if self._exceeded_seconds is not None and error is not None and not _is_its_own(error):
            self._error = RunFailed(_time_text(self._exceeded_seconds, _where(error)))
        if self._timer is not None:
            self._timer.cancel()
        if not self._ended.done():
            self._ended.set_result(None)

    def begin_again(self) -> None:
        """The run could not go on, and not by its own fault: its limit counts from now."""
        if not (self._is_over or self.is_unwanted or self._exceeded_seconds is None):
            self._exceeded_seconds = None
            self.begin()
            self._arm()

    @property
    def _is_ending(self) -> bool:
        return self._exceeded_seconds is not None or self.is_unwanted

    def _wait(self, seconds: float, then: Callable[[], None]) -> None:
        """Do something later, instead of what was to be done."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(max(seconds, 0.0), then)

    def _arm(self) -> None:
        """Look again at the deadline, or after the whole limit if the run has not begun."""
        if self._is_over or self._is_ending or self._limit_seconds is None:
            return
        left = self._limit_seconds
        if self._deadline is not None:
            left = self._deadline - time.monotonic()
        self._wait(left, self._on_time)

    def _on_time(self) -> None:
        if self._deadline is None or self._deadline > time.monotonic():
            self._arm()
            return
        self._exceeded_seconds = self._limit_seconds
        self._tell_to_end(self._grace_seconds)

    def _tell_to_end(self, grace_seconds: float) -> None:
        """Interrupt the code, if need be at another moment, and see later whether it has ended."""
        if self._is_over:
            return
        if grace_seconds > 0 and not self._interrupt():
            self._wait(_TRY_SECONDS, partial(self._tell_to_end, grace_seconds - _TRY_SECONDS))
        elif not self._is_over:
            self._wait(grace_seconds, self._on_grace)

    def _on_grace(self) -> None:
        if self._is_over:
            return
        where = self._insist()
        if where is None:
            self._wait(self._grace_seconds, self._on_grace)
        elif self._exceeded_seconds is not None:
            self.end(None, StillRunning(_time_text(self._exceeded_seconds, where)))
        else:  # Nobody wants its result, but its time limit stands.
            self._exceeded_seconds = self._limit_seconds or _UNWANTED_SECONDS
            left = self._exceeded_seconds
            if self._deadline is not None:
                left = self._deadline - time.monotonic()
            self._wait(left, self._on_grace)


def _nothing() -> None:
    """What is left to be done to a run that has ended."""


def _is_done() -> bool:
    """The same, of what tells whether it was done."""
    return True


def make_context(run: Run, invocation: Invocation, control: RunControl) -> Context:
    """Return the context of a run."""
    return Context(
        UUID(bytes=run.task_id),
        invocation.task.name,
        run.queue,
        run.attempt,
        run.token,
        control,
        invocation.headers,
        invocation.task.app,
    )


def limit_seconds(invocation: Invocation) -> float | None:
    """Return how long an attempt may run."""
    return None if invocation.timeout_ms is None else invocation.timeout_ms / 1_000


def failed(error: BaseException, retrying: RetryRules = ALWAYS) -> RunFailed:
    """Return a failure with everything that can be told of an exception.

    `retrying` is what its task says about exceptions.

    The calls of its traceback that are the worker's own say nothing to the task's author.
    """
    error = without_group(error)
    calls = error.__traceback__
    while calls is not None and calls.tb_next is not None and _is_ours(calls):
        calls = calls.tb_next
    return RunFailed(RemoteError.of(error.with_traceback(calls)).text, *terms(error, retrying))


def _is_ours(calls: TracebackType) -> bool:
    path = calls.tb_frame.f_code.co_filename
    return path.startswith(_OURS) or path == contextlib.__file__


def _is_its_own(error: BaseException) -> bool:
    """Tell whether a run whose limit has passed failed with more to say than that."""
    if isinstance(error, StillRunning):
        return True
    return isinstance(error, RunFailed) and RemoteError.parse(error.text).type not in _STOPPED_BY


def is_of_time_limit(error: RunFailed) -> bool:
    """Tell whether a run has failed because it was stopped at its time limit."""
    return RemoteError.parse(error.text).type == type_name(TimeLimitExceeded)


def _time_text(seconds: float, where: str) -> str:
    message = f"the run was stopped at its time limit of {seconds:g} s"
    return RemoteError(type_name(TimeLimitExceeded), message, where).text


def _where(error: BaseException) -> str:
    """Return the traceback of what a run was ended with."""
    text = error.text if isinstance(error, RunFailed) else RemoteError.of(error).text
    return RemoteError.parse(text).traceback
