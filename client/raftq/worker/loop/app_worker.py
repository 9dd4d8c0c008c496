"""An App's tasks on a worker loop: which executor runs what, and what becomes of strangers."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NoReturn

from raftq.client.async_client import AsyncClient
from raftq.client.consuming.foreign import FRAMEWORKS, PassedOn
from raftq.protocol.commands import FailItem
from raftq.protocol.errors import Conflict, UnavailableError
from raftq.protocol.options import WorkerDescription
from raftq.protocol.topics import is_copy
from raftq.worker.apps.app import App
from raftq.worker.apps.backoff import pause_ms
from raftq.worker.apps.topics import for_listener
from raftq.worker.errors import (
    InvalidArguments,
    RunFailed,
    TimeLimitExceeded,
    UnknownTaskName,
    UnreadablePayload,
)
from raftq.worker.executors.child_process import ChildOptions
from raftq.worker.executors.event_loop import LoopExecutor
from raftq.worker.executors.processes import ProcessExecutor
from raftq.worker.executors.thread_bridge import ThreadBridge
from raftq.worker.executors.threads import ThreadExecutor
from raftq.worker.executors.timed_run import failed, is_of_time_limit
from raftq.worker.hooks.lifespan import open_in_worker
from raftq.worker.loop.failure_hooks import FailureHooks
from raftq.worker.loop.settings import QueuePlan, Settings
from raftq.worker.loop.unreadable_tasks import UnreadableTasks
from raftq.worker.loop.worker import Worker
from raftq.worker.runs.outcomes import GiveBack, LeaseOver, NoChildWorks
from raftq.worker.runs.parent_results import with_results
from raftq.worker.runs.run import Run, cluster_decides
from raftq.worker.serialising import envelope
from raftq.worker.serialising.secrets import without_secrets
from raftq.worker.tasks.task import Invocation

_log = logging.getLogger(__name__)
_UNREADABLE: Final = (UnknownTaskName, UnreadablePayload, InvalidArguments, NoChildWorks)
"""What a worker of another version may be able to read."""


class AppWorker:
    """One worker process's share of the work. Make and use it on a running loop.

    Args:
        app: Whose tasks.
        client: Of the App's cluster; the caller closes it.
        settings: Of the process.
        plan: What is leased from.

    Raises:
        InvalidRequest: The settings cannot work.
    """

    def __init__(self, app: App, client: AsyncClient, settings: Settings, plan: QueuePlan) -> None:
        self._app = app
        self._client = client
        self._logs_runs = settings.log_runs
        here = ThreadBridge(asyncio.get_running_loop())
        options = ChildOptions(
            settings.target,
            settings.tasks_max,
            settings.memory_max_bytes,
            settings.log_level,
            settings.log_style,
        )
        self._loops = LoopExecutor(here, close=app.aclose)
        self._threads = ThreadExecutor(here, settings.threads_max)
        self._processes = ProcessExecutor(here, settings.children_max, options)
        self._unread = UnreadableTasks(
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
            plan.queues,
            self._run,
            concurrency=settings.concurrency,
            queue_limits=plan.queue_limits,
            prefetch=settings.prefetch,
            lease=settings.lease_seconds,
            drain_timeout=settings.drain_seconds,
            on_failed=self._on_failed,
            about=WorkerDescription(app=settings.target.partition(",")[0], app_version=app.version),
        )

    async def run(self, on_begun: Callable[[], Awaitable[None]] | None = None) -> None:
        """Run tasks until the worker is stopped; see `Worker.run`.

        Args:
            on_begun: Awaited when the App's hooks have opened what tasks need, before the first
                lease.
        """
        life = open_in_worker(self._app.hooks, self._loops.loop)
        async with self._loops, self._processes, life:
            if on_begun is not None:
                await on_begun()
            try:
                await self.worker.run()
            finally:
                self._threads.close()
                await self._failures.close()
                await asyncio.to_thread(self._app.close)

    def _on_failed(self, run: Run, item: FailItem, is_dead: bool) -> None:
        if is_dead:
            _log.warning("task_dead", extra={**run.facts, "error": item.error.partition("\n")[0]})
        self._failures.tell(run, item, is_dead)

    async def _run(self, run: Run) -> bytes | None:
        """Run one task where it is to run."""
        run.pause_ms = self._app.pause_ms
        began = time.monotonic()
        try:
            packed = envelope.unpack(run.payload)
            run.name = packed.name
            if packed.extras.serializer in FRAMEWORKS:
                delay = self._passed_on.delay_seconds(run.task_id)
                raise GiveBack("it is for another framework's worker", delay, is_known=True)
            invocation = await self._read(run, packed)
            if invocation.has_backoff:
                run.pause_ms = cluster_decides
            elif (own := invocation.task.policy.fixed) is not None and own.backoff is not None:
                run.pause_ms = partial(pause_ms, own.backoff)  # Called by name: nobody told it.
            try:
                result = await self._executors[invocation.task.execution](run, invocation)
            except RunFailed as error:
                _judge(error, run, invocation, packed.extras)
                raise
        except _UNREADABLE as error:
            raise await self._unread.outcome(run, error) from None
        if self._logs_runs:
            _log.info(
                "run_done", extra={**run.facts, "seconds": round(time.monotonic() - began, 3)}
            )
        if invocation.is_check:
            await self._decide(run, invocation, result)
        return result

    async def _read(self, run: Run, packed: envelope.Envelope) -> Invocation:
        """Return what a run is of, with the results that it takes.

        Raises:
            UnknownTaskName, UnreadablePayload, InvalidArguments: This worker cannot read it.
            GiveBack: The cluster is away, and has what it takes.
            RunFailed: It can never run.
        """
        takes_results = packed.extras.takes is not None
        try:
            if packed.extras.is_json:
                packed = await for_listener(self._client, run.task_id, packed)
                run.name, run.payload = packed.name, envelope.packed(packed)
            if takes_results:
                serializer = self._app.meant(packed).serializer
                packed = await with_results(self._client, run.task_id, packed, serializer)
                run.payload = envelope.packed(packed)  # A child process reads it again.
            return self._app.read_packed(packed, run.queue)
        except UnavailableError as error:
            raise GiveBack(
                f"its name or the results of its parents cannot be read: {error}"
            ) from None
        except _UNREADABLE as error:
            if takes_results and isinstance(error, InvalidArguments) and error.argument:
                raise failed(error) from None  # A result that its step does not take.
            if packed.extras.is_json and isinstance(error, InvalidArguments):
                # No App has checked them before, and who waits for the result is to hear it now.
                raise RunFailed(failed(error).text, is_final=True) from None
            raise
        except Exception as error:
            raise failed(error) from None

    async def _decide(self, run: Run, invocation: Invocation, result: bytes | None) -> NoReturn:
        """Confirm or cancel a prepared task, as its check said; that ends the lease.

        Raises:
            LeaseOver: It is decided.
            RunFailed: It is not, so that the check will be made again.
        """
        try:
            if invocation.task.decode_result(result):
                await self._client.confirm(run.task_id)
            else:
                await self._client.cancel(run.task_id)
        except Conflict as error:
            _log.info("decided_meanwhile", extra={**run.facts, "error": str(error)})
        except Exception as error:
            raise failed(error) from None
        raise LeaseOver


def _judge(error: RunFailed, run: Run, invocation: Invocation, extras: envelope.Extras) -> None:
    """Make a failure final if its task says so, and take secrets out of its text."""
    task = invocation.task
    if is_of_time_limit(error) and task.retrying.is_final(TimeLimitExceeded()):
        error.is_final = True
    if extras.is_json and not is_copy(run.task_id) and 0 < task.attempts_max <= run.attempt:
        error.is_final = True
    error.text = without_secrets(error.text, _secrets(invocation, extras))


def _secrets(invocation: Invocation, extras: envelope.Extras) -> list[object]:
    """Return the arguments that the function or the producer marked as secret."""
    args, kwargs = invocation.args, invocation.kwargs
    # A check gets the arguments of its task, whatever its own parameters are.
    places = set(
        [] if invocation.is_check else invocation.task.arguments.secret_places(args, kwargs)
    )
    if extras.takes is None:  # Else results have moved the positions.
        places.update(extras.secret)
    return [value for place, value in (*enumerate(args), *kwargs.items()) if place in places]
