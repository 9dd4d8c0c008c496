"""A worker on a thread of its caller's process, for `InProcessWorker` and for `--debug`."""

import asyncio
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final
from weakref import WeakSet

from raftq.app.application.app import App
from raftq.app.execution.logs import LogRouting, completing_own_records
from raftq.client.green_threads import green_threads_problem
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.common.debugger_internals import keep_running_at_breakpoints
from raftq.protocol.errors import InvalidRequest
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.loop.worker import Worker
from raftq.worker.supervision import link
from raftq.worker.supervision.burst import Burst
from raftq.worker.supervision.registration import Registration
from raftq.worker.supervision.validation import check_threads, validate

_log = logging.getLogger(__name__)
_JOIN_SECONDS: Final = link.EXTRA_SECONDS
"""How long a worker that was abandoned may take to stop. A hook may hang."""
_runtimes: Final = WeakSet["EmbeddedRuntime"]()


class EmbeddedRuntime:
    """Starts a worker on a new thread. All methods may be called from any other thread.

    Without `logs`, the logging configuration is the application's.
    """

    def __init__(self, app: App, settings: WorkerSettings, logs: LogRouting | None = None) -> None:
        if problem := green_threads_problem():
            raise InvalidRequest(problem)
        self._app, self._settings, self._logs = app, settings, logs
        self._plan = validate(app, settings)
        self.started: Final = Future[None]()
        """Done once the App is registered or the cluster has been unreachable."""
        self.finished: Final = Future[int]()
        """The exit status of `link`, or the exception that stopped the worker."""
        for future in (self.started, self.finished):
            future.set_running_or_notify_cancel()  # A cancelled waiter must not cancel it.
        self._running = Future[tuple[asyncio.AbstractEventLoop, Worker]]()
        self._thread = threading.Thread(target=self._work, name="raftq-worker", daemon=True)
        self._warn_of_earlier_worker()
        _runtimes.add(self)
        keep_running_at_breakpoints(self._thread)  # It extends the leases.
        self._thread.start()

    @property
    def is_working(self) -> bool:
        has_worker = self._running.done() and not self.finished.done()
        return has_worker and not self._running.result()[1].is_stopping

    def drain(self) -> None:
        self._call(Worker._drain)

    def abandon(self) -> None:
        self._call(Worker.abandon)

    def join(self) -> None:
        self._thread.join(_JOIN_SECONDS)

    def _call(self, method: Callable[[Worker], None]) -> None:
        """Call a method of the worker on its loop, as soon as it exists."""

        def schedule(running: Future[tuple[asyncio.AbstractEventLoop, Worker]]) -> None:
            loop, worker = running.result()
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(method, worker)

        self._running.add_done_callback(schedule)

    def _work(self) -> None:
        records: AbstractContextManager[None] = nullcontext()
        if self._logs is None:
            records = completing_own_records()
        try:
            with records:
                self.finished.set_result(asyncio.run(self._run()))
        except BaseException as error:
            if not self.started.done():
                self.started.set_exception(error)
            elif self._logs is None:  # The block may go on for long before it raises this.
                _log.error("in_process_worker_failed: %r", error)
            self.finished.set_exception(error)

    async def _run(self) -> int:
        for warning in self._plan.warnings:
            _log.warning("queue_without_tasks", extra={"advice": warning})
        self._warn_of_process_tasks()
        async with self._app.new_async_client("worker") as client:
            app_worker = AppWorker(self._app, client, self._settings, self._plan)
            worker = app_worker.worker
            self._running.set_result((asyncio.get_running_loop(), worker))
            registration = Registration(self._app, self._settings, self._plan, client, worker)
            burst = Burst(client, app_worker, registration, on_idle=worker._drain)
            background = [asyncio.create_task(self._report_start(registration))]

            async def on_started() -> None:
                check_threads(self._app, self._plan)
                if self._logs is not None:
                    self._logs.finish_startup()
                if self._settings.is_burst:
                    background.append(asyncio.create_task(burst.run()))
                await registration.start()

            try:
                await app_worker.run(on_started)
            finally:
                await registration.close()
                await cancel_and_wait(*background)
        if registration.rejection is not None:
            raise registration.rejection
        if worker.given_up is not None:
            raise RuntimeError(f"the worker has stopped, because {worker.given_up}")
        has_failed = worker.unrecorded_total or burst.has_failed
        return link.EXIT_UNRECORDED if has_failed else link.EXIT_STOPPED

    async def _report_start(self, registration: Registration) -> None:
        await registration.has_tried.wait()
        self.started.set_result(None)

    def _warn_of_earlier_worker(self) -> None:
        """A notebook cell that is run again creates a new App, and leaves the old one's worker."""
        for other in list(_runtimes):
            is_rival = other._app is not self._app and other._app.addresses == self._app.addresses
            shared = sorted(set(other._plan.queues) & set(self._plan.queues))
            if is_rival and shared and other.is_working:
                _log.warning(
                    "another_worker_in_this_process: it serves %s for another App, whose code may "
                    "be out of date; exit its block or close its ExitStack",
                    ", ".join(shared),
                )

    def _warn_of_process_tasks(self) -> None:
        served = [task for task in self._app.tasks.values() if task.queue in self._plan.queues]
        if names := [task.name for task in served if task.execution == "process"]:
            advice = "this worker starts no child processes, so nothing contains a crash or a hang"
            _log.warning("process_tasks_run_in_threads", extra={"tasks": names, "advice": advice})
