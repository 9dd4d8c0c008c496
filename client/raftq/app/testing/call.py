"""Calls a task's function in a test, where a worker would use an executor.

`calls_of` decides which calls give attempts their outcomes. Batches are bisected as on a worker.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Final, TypeAlias, cast
from uuid import UUID

from msgspec import structs

from raftq.app.errors import CancelRequested, LimitReached, RunFailed, Suspended, TimeLimitExceeded
from raftq.app.errors.groups import leaves
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.app_attempts import limit_seconds, make_context
from raftq.app.execution.bisection import Bisection
from raftq.app.execution.outcomes import Interrupted, RunStopped, after_time_limit, failed
from raftq.app.execution.perform import Limited, aperform, interrupt_run, perform
from raftq.app.execution.run import Run
from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.app.jobs.thread_contexts import isolated_context
from raftq.app.serialization import envelope
from raftq.app.tasks.batch import BatchCall, BatchTask, LeasedItem, decode_outcomes
from raftq.app.tasks.task import Invocation
from raftq.app.testing.attempt import InlineAttempt
from raftq.app.testing.memory_access import AppUnderTest, LeaseSource
from raftq.protocol.errors import TaskCancelled
from raftq.protocol.options import NewTask

_FAILURES: Final = (
    Exception,
    SystemExit,
    asyncio.CancelledError,
    Suspended,
    CancelRequested,
    Interrupted,
)
"""The exceptions that fail an attempt. Others, such as Ctrl-C and `pytest.fail`, end the test."""
_POLL_SECONDS: Final = 0.005
NewCall: TypeAlias = Callable[[Sequence[Run], Invocation], "InlineCall"]


class InlineControl:
    """The `RunControl` of one call for `runs`. It reads their leases, and can interrupt it."""

    def __init__(self, cluster: LeaseSource, runs: Sequence[Run], limit: float | None) -> None:
        self._cluster = cluster
        self._runs = runs
        self._limit_seconds = limit
        self.deadline = None if limit is None else time.monotonic() + limit
        self._final_errors: set[str | None] = set()
        self.is_unwanted = False
        self.exceeded_seconds: float | None = None
        """The time limit at which the call was interrupted, if any."""

    @property
    def is_lost(self) -> bool:
        return None not in self._lease_errors()

    @property
    def is_cancelled(self) -> bool:
        return self._lease_errors() == {TaskCancelled.code}

    def _lease_errors(self) -> set[str | None]:
        errors = (self._cluster.lease_error(run.task_id, run.token) for run in self._runs)
        return self._final_errors or set(errors)

    def close(self) -> None:
        """Keep the present state, because a lease that the worker settles is not lost."""
        self._final_errors = self._lease_errors()

    def extend(self, seconds: float) -> None:
        if self.exceeded_seconds is None:
            self._limit_seconds, self.deadline = seconds, time.monotonic() + seconds

    def wait_for(self, ids: Sequence[UUID]) -> None:
        """Do nothing: a test runs one task at a time, so there is no slot to release."""

    def tell(self, progress: bytes) -> None:
        for run in self._runs:
            run.tell(progress)

    def send_feed(self, buffer: FeedBuffer) -> None:
        """Write the entries at once, so that a test never has to wait for them."""
        self._runs[0]._feed = buffer
        while (pending := buffer.next_batch()) is not None:
            batch, last_position = pending
            error = buffer.take_reply(self._cluster.write_feed(batch), last_position)
            if error is not None:
                return

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        self._runs[0].follow_up(tasks)

    @contextmanager
    def watched(self, interrupt: Callable[[type[BaseException]], bool]) -> Generator[None]:
        """Interrupt the block once, at its time limit or when its leases have ended.

        `interrupt` is called on another thread, and is called again if it returns False.
        """
        has_ended = threading.Event()

        def watch() -> None:
            while not has_ended.wait(_POLL_SECONDS):
                if (kind := self._due_interruption()) is not None and interrupt(kind):
                    return

        watcher = threading.Thread(target=watch, name="raftq-time-limit", daemon=True)
        watcher.start()
        try:
            yield
        finally:
            has_ended.set()
            watcher.join()

    def _due_interruption(self) -> type[BaseException] | None:
        """Return the exception for a lost lease or a passed deadline, and record that cause."""
        if self.is_lost:
            self.is_unwanted = True
            return Interrupted
        if self.deadline is not None and self.deadline <= time.monotonic():
            self.exceeded_seconds = self._limit_seconds
            return LimitReached
        return None


class InlineCall:
    """One call of a function, for one attempt or for the attempts of a batch (`runs`)."""

    def __init__(
        self,
        app: AppUnderTest,
        cluster: LeaseSource,
        is_interruptible: bool,
        runs: Sequence[Run],
        invocation: Invocation,
    ) -> None:
        self._is_interruptible = is_interruptible
        self.invocation: Final = invocation
        self.control: Final = InlineControl(cluster, runs, limit_seconds(invocation))
        # A shared task belongs to the newest App, which need not be the one under test.
        self.context: Final = structs.replace(
            make_context(runs[0], invocation, self.control), app=app
        )
        self.result: bytes | None = None
        self.error: BaseException | None = None
        """What the function raised, unless it only unwound to be suspended or requeued."""
        self.ending: BaseException | None = None
        """What an executor would raise."""

    def run(self, runner: asyncio.Runner) -> None:
        """Run the function on this thread, using the runner's loop for a coroutine."""
        if not self.invocation.task.is_async:
            isolated_context().run(self._perform)
            return
        try:
            with suppress(asyncio.CancelledError):
                runner.run(self._aperform(), context=isolated_context())
        except SystemExit as error:  # In another asyncio task, it breaks out of the loop.
            self._on_error(error)

    async def arun(self) -> None:
        """Run a coroutine on this loop, or any other function in a thread, as a worker does."""
        test = asyncio.current_task()
        assert test is not None
        cancellations = test.cancelling()
        is_async = self.invocation.task.is_async
        work = self._aperform() if is_async else asyncio.to_thread(self._perform)
        try:
            await asyncio.create_task(work, context=isolated_context())
        except asyncio.CancelledError:
            if test.cancelling() > cancellations:
                raise  # The test itself was cancelled, and has passed that on.

    def _perform(self) -> None:
        try:
            with self._watched(partial(interrupt_run, threading.get_ident())):
                self.result = perform(self.invocation, self.context)
        except BaseException as error:
            self._on_error(error)
        finally:
            self.control.close()

    async def _aperform(self) -> None:
        """Await the function and keep its result or error. An interruption cancels it."""
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        limited = Limited(aperform(self.invocation, self.context))

        def interrupt(kind: type[BaseException]) -> bool:
            limited.is_at_limit = kind is LimitReached
            loop.call_soon_threadsafe(task.cancel)
            return True

        try:
            with self._watched(interrupt):
                self.result = await limited
        except BaseException as error:
            self._on_error(error)
            if isinstance(error, asyncio.CancelledError):
                raise  # It may come from Ctrl-C or from the test, which the caller can find out.
        finally:
            self.control.close()

    def _watched(
        self, interrupt: Callable[[type[BaseException]], bool]
    ) -> AbstractContextManager[None]:
        return self.control.watched(interrupt) if self._is_interruptible else nullcontext()

    def _on_error(self, error: BaseException) -> None:
        secrets = self.invocation.secrets
        if isinstance(error, RunStopped):
            self.ending = error
        elif all(isinstance(leaf, _FAILURES) for leaf in leaves(error)):
            self.error, self.ending = error, failed(error, self.invocation.task._retrying, secrets)
        else:
            raise error
        if (seconds := self.control.exceeded_seconds) is not None:
            ending = after_time_limit(self.ending, seconds, secrets)
            if ending is not self.ending:
                # The interrupt is no Exception, so `run_pending` must not raise it in the test.
                self.error = TimeLimitExceeded(RemoteError.parse(str(ending)).message)
                self.error.__cause__, self.ending = error, ending


def calls_of(attempts: Sequence[InlineAttempt], new_call: NewCall) -> Iterator[InlineCall]:
    """Yield what to run so that every attempt gets an outcome. Run each before taking the next."""
    batches: dict[tuple[object, int | None], list[InlineAttempt]] = {}
    for attempt in attempts:
        if attempt.has_ended:
            continue
        if isinstance(attempt.task, BatchTask):
            key = attempt.invocation.task, attempt.invocation.timeout_ms
            batches.setdefault(key, []).append(attempt)
            continue
        call = new_call([attempt.run], attempt.invocation)
        if attempt.dies_after_step:
            call.context._journal.recorder.dies_after_step = True
        yield call
        attempt.end(call.result, call.error, call.ending)
    for batch in batches.values():
        yield from _batch_calls(batch, new_call)


def _batch_calls(batch: list[InlineAttempt], new_call: NewCall) -> Iterator[InlineCall]:
    task = cast("BatchTask[Any, Any]", batch[0].task)
    search = Bisection(batch)
    for part in search:
        runs = [attempt.run for attempt in part]
        items = BatchCall(
            task,
            [LeasedItem(run.payload, run.task_id, run.attempt, run.token) for run in runs],
            [task._read(envelope.unpack(run.payload), run.queue) for run in runs],
        )
        call = new_call(runs, items.invocation())
        yield call
        if not isinstance(failure := call.ending, RunFailed):
            search.succeeded()
            for position, outcome in enumerate(decode_outcomes(call.result)):
                part[position].end(outcome.result, items.errors.get(position), outcome.failure())
            continue
        culprits, abandoned = search.failed(part, RemoteError.parse(failure.text).type)
        for attempt in culprits:
            own = RunFailed(failure.text, failure.delay_ms, failure.is_final)
            attempt.end(None, call.error, own)
        for attempt in abandoned:
            attempt.end(None, call.error, RunFailed(failure.text))
