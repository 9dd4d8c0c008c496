"""Runs an App's tasks on a `Worker`: decodes each payload and passes it to the right executor."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from raftq.app.application.app import App
from raftq.app.codecs.client import with_codecs
from raftq.app.durable.run.asyncio_internals import check_asyncio
from raftq.app.errors import InvalidArguments, RunFailed
from raftq.app.execution.app_attempts import (
    UNREADABLE,
    apply_retry_rules,
    complete_call,
    decode_call,
    encode_stop,
    encode_success,
    prepare_run,
    readable_reason,
    resolve_prepared,
)
from raftq.app.execution.outcomes import ChildStartupFailed, RequeueTask, RunStopped, failed
from raftq.app.execution.run import Run
from raftq.app.hooks.lifespan import open_in_worker
from raftq.app.serialization import envelope
from raftq.app.serialization.envelope import Envelope
from raftq.app.serialization.secrets import NO_SECRETS
from raftq.app.tasks.batch import BatchTask
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.foreign import FRAMEWORKS, PassedOn
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol import limits
from raftq.protocol.commands import FailItem
from raftq.protocol.errors import RaftqError
from raftq.protocol.options import WorkerDescription
from raftq.protocol.requeue_reason import to_progress
from raftq.protocol.wire.encoded import SERIALIZER
from raftq.worker.executors.event_loop import LoopExecutor
from raftq.worker.executors.processes import ProcessExecutor
from raftq.worker.executors.thread_bridge import LoopBridge
from raftq.worker.executors.threads import ThreadExecutor
from raftq.worker.loop.batch_runner import run_item
from raftq.worker.loop.failed_hooks import FailedHooks
from raftq.worker.loop.queue_discovery import OpenQueueApp, QueueDiscovery
from raftq.worker.loop.secret_marks import mark_secrets, unmarked_places
from raftq.worker.loop.settings import QueuePlan, WorkerSettings
from raftq.worker.loop.stack_reports import StackReports
from raftq.worker.loop.worker import Worker

_log = logging.getLogger(__name__)

_UNREADABLE: Final = (*UNREADABLE, ChildStartupFailed)
UNREADABLE_DELAY_SECONDS: Final = 10.0
"""The delay of an unreadable task. During a deployment, a newer worker is usually up by then."""
_UNREADABLE_TRACKED_MAX: Final = 100_000
"""How many unreadable tasks are tracked. The timeout of an evicted one restarts."""


class AppWorker:
    """The worker and executors of one process. Create it on a running loop; the caller closes
    `client`."""

    def __init__(
        self, app: App, client: AsyncClient, settings: WorkerSettings, plan: QueuePlan
    ) -> None:
        client = with_codecs(client, app._codecs)
        self._app = app
        self._client = client
        self._settings = settings
        self._plan = plan
        worker_loop = LoopBridge(asyncio.get_running_loop())
        is_debugged = settings.is_debugged
        self._loops = LoopExecutor(
            worker_loop, close=app.aclose, give_up=self._give_up, is_debugged=is_debugged
        )
        self._threads = ThreadExecutor(worker_loop, settings.threads_max, is_debugged=is_debugged)
        self._processes = ProcessExecutor(
            worker_loop,
            settings.children_max,
            settings,
            settings.drain_seconds,
            clean_up_by=lambda: self.worker._clean_up_by,
        )
        self._first_seen_at: dict[bytes, float] = {}
        """When this worker first failed to decode each unreadable task."""
        self._executors = {
            "async": self._loops.run,
            "thread": self._threads.run,
            "process": self._threads.run if settings.is_embedded else self._processes.run,
        }
        self._passed_on = PassedOn()
        self._failed_hooks = FailedHooks(app.hooks, self._loops.loop)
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
            takes_failures=True,
            batches=plan.batches,
            spread=app.spread,
        )
        self.worker._acks_in_background = True
        self._discovery: QueueDiscovery | None = None
        if plan.is_open and isinstance(app, OpenQueueApp):
            self._discovery = QueueDiscovery(app, client, plan.queues, self.worker.follow)

    async def run(self, on_started: Callable[[], Awaitable[None]] | None = None) -> None:
        """Run tasks until the worker stops.

        `on_started` is awaited after the App's lifespan hooks have started, before the first lease.
        """
        lifespan = open_in_worker(self._app.hooks, self._loops.loop, self._give_up)
        async with self._loops, lifespan, self._processes:
            is_required = any(task.is_async and task.version for task in self._app.tasks.values())
            check = check_asyncio(is_required=is_required)
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(check, self._loops.loop))
            if on_started is not None:
                await on_started()
            samplers = self._loops.sample, self._processes.sample
            reports = StackReports(self._client, self.worker, self._app._codecs, samplers)
            helpers = [asyncio.create_task(reports.run())]
            if self._discovery is not None:
                helpers.append(asyncio.create_task(self._discovery.run()))
            try:
                await self.worker.run()
            finally:
                await cancel_and_wait(*helpers)
                self._threads.close()
                await self._failed_hooks.close()
                if not self._settings.is_embedded:  # Otherwise its caller still uses the App.
                    await asyncio.to_thread(self._app.close)

    async def served_queues(self) -> Sequence[str]:
        """Return the queues of this worker, after searching for new ones if it discovers them."""
        if self._discovery is None:
            return self._plan.queues
        await self._discovery.search()
        return self._discovery.served

    def _give_up(self, reason: str) -> None:
        self.worker.give_up(reason)

    def _on_failed(self, run: Run, item: FailItem, is_dead: bool) -> None:
        if is_dead:
            first_line = item.error.partition("\n")[0]
            _log.warning("task_dead", extra={**run._log_fields, "error": first_line})
        self._failed_hooks.report(run, item, is_dead)

    async def _run(self, run: Run) -> bytes | None:
        run.pause_ms = self._app._pause_ms
        run._unread_seconds = self._settings.unread_seconds
        started_at, codecs = time.monotonic(), self._app._codecs
        try:
            stored = packed = envelope.unpack(run.payload)
            run.name = packed.name
            if packed.extras.serializer == SERIALIZER:
                packed = await decode_call(codecs, run, packed)
            if packed.extras.serializer in FRAMEWORKS:
                delay = self._passed_on.delay_seconds(run.task_id)
                raise RequeueTask(
                    "the task is for another framework's worker", delay, is_known=True
                )
            completed = await complete_call(self._app, self._client, run, packed)
            try:
                invocation = prepare_run(self._app, run, completed, packed.extras.takes is not None)
            except RunFailed, InvalidArguments:
                await self._mark_secrets(run, stored, completed)
                raise
            if invocation.secrets is not NO_SECRETS:
                await self._mark_secrets(run, stored, completed)
            execute = self._executors[invocation.task.execution]
            try:
                if isinstance(invocation.task, BatchTask):
                    result = await run_item(run, invocation, execute)
                else:
                    if run._group is not None:  # The batch must not wait for this task.
                        run._group.arrive(run.token)
                    result = await execute(run, invocation)
            except RunFailed as error:
                apply_retry_rules(error, run, invocation, packed.extras)
                raise
            except RunStopped as stop:
                if self._settings.log_runs and stop.wait_name is not None:
                    _log.info("run_suspended", extra={**run._log_fields, "step": stop.wait_name})
                if codecs.is_active:
                    raise await encode_stop(codecs, run, stop) from None
                raise
        except _UNREADABLE as error:
            raise await self._unreadable(run, error) from None
        if codecs.is_active and not invocation.is_check:
            result = await encode_success(codecs, run, result)
        if self._settings.log_runs:
            seconds = round(time.monotonic() - started_at, 3)
            _log.info("run_done", extra={**run._log_fields, "seconds": seconds})
        if invocation.is_check:
            await resolve_prepared(self._client, run, invocation, result)
        return result

    async def _mark_secrets(self, run: Run, stored: Envelope, completed: Envelope) -> None:
        places: list[int | str] = []
        with suppress(Exception):  # The task cannot be loaded, which `prepare_run` has raised too.
            places = unmarked_places(self._app._resolve_task(completed)._arguments, stored)
        if places:
            await mark_secrets(self._client, run, places)

    async def _unreadable(self, run: Run, error: Exception) -> RequeueTask | RunFailed:
        """Return how the attempt of a task ends that only a newer worker may be able to decode.

        It is requeued without using up an attempt, and the first time the reason is recorded for
        `raftq why`. It is dead once `unread_seconds` have passed since this worker first saw it.
        """
        now = time.monotonic()
        is_known = run.task_id in self._first_seen_at
        if now - self._first_seen_at.setdefault(run.task_id, now) >= self._settings.unread_seconds:
            del self._first_seen_at[run.task_id]
            return RunFailed(failed(error).text, is_final=True)
        if not is_known:
            if len(self._first_seen_at) > _UNREADABLE_TRACKED_MAX:
                del self._first_seen_at[next(iter(self._first_seen_at))]
            await self._record_reason(run, readable_reason(self._app._codecs, error))
        delay = error.retry_seconds if isinstance(error, ChildStartupFailed) else None
        return RequeueTask(str(error), delay or UNREADABLE_DELAY_SECONDS, is_known)

    async def _record_reason(self, run: Run, reason: str) -> None:
        try:
            progress = self._app.serializer.encode(to_progress(reason))
            await self._client.extend(run.token, self._settings.lease_seconds, progress=progress)
        except (RaftqError, TypeError, ValueError) as error:
            fields = {**run._log_fields, "error": str(error)}
            _log.info("reason_not_told", extra=fields)
