"""The `Testing` context manager that `app.testing()` returns."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack
from datetime import datetime
from functools import partial
from typing import Any, ClassVar, Final, Self, TypeAlias, cast

from msgspec import structs

from raftq.app.codecs.payloads import decode_payload
from raftq.app.codecs.pipeline import Codecs
from raftq.app.execution.settlements import call_failed_hooks
from raftq.app.hooks.lifespan import open_in_worker
from raftq.app.jobs.connections import Connections
from raftq.app.jobs.run_control import current_run
from raftq.app.serialization import envelope
from raftq.app.tasks.batch import batch_queues
from raftq.app.tasks.limits import declared_limits, sync_limits
from raftq.app.tasks.task import AppView, Task
from raftq.app.testing.call import InlineAttempt, InlineCall, calls_of
from raftq.app.testing.clock import VirtualClock
from raftq.app.testing.memory_access import AppUnderTest, MemoryAccess, open_cluster
from raftq.app.testing.records import EnqueuedCall, RunRecord
from raftq.client.arguments.error_messages import did_you_mean
from raftq.client.arguments.times import Duration, milliseconds
from raftq.client.async_client import AsyncClient, now_ms
from raftq.client.blocking_client import Client
from raftq.common.asyncio_internals import running_loop
from raftq.protocol import limits
from raftq.protocol.commands import RequeueItem
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import LeasedTask
from raftq.protocol.topics import is_copy

_log = logging.getLogger(__name__)
_WORKER: Final = "testing"
_ALIVE_SECONDS: Final = limits.LEASE_MS_MAX / 1_000
"""The longest lease, so that a running attempt keeps it when the test advances the clock."""
_DYING_SECONDS: Final = limits.LEASE_MS_DEFAULT / 1_000
RUNS_MAX: Final = 10_000
"""The limit of one `run_pending`, which stops tasks that enqueue each other forever."""
TaskOrName: TypeAlias = Task[..., Any] | str


class Testing:
    """Runs an App on an in-memory cluster whose worker and clock the test controls.

    Use it in `with` or `async with`. Inside the block, the App uses the in-memory cluster on every
    thread and loop, and never the network. Tasks only run in `run_one` and `run_pending`, and time
    only passes in `advance`.

    Membership requests are rejected. A lease request that waits times out on either the virtual or
    the real clock. The manual's page on testing lists the other differences from a cluster.

    Example:
        >>> app = App()
        >>> @app.task(backoff="1m")
        ... def send(address: str) -> None: ...
        >>> with app.testing() as testing:
        ...     job = send.enqueue("a@example.org")
        ...     testing.fail_next(ConnectionError)
        ...     print(testing.run_one().state)
        ...     testing.advance("1m")
        ...     print(testing.run_one().state)
        scheduled
        done

    Args:
        app: The App under test.
        start: The initial wall time, with a time zone. Defaults to the current time.
        realistic: Whether to do the rest of a worker's job too: register limits, schedules and
            bindings, apply the App's default backoff, call the `working` and `failed` hooks, and
            interrupt attempts that are cancelled or reach their time limit. Defaults to False.
    """

    __test__: ClassVar = False  # Stop pytest from collecting this class.

    def __init__(
        self, app: AppUnderTest, start: datetime | None = None, *, realistic: bool = False
    ) -> None:
        if start is not None and start.tzinfo is None:
            raise InvalidRequest(f"start is {start}; it needs a time zone, such as tzinfo=UTC")
        start_ms = now_ms() if start is None else int(start.timestamp() * 1_000)
        self._app: Final = app
        self.app: Final = cast(AppView, app)
        """The App under test."""
        self._cluster: Final = open_cluster(start_ms)
        self._live_codecs: Final = app._codecs
        self._codecs: Final = app._codecs.in_memory()
        self._access = MemoryAccess(self._cluster, self._codecs)
        self._live: Connections | None = None
        """The App's real connections, while the test replaces them."""
        self._runner: asyncio.Runner | None = None
        self._new_call: Final = partial(InlineCall, app, self._cluster, realistic)
        self._is_realistic: Final = realistic
        self._lifespan: Final = AsyncExitStack()
        """Holds the contexts of the `working` hooks."""
        self._failures: list[tuple[str | None, BaseException]] = []
        self._crashes_after_steps = False

    # ------------------------------------------------------------ entering and exiting

    def __enter__(self) -> Self:
        self._activate()
        if self._is_realistic:
            try:
                if running_loop() is not None:
                    raise InvalidRequest(
                        "a loop runs here: enter a realistic test with `async with`"
                    )
                self._runner = asyncio.Runner()
                self._runner.run(self._start_worker())
            except BaseException:
                self.__exit__()
                raise
        return self

    def __exit__(self, *_error: object) -> None:
        try:
            if self._is_realistic and self._runner is not None:
                self._runner.run(self._lifespan.aclose())
        finally:
            self._deactivate()
            if self._runner is not None:
                self._runner.close()
                self._runner = None
            self._access.close()

    async def __aenter__(self) -> Self:
        self._activate()
        if self._is_realistic:
            try:
                await self._start_worker()
            except BaseException:
                await self.__aexit__()
                raise
        return self

    async def __aexit__(self, *_error: object) -> None:
        try:
            await self._lifespan.aclose()
        finally:
            self._deactivate()
            if self._runner is not None:
                await asyncio.to_thread(self._runner.close)
                self._runner = None
            await self._access.aclose()

    async def _start_worker(self) -> None:
        """Do what a worker does before its first lease. This runs on the loop of async tasks."""
        hooks = open_in_worker(self._app.hooks, asyncio.get_running_loop())
        await self._lifespan.enter_async_context(hooks)
        limits = declared_limits(self._app.tasks.values(), spread=self._app.spread)
        await sync_limits(await self._access.client(), limits)
        self._app.sync_schedules()
        self._app.sync_bindings()

    def _activate(self) -> None:
        if self._live is not None or not self._app._access.is_live:
            raise InvalidRequest("this App is in testing mode already; enter it only once")
        if current_run.get() is not None:
            raise InvalidRequest("testing mode cannot be entered inside a running task")
        self._live, self._app._access = self._app._access, self._access
        self._app._codecs = self._codecs

    def _deactivate(self) -> None:
        if self._live is not None:
            self._app._access, self._live = self._live, None
            self._app._codecs = self._live_codecs

    def _check_running(self) -> None:
        if self._live is None:
            raise InvalidRequest("testing mode is not active; use it in `with`")

    # ------------------------------------------------------------ time

    @property
    def clock(self) -> VirtualClock:
        """The cluster's time: `clock.now` and `clock.elapsed`."""
        return self._cluster.clock

    def advance(self, duration: Duration) -> None:
        """Advance the clock, so that scheduled tasks become ready and leases and outcomes expire.

        Each timer fires at its own due time along the way. No task is run.
        """
        self._check_running()
        self._cluster.advance(milliseconds(duration))

    # ------------------------------------------------------------ running

    def run_one(self, *, queue: str | None = None) -> RunRecord | None:
        """Run the next ready task on this thread and return its record, or None if there is none.

        Arguments and results are serialized as on a worker. An exception from the function is
        recorded, not raised. An item of a batch task runs as a batch of one.

        Args:
            queue: Only run a task from this queue. Defaults to all queues.

        Raises:
            InvalidRequest: The App cannot decode the task, or the task is an `async def` and an
                event loop is running (use `arun_one`).
        """
        attempt = self._access.run(lambda client: self._take(client, queue, _ALIVE_SECONDS))
        return None if attempt is None else self._run([attempt])[0]

    async def arun_one(self, *, queue: str | None = None) -> RunRecord | None:
        """Async version of `run_one`. An `async def` runs on this loop, and a `def` in a thread."""
        attempt = await self._take(await self._access.client(), queue, _ALIVE_SECONDS)
        return None if attempt is None else (await self._arun([attempt]))[0]

    def run_pending(self, *, queue: str | None = None, fail_fast: bool = True) -> list[RunRecord]:
        """Run tasks until none is ready, including new tasks and retries, and return the records.

        The ready items of a batch task run together, up to its `size` and regardless of its `wait`.
        Each item has a record of its own.

        Args:
            queue: Only run tasks from this queue. Defaults to all queues.
            fail_fast: Whether to raise an exception that makes a task dead, unless it came from
                `fail_next`. Defaults to True.

        Raises:
            InvalidRequest: See `run_one`. It is also raised after 10,000 attempts.
        """
        records: list[RunRecord] = []
        while attempts := self._access.run(lambda client: self._take_batch(client, queue)):
            for record in self._run(attempts):
                _add_record(records, record, fail_fast)
        return records

    async def arun_pending(
        self, *, queue: str | None = None, fail_fast: bool = True
    ) -> list[RunRecord]:
        """Async version of `run_pending`."""
        records: list[RunRecord] = []
        while attempts := await self._take_batch(await self._access.client(), queue):
            for record in await self._arun(attempts):
                _add_record(records, record, fail_fast)
        return records

    def fail_next(
        self, error: BaseException | type[BaseException], *, task: TaskOrName | None = None
    ) -> None:
        """Make the next attempt raise `error` instead of running. Each call affects one attempt.

        Args:
            error: An exception or an exception class.
            task: Only affect an attempt of this task. Defaults to any task.
        """
        made = error() if isinstance(error, type) else error
        self._failures.append((None if task is None else self._name(task), made))

    def crash_after_every_step(self, is_enabled: bool = True) -> None:
        """From now on, kill the worker whenever a task has recorded a durable step.

        The task counts a crash and is ready again at once, and the clock does not move. Each step
        is therefore followed by a replay, which exposes side effects outside of steps.

        Args:
            is_enabled: False ends this. Defaults to True.
        """
        self._crashes_after_steps = is_enabled

    def kill_worker(self, *, queue: str | None = None, after_run: bool = False) -> RunRecord:
        """Simulate a worker that leases the next ready task and dies.

        The clock advances until the lease expires. The task then counts a crash and is ready again,
        unless it has reached `max_crashes`.

        Args:
            queue: Only take a task from this queue. Defaults to all queues.
            after_run: Whether the function runs first, so that only its outcome is lost. Defaults
                to False.

        Raises:
            InvalidRequest: No task is ready.
        """
        taken = self._access.run(lambda client: self._take(client, queue, _DYING_SECONDS))
        attempt = _victim(taken)
        if after_run:
            for call in calls_of([attempt], self._new_call):
                self._perform(call)
        self._cluster.advance(attempt.lease.lease_ms)
        return self._access.run(attempt.record_without_lease)

    async def akill_worker(self, *, queue: str | None = None, after_run: bool = False) -> RunRecord:
        """Async version of `kill_worker`."""
        client = await self._access.client()
        attempt = _victim(await self._take(client, queue, _DYING_SECONDS))
        if after_run:
            for call in calls_of([attempt], self._new_call):
                await call.arun()
        self._cluster.advance(attempt.lease.lease_ms)
        return await attempt.record_without_lease(client)

    # ------------------------------------------------------------ inspecting

    def enqueued(self, task: TaskOrName | None = None) -> list[EnqueuedCall]:
        """Return all calls that were enqueued so far, or only those of `task`, in order.

        Raises:
            InvalidRequest: The App has no such task, or cannot decode an enqueued payload.
        """
        name = None if task is None else self._name(task)
        calls = [
            EnqueuedCall._of(queue, new, self._app._read_packed(_call_of(new, self._codecs)))
            for queue, new in self._cluster.enqueued
        ]
        return [call for call in calls if name is None or call.name == name]

    def client(self) -> Client:
        """Return a blocking client of the in-memory cluster. The caller must close it."""
        return self._cluster.client()

    def async_client(self) -> AsyncClient:
        """Return an async client of the in-memory cluster. The caller must close it."""
        return self._cluster.async_client()

    # ------------------------------------------------------------ one attempt

    async def _take(
        self, client: AsyncClient, queue: str | None, lease_seconds: float
    ) -> InlineAttempt | None:
        self._check_running()
        ready = [name for name in self._cluster.ready_queues() if queue in (None, name)]
        if not ready:
            return None
        leases = await client.lease(
            ready[: limits.QUEUES_PER_LEASE_MAX],
            worker=_WORKER,
            lease=lease_seconds,
            takes_failures=True,
        )
        return await self._attempt(client, leases[0]) if leases else None

    async def _take_batch(self, client: AsyncClient, queue: str | None) -> list[InlineAttempt]:
        """Lease the next task and, if its queue belongs to a batch task, the rest of its batch."""
        first = await self._take(client, queue, _ALIVE_SECONDS)
        if first is None:
            return []
        task = batch_queues(self._app.tasks).get(first.lease.queue)
        if task is None or task._batching.size == 1:
            return [first]
        others = await client.lease(
            first.lease.queue, worker=_WORKER, count=task._batching.size - 1, lease=_ALIVE_SECONDS
        )
        return [first, *[await self._attempt(client, other) for other in others]]

    async def _attempt(self, client: AsyncClient, lease: LeasedTask) -> InlineAttempt:
        attempt = InlineAttempt(self._app, self._cluster, lease)
        if self._is_realistic:
            attempt.run.pause_ms = self._app._pause_ms
        await attempt.fetch(client)
        return attempt

    def _run(self, attempts: Sequence[InlineAttempt]) -> list[RunRecord]:
        try:
            for call in self._calls(attempts):
                self._perform(call)
        except BaseException:  # A mistake in the test or an interrupt, not a task failure.
            self._access.run(lambda client: _requeue(client, attempts))
            raise
        records = [self._access.run(attempt.record) for attempt in attempts]
        if self._is_realistic:
            self._report_failures(attempts, records, self._complete)
        return records

    async def _arun(self, attempts: Sequence[InlineAttempt]) -> list[RunRecord]:
        client = await self._access.client()
        try:
            for call in self._calls(attempts):
                await call.arun()
        except BaseException:
            await _requeue(client, attempts)
            raise
        records = [await attempt.record(client) for attempt in attempts]
        if self._is_realistic:
            complete = partial(_complete_on, asyncio.get_running_loop())
            await asyncio.to_thread(self._report_failures, attempts, records, complete)
        return records

    def _report_failures(
        self,
        attempts: Sequence[InlineAttempt],
        records: Sequence[RunRecord],
        complete: Callable[[Coroutine[Any, Any, object]], object],
    ) -> None:
        """Call the `failed` hooks, except for attempts that lost their lease and have no state."""
        for attempt, record in zip(attempts, records, strict=True):
            if attempt.failure is not None and record.state is not None:
                is_last = record.state is TaskState.DEAD
                call_failed_hooks(self._app.hooks, attempt.run, attempt.failure, is_last, complete)

    def _complete(self, call: Coroutine[Any, Any, object]) -> object:
        """Await an async `failed` hook for a blocking method."""
        if self._runner is None or running_loop() is not None:
            call.close()
            raise InvalidRequest("a `failed` hook is async def: await arun_one or arun_pending")
        return self._runner.run(call)

    def _calls(self, attempts: Sequence[InlineAttempt]) -> Iterator[InlineCall]:
        """Decode the attempts, inject the faults that the test asked for, and plan the calls."""
        for attempt in attempts:
            attempt.read()
            attempt.dies_after_step = self._crashes_after_steps
            for index, (name, error) in enumerate(self._failures):
                if name in (None, attempt.task.name) and not attempt.has_ended:
                    del self._failures[index]
                    attempt.fail(error)
                    break
        return calls_of(attempts, self._new_call)

    def _perform(self, call: InlineCall) -> None:
        if self._runner is None:
            self._runner = asyncio.Runner()
        if (task := call.invocation.task).is_async and running_loop() is not None:
            raise InvalidRequest(
                f"task {task.name!r} is async def and a loop runs here: "
                "await arun_one, arun_pending or akill_worker"
            )
        call.run(self._runner)

    def _name(self, task: TaskOrName) -> str:
        name = task if isinstance(task, str) else task.name
        if name not in self._app.tasks:
            near = did_you_mean(name, self._app.tasks)
            raise InvalidRequest(f"this App has no task {name!r}{near}")
        return name


def _add_record(records: list[RunRecord], record: RunRecord, fail_fast: bool) -> None:
    """Add a record and log its error. Raise at `RUNS_MAX` records, or to fail fast.

    With `fail_fast`, the error of a dead task is raised unless the test itself forced it.
    """
    records.append(record)
    if record.error is not None:
        _log.warning(
            "run_failed",
            extra={"task": record.name, "attempt": record.attempt, "state": record.state},
            exc_info=record.error,
        )
        if fail_fast and record.state is TaskState.DEAD and not record.is_forced:
            raise record.error
    if len(records) >= RUNS_MAX:
        raise InvalidRequest(
            f"{RUNS_MAX} tasks ran and there are more: do they enqueue each other forever? "
            "run_one runs them one by one"
        )


def _victim(attempt: InlineAttempt | None) -> InlineAttempt:
    if attempt is None:
        raise InvalidRequest("no task is due; enqueue one or advance the clock first")
    attempt.read()
    attempt.is_forced = True
    return attempt


def _complete_on(loop: asyncio.AbstractEventLoop, call: Coroutine[Any, Any, object]) -> object:
    return asyncio.run_coroutine_threadsafe(call, loop).result()


async def _requeue(client: AsyncClient, attempts: Sequence[InlineAttempt]) -> None:
    await client.requeue_many([RequeueItem(attempt.lease.token) for attempt in attempts])


def _call_of(new: NewTask, codecs: Codecs) -> envelope.Envelope:
    packed = envelope.unpack(decode_payload(codecs, new.payload))
    name = is_copy(new.id) and new.options and new.options.name
    return structs.replace(packed, name=name or packed.name)
