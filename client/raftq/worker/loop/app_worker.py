"""Runs an App's tasks on a `Worker`: decodes each payload and passes it to the right executor."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, NoReturn
from uuid import UUID

from raftq.app.application.app import App
from raftq.app.application.backoff import pause_ms
from raftq.app.errors import (
    InvalidArguments,
    RunFailed,
    TimeLimitExceeded,
    UnknownTaskName,
    UnreadablePayload,
)
from raftq.app.execution.context_variables import isolated_context
from raftq.app.execution.outcomes import ChildStartupFailed, LeaseEnded, RequeueTask, RunStopped
from raftq.app.execution.parent_results import with_results
from raftq.app.execution.run import Run, default_retry_delay
from raftq.app.hooks import Failure, Hook
from raftq.app.hooks.lifespan import open_in_worker
from raftq.app.serialization import envelope
from raftq.app.serialization.serializer import Serializer
from raftq.app.tasks.batch import BatchTask
from raftq.app.tasks.patterns import for_listener
from raftq.app.tasks.task import Invocation
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.foreign import FRAMEWORKS, PassedOn
from raftq.protocol import limits
from raftq.protocol.commands import FailItem
from raftq.protocol.errors import Conflict, RaftqError, UnavailableError
from raftq.protocol.options import WorkerDescription
from raftq.protocol.requeue_reason import to_progress
from raftq.protocol.topics import is_copy
from raftq.worker.executors.child_process import ChildOptions
from raftq.worker.executors.event_loop import LoopExecutor
from raftq.worker.executors.processes import ProcessExecutor
from raftq.worker.executors.thread_bridge import LoopBridge
from raftq.worker.executors.threads import ThreadExecutor
from raftq.worker.executors.timed_run import failed, is_time_limit_failure
from raftq.worker.loop.batch_runner import run_item
from raftq.worker.loop.queue_discovery import OpenQueueApp, QueueDiscovery
from raftq.worker.loop.settings import QueuePlan, WorkerSettings
from raftq.worker.loop.worker import Worker

_log = logging.getLogger(__name__)

_UNREADABLE: Final = (UnknownTaskName, UnreadablePayload, InvalidArguments, ChildStartupFailed)
"""Errors that a worker with another version of the code may not have."""
UNREADABLE_DELAY_SECONDS: Final = 10.0
"""The delay of an unreadable task. During a deployment, a newer worker is usually up by then."""
_UNREADABLE_TRACKED_MAX: Final = 100_000
"""How many unreadable tasks are tracked. The timeout of an evicted one restarts."""
_HOOKS_CLOSE_SECONDS: Final = 5.0


class AppWorker:
    """The worker and executors of one process. Create it on a running loop; the caller closes
    `client`."""

    def __init__(
        self, app: App, client: AsyncClient, settings: WorkerSettings, plan: QueuePlan
    ) -> None:
        self._app = app
        self._client = client
        self._logs_runs = settings.log_runs
        worker_loop = LoopBridge(asyncio.get_running_loop())
        options = ChildOptions(
            settings.target,
            settings.tasks_max,
            settings.memory_max_bytes,
            settings.log_level,
            settings.log_style,
        )
        self._loops = LoopExecutor(worker_loop, close=app.aclose)
        self._threads = ThreadExecutor(worker_loop, settings.threads_max)
        self._processes = ProcessExecutor(worker_loop, settings.children_max, options)
        self._unreadable = UnreadableTasks(
            client, app.serializer, settings.lease_seconds, settings.unread_seconds
        )
        self._executors = {
            "async": self._loops.run,
            "thread": self._threads.run,
            "process": self._processes.run,
        }
        self._passed_on = PassedOn()
        self._failures = FailureHooks(app.hooks)
        self.worker: Final = Worker(
            client,
            plan.queues[: limits.QUEUES_PER_LEASE_MAX] if plan.is_open else plan.queues,
            self._run,
            concurrency=settings.concurrency,
            queue_limits=plan.queue_limits,
            prefetch=settings.prefetch,
            lease=settings.lease_seconds,
            drain_timeout=settings.drain_seconds,
            on_failed=self._on_failed,
            about=WorkerDescription(app=settings.target.partition(",")[0], app_version=app.version),
            uses_keeper=True,
            takes_steps=True,
            batches=plan.batches,
            spread=app.spread,
        )
        self._discovery = (
            QueueDiscovery(app, client, plan.queues, self.worker.follow)
            if plan.is_open and isinstance(app, OpenQueueApp)
            else None
        )

    async def run(self, on_started: Callable[[], Awaitable[None]] | None = None) -> None:
        """Run tasks until the worker stops.

        `on_started` is awaited after the App's lifespan hooks have started, before the first lease.
        """
        lifespan = open_in_worker(self._app.hooks, self._loops.loop)
        async with self._loops, self._processes, lifespan:
            if on_started is not None:
                await on_started()
            discovering = asyncio.create_task(self._discovery.run()) if self._discovery else None
            try:
                await self.worker.run()
            finally:
                if discovering is not None:
                    discovering.cancel()
                    await asyncio.wait([discovering])
                self._threads.close()
                await self._failures.close()
                await asyncio.to_thread(self._app.close)

    def _on_failed(self, run: Run, item: FailItem, is_dead: bool) -> None:
        if is_dead:
            _log.warning(
                "task_dead", extra={**run.log_fields, "error": item.error.partition("\n")[0]}
            )
        self._failures.notify(run, item, is_dead)

    async def _run(self, run: Run) -> bytes | None:
        run.pause_ms = self._app.pause_ms
        started_at = time.monotonic()
        try:
            packed = envelope.unpack(run.payload)
            run.name = packed.name
            if packed.extras.serializer in FRAMEWORKS:
                delay = self._passed_on.delay_seconds(run.task_id)
                raise RequeueTask(
                    "the task is for another framework's worker", delay, is_known=True
                )
            invocation = await self._decode(run, packed)
            run.secrets, run.keeps_log = invocation.secrets, invocation.task.keeps_logs
            if invocation.has_backoff:
                run.pause_ms = default_retry_delay
            elif (own := invocation.task.policy.fixed) is not None and own.backoff is not None:
                # A task that was enqueued by name does not carry its declared backoff.
                run.pause_ms = partial(pause_ms, own.backoff)
            execute = self._executors[invocation.task.execution]
            try:
                if isinstance(invocation.task, BatchTask):
                    result = await run_item(run, invocation, execute)
                else:
                    if run.group is not None:  # The batch must not wait for this task.
                        run.group.arrive(run.token)
                    result = await execute(run, invocation)
            except RunFailed as error:
                _apply_retry_rules(error, run, invocation, packed.extras)
                raise
            except RunStopped as stop:
                if self._logs_runs and stop.suspension is not None:
                    _log.info(
                        "run_suspended", extra={**run.log_fields, "step": stop.suspension.name}
                    )
                raise
        except _UNREADABLE as error:
            raise await self._unreadable.outcome(run, error) from None
        if self._logs_runs:
            _log.info(
                "run_done",
                extra={**run.log_fields, "seconds": round(time.monotonic() - started_at, 3)},
            )
        if invocation.is_check:
            await self._resolve_prepared(run, invocation, result)
        return result

    async def _decode(self, run: Run, packed: envelope.Envelope) -> Invocation:
        """Decode a task's call, including the parent results that it takes as an argument.

        Raises:
            UnknownTaskName, UnreadablePayload, InvalidArguments: This worker cannot decode it.
            RequeueTask: The cluster is unavailable, and decoding needs data from it.
            RunFailed: The task can never run.
        """
        takes_results = packed.extras.takes is not None
        try:
            if packed.extras.is_json:
                packed = await for_listener(self._client, run.task_id, packed)
                run.name, run.payload = packed.name, envelope.packed(packed)
            if takes_results:
                serializer = self._app.resolve_task(packed).serializer
                packed = await with_results(self._client, run.task_id, packed, serializer)
                run.payload = envelope.packed(packed)  # A child process decodes it again.
            return self._app.read_packed(packed, run.queue)
        except UnavailableError as error:
            raise RequeueTask(
                f"could not fetch the task's name or its parents' results: {error}"
            ) from None
        except _UNREADABLE as error:
            if takes_results and isinstance(error, InvalidArguments) and error.argument:
                raise failed(error) from None  # The task does not accept its parent's result.
            is_unchecked = packed.extras.is_json or packed.extras.edited
            if is_unchecked and isinstance(error, InvalidArguments):
                # No App has validated these arguments, and the producer should get the error now.
                raise RunFailed(failed(error).text, is_final=True) from None
            raise
        except Exception as error:
            raise failed(error) from None

    async def _resolve_prepared(
        self, run: Run, invocation: Invocation, result: bytes | None
    ) -> NoReturn:
        """Confirm or cancel a prepared task according to its check's result, which ends the lease.

        Raises:
            LeaseEnded: The task was confirmed or cancelled.
            RunFailed: The request failed, so the check will be retried.
        """
        try:
            if invocation.task.decode_result(result):
                await self._client.confirm(run.task_id)
            else:
                await self._client.cancel(run.task_id)
        except Conflict as error:
            _log.info("decided_meanwhile", extra={**run.log_fields, "error": str(error)})
        except Exception as error:
            raise failed(error) from None
        raise LeaseEnded


def _apply_retry_rules(
    error: RunFailed, run: Run, invocation: Invocation, extras: envelope.Extras
) -> None:
    """Make a failure final if the task's retry rules or attempt limit require it."""
    task = invocation.task
    if is_time_limit_failure(error) and task.retrying.is_final(TimeLimitExceeded()):
        error.is_final = True
    # Crashes do not count against the attempt limit, and each durable step has its own attempts.
    failures = 1 if run.has_new_steps else run.attempt - run.crashes
    if extras.is_json and not is_copy(run.task_id) and 0 < task.attempts_max <= failures:
        error.is_final = True


class UnreadableTasks:
    """Handles tasks that this worker cannot decode, but that a newer worker may understand.

    Such a task is requeued without using up an attempt. It is dead once `timeout_seconds` have
    passed since this worker first saw it.
    """

    def __init__(
        self,
        client: AsyncClient,
        serializer: Serializer,
        lease_seconds: float,
        timeout_seconds: float,
    ) -> None:
        self._client = client
        self._serializer = serializer
        self._lease_seconds = lease_seconds
        self._timeout_seconds = timeout_seconds
        self._first_seen_at: dict[bytes, float] = {}

    async def outcome(self, run: Run, error: Exception) -> RequeueTask | RunFailed:
        """Return the exception that ends the attempt. The first time, also record why for `raftq
        why`."""
        now = time.monotonic()
        is_known = run.task_id in self._first_seen_at
        if now - self._first_seen_at.setdefault(run.task_id, now) >= self._timeout_seconds:
            del self._first_seen_at[run.task_id]
            return RunFailed(failed(error).text, is_final=True)
        if not is_known:
            if len(self._first_seen_at) > _UNREADABLE_TRACKED_MAX:
                del self._first_seen_at[next(iter(self._first_seen_at))]
            await self._record_reason(run, str(error))
        return RequeueTask(str(error), UNREADABLE_DELAY_SECONDS, is_known)

    async def _record_reason(self, run: Run, reason: str) -> None:
        try:
            progress = self._serializer.encode(to_progress(reason))
            await self._client.extend(run.token, self._lease_seconds, progress=progress)
        except (RaftqError, TypeError, ValueError) as error:
            fields = {**run.log_fields, "error": str(error)}
            _log.info("reason_not_told", extra=fields)


class FailureHooks:
    """Calls the `failed` hooks in order on a separate thread, because they may block on a
    network."""

    def __init__(self, hooks: Sequence[Hook]) -> None:
        self._hooks = [hook for hook in hooks if type(hook).failed is not Hook.failed]
        self._thread = ThreadPoolExecutor(1, "raftq-hooks")

    def notify(self, run: Run, item: FailItem, is_last: bool) -> None:
        if not self._hooks:
            return
        failure = Failure(
            UUID(bytes=run.task_id),
            run.name or "",
            run.queue,
            run.attempt,
            item.error,
            item.is_crash,
            is_last,
        )
        self._thread.submit(lambda: isolated_context().run(self._call_hooks, failure))

    async def close(self) -> None:
        closing = asyncio.create_task(asyncio.to_thread(self._thread.shutdown))
        await asyncio.wait([closing], timeout=_HOOKS_CLOSE_SECONDS)

    def _call_hooks(self, failure: Failure) -> None:
        for hook in self._hooks:
            try:
                hook.failed(failure)
            except Exception:
                _log.exception(
                    "hook_failed",
                    extra={"task_id": str(failure.task_id), "task_name": failure.name},
                )
