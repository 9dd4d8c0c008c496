"""Runs attempts in a test, and calls their functions where a worker would use an executor.

An attempt is decoded and settled by the same code as on a worker.
`calls_of` decides which calls give attempts their outcomes. Batches are bisected as on a worker.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Final, TypeAlias, cast
from uuid import UUID

from msgspec import structs

from raftq.app.errors import (
    CancelRequested,
    LimitReached,
    RunFailed,
    Suspended,
    TimeLimitExceeded,
    UndecodableValue,
    UnreadablePayload,
)
from raftq.app.errors.frozen import contextmanager
from raftq.app.errors.groups import leaves
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.app_attempts import (
    UNREADABLE,
    apply_retry_rules,
    complete_call,
    decode_call,
    encode_stop,
    encode_success,
    limit_seconds,
    make_context,
    prepare_run,
    resolve_prepared,
)
from raftq.app.execution.bisection import Bisection
from raftq.app.execution.interrupting import Limited, interrupt_run
from raftq.app.execution.outcomes import (
    Interrupted,
    LeaseEnded,
    RequeueTask,
    RunStopped,
    after_time_limit,
    failed,
)
from raftq.app.execution.perform import aperform, perform
from raftq.app.execution.run import Run, success, with_retry_delay
from raftq.app.execution.settlements import (
    failure_for_rejection,
    log_unread_signals,
    outcome_after_feed,
    outcome_of,
    rejected_wait,
)
from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.app.jobs.thread_contexts import isolated_context
from raftq.app.serialization import envelope
from raftq.app.tasks.batch import BatchCall, BatchTask, LeasedItem, decode_outcomes
from raftq.app.tasks.task import Invocation, Task
from raftq.app.testing.memory_access import AppUnderTest, LeaseSource, MemoryCluster
from raftq.app.testing.records import RunRecord
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.leases import Settlement, settling_method
from raftq.client.methods.base import single
from raftq.protocol.commands import FailItem, RequeueItem, SuspendItem
from raftq.protocol.errors import RaftqError, RequestError, TaskCancelled
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import LeasedTask, SettledTask
from raftq.protocol.wire.encoded import SERIALIZER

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


class InlineAttempt:
    """A lease that the test's worker holds. Call `fetch`, `read`, `end` and `record`, in order."""

    task: Task[..., Any]
    invocation: Invocation
    """This is only set if `read` has decoded the arguments."""
    _extras: envelope.Extras
    """Those of the call after the App's codecs have decoded it, and before it is completed."""

    def __init__(self, app: AppUnderTest, cluster: MemoryCluster, lease: LeasedTask) -> None:
        self._app = app
        self._cluster = cluster
        self.lease: Final = lease
        self.run: Final = Run._of(lease)
        self.run.tell = partial(cluster.report_progress, lease)
        self.is_forced = False
        self.dies_after_step = False
        """Whether the worker crashes as soon as the function has recorded a new step."""
        self.failure: FailItem | None = None
        """The failure that `record` has sent, if any."""
        self._undecodable: UndecodableValue | None = None
        self._stored: bytes | None = None
        self._error: BaseException | None = None
        self._ending: BaseException | None = None

    async def fetch(self, client: AsyncClient) -> None:
        """Fetch the parts of the call that are not in the lease."""
        try:
            packed = envelope.unpack(self.run.payload)
            if packed.extras.serializer == SERIALIZER:
                packed = await decode_call(self._app._codecs, self.run, packed)
            self._extras = packed.extras
            await complete_call(self._app, client, self.run, packed)
        except UndecodableValue as error:
            self._undecodable = error
        except UNREADABLE:
            pass  # `read` raises the same error, on the test's thread.
        except RequeueTask as requeue:
            self._ending = requeue
        except RunFailed as failure:
            self._error, self._ending = failure.__cause__, failure

    def read(self) -> None:
        """Decode the call. That fails the attempt if no version of the App could do it.

        Raises:
            InvalidRequest: A worker would leave the task to a newer one. The lease is still held.
        """
        if self._undecodable is not None:
            raise UnreadablePayload(self._undecodable.message)
        packed = envelope.unpack(self.run.payload)
        self.task, self.run.name = self._app._resolve_task(packed), packed.name
        if self.has_ended:
            return
        takes_results = self._extras.takes is not None
        try:
            self.invocation = prepare_run(self._app, self.run, packed, takes_results)
        except RunFailed as failure:
            self._error, self._ending = failure.__cause__, failure

    @property
    def has_ended(self) -> bool:
        """Whether the attempt has failed or stopped, which it may do before its function runs."""
        return self._ending is not None

    def fail(self, error: BaseException) -> None:
        """Fail the attempt without running the function."""
        self.is_forced = True
        self.end(None, error, failed(error, self.task._retrying, self.run.secrets))

    def end(
        self, stored: bytes | None, error: BaseException | None, ending: BaseException | None
    ) -> None:
        """Take the outcome of the function. See `InlineCall` for the two exceptions."""
        self._stored, self._error, self._ending = stored, error, ending
        if isinstance(ending, RunFailed):
            apply_retry_rules(ending, self.run, self.invocation, self._extras)

    async def record(self, client: AsyncClient) -> RunRecord:
        """Report the outcome to the cluster."""
        if self._ending is None and self.invocation.is_check:
            try:
                await resolve_prepared(client, self.run, self.invocation, self._stored)
            except LeaseEnded:
                return await self.record_without_lease(client)
            except RunFailed as failure:
                self._error, self._ending = failure.__cause__, failure
        stored = await self._encode_outcome() if self._app._codecs.is_active else self._stored
        if (feed := self.run._feed) is not None:
            feed.is_closed = True
            with suppress(RequestError):  # It is in `feed.error`.
                await feed.flush(client)
        outcome = outcome_after_feed(self.run, self._outcome(stored))
        return self.recorded(await self._settle(client, outcome))

    async def record_without_lease(self, client: AsyncClient) -> RunRecord:
        return self.recorded((await client.task(self.run.task_id)).state)

    async def _encode_outcome(self) -> bytes | None:
        """Apply the App's codecs to the outcome. Return the result of a success, or else None.

        If a codec fails, that failure becomes the outcome of the attempt.
        """
        try:
            if self._ending is None:  # The function has returned, and `_stored` is its result.
                return await encode_success(self._app._codecs, self.run, self._stored)
            if isinstance(self._ending, RunStopped):
                self._ending = await encode_stop(self._app._codecs, self.run, self._ending)
        except RunFailed as failure:
            self._stored, self._error, self._ending = None, failure.__cause__, failure
        return None

    def _outcome(self, stored: bytes | None) -> Settlement:
        run, ending = self.run, self._ending
        if self._cluster.lease_error(run.task_id, run.token):
            return RequeueItem(run.token)  # This releases what a cancelled task holds.
        if ending is None:
            return success(run, stored)
        is_stopped = isinstance(ending, RunStopped) and ending.suspension is None
        if is_stopped and self.dies_after_step and run.has_new_steps:
            self.is_forced = True
            return FailItem(run.token, f"crashed: {ending}", delay_ms=0, is_crash=True)
        return outcome_of(run, ending)

    async def _settle(self, client: AsyncClient, item: Settlement) -> TaskState | None:
        """End the lease and return the task's state, or None if the lease had already ended."""
        if isinstance(item, FailItem):
            item = self.failure = with_retry_delay(self.run, item)
        reply = None
        try:
            (reply,) = await settling_method(client, item)([item])
            log_unread_signals(self.run, reply)
            return single([reply])
        except RaftqError as error:
            reply = reply or SettledTask(None, error.code)
            if (failure := failure_for_rejection(item, reply)) is None:
                if self._cluster.lease_error(self.run.task_id, self.run.token):
                    return None
                raise
            self._error = rejected_wait(item, reply) if isinstance(item, SuspendItem) else error
            self._ending = RunFailed(failure.error)
        return await self._settle(client, failure)

    def recorded(self, state: TaskState | None) -> RunRecord:
        return RunRecord(
            UUID(bytes=self.run.task_id),
            self.task,
            self.run.attempt,
            state,
            self._error,
            self.is_forced,
            self._stored,
            self._ending.wait_name if isinstance(self._ending, RunStopped) else None,
        )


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
            error = buffer.apply_reply(self._cluster.write_feed(batch), last_position)
            if error is not None:  # The buffer keeps a rejection, or the batch after an outage.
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
            limited.is_at_limit = kind is LimitReached  # If so, the cancellation raises that.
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
            call.context._journal.recorder.simulates_crash_after_step = True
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
