"""One worker process: `python -m raftq.worker.supervision.process SETTINGS LINK NUMBER [FLAG…]`.

The supervisor of `raftq worker` starts it, and it stops if the supervisor dies.
"""

import asyncio
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType
from typing import Final, NoReturn

import msgspec

from raftq.app.application.app import App
from raftq.app.application.loading import load_app
from raftq.app.application.schedules import left_over, sync_schedules
from raftq.app.codecs.client import with_codecs
from raftq.app.execution.logs import LogRouting
from raftq.app.tasks.limits import (
    DeclaredLimits,
    declare_after_upgrade,
    declared_limits,
    sync_limits,
)
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.keeper.handle import LeaseKeeper
from raftq.client.consuming.spread_queues import declare
from raftq.client.green_threads import green_threads_problem, is_patched_by_gevent
from raftq.client.groups import shared_views
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol.errors import Forbidden, InvalidRequest, RaftqError, RequestError
from raftq.worker.executors.fork_signals import reset_handlers_on_fork
from raftq.worker.executors.memory import release_memory
from raftq.worker.executors.processes import ChildLauncher
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.loop.settings import QueuePlan, WorkerSettings, plan_queues
from raftq.worker.loop.worker import Worker
from raftq.worker.supervision import link
from raftq.worker.supervision.recycling import Recycling
from raftq.worker.supervision.subscriptions import Subscriptions

_log = logging.getLogger("raftq.worker.supervision.process")  # `__name__` is "__main__".
_ALIVE_SECONDS: Final = 1.0
_PROBE_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.1


@dataclass(eq=False, repr=False)
class WorkerRuntime:
    """Runs an App's tasks, and handles signals and the messages on the `parent` socket."""

    _app: App
    _settings: WorkerSettings
    _plan: QueuePlan
    _parent: socket.socket
    _logs: LogRouting
    _is_registered: bool
    _has_pending_limits: bool = False
    _signals: int = 0
    _rejection: RequestError | None = None
    """The error with which the cluster rejected the App's declarations."""

    async def run(self) -> int:
        """Run until the worker stops, and return the exit status."""
        reader, writer = await asyncio.open_connection(sock=self._parent)
        async with self._app.new_async_client("worker") as client:
            try:
                app_worker = AppWorker(self._app, client, self._settings, self._plan)
            except RequestError as error:
                return _report_error(error)
            worker = app_worker.worker
            loop = asyncio.get_running_loop()
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, self._on_signal, worker)
            reset_handlers_on_fork((signal.SIGTERM, signal.SIGINT))
            recycling = Recycling(self._settings, worker, lambda: writer.write(link.RETIRED))
            background = [
                asyncio.create_task(self._listen(reader, worker, recycling)),
                asyncio.create_task(_send_heartbeats(writer, recycling)),
                asyncio.create_task(release_memory()),
            ]

            async def on_started() -> None:
                _check_threads(self._app, self._plan)  # A hook may have applied a patch.
                self._logs.finish_startup()
                recycling.start()
                writer.write(link.LOADED)
                subscriptions = Subscriptions(client, self._app.tasks, self._plan.queues)
                limits = _limits_of(self._app, self._plan.queues)
                limits.awaits_upgrade = self._has_pending_limits
                registering = asyncio.create_task(
                    self._register(client, worker, writer, subscriptions, limits)
                )
                completing = _complete_limits(client, limits, registering, writer)
                background.extend([registering, asyncio.create_task(completing)])
                background.append(asyncio.create_task(subscriptions.maintain()))
                if limits:
                    await self._wait_for_limits(client, registering, worker)

            try:
                await app_worker.run(on_started)
            except RequestError as error:
                return _report_error(error)
            except Exception:
                _log.exception("worker_process_broke")
                return link.EXIT_FAILED
            finally:
                await cancel_and_wait(*background)
                writer.close()
        if self._rejection is not None:
            return _report_error(self._rejection)
        if worker.given_up is not None or (recycling.has_retired and not worker.unrecorded_total):
            return link.EXIT_RECYCLE
        return link.EXIT_UNRECORDED if worker.unrecorded_total else link.EXIT_STOPPED

    async def _wait_for_limits(
        self, client: AsyncClient, registering: asyncio.Task[None], worker: Worker
    ) -> None:
        """Wait until the cluster has the App's limits, or the worker stops.

        Only the home group has tasks with limits, so the others need not wait while it is down.
        """
        directory = client._directory
        while not registering.done() and not worker.is_stopping:
            if self._app.spread and directory.has_groups:
                directory.keep_fresh(all_groups=False)
                if directory.home.is_failing:
                    worker._postpone_home(registering)
                    return
            await asyncio.wait([registering], timeout=_POLL_SECONDS)

    async def _listen(
        self, reader: asyncio.StreamReader, worker: Worker, recycling: Recycling
    ) -> None:
        """Follow the supervisor's commands, and drain if it dies."""
        with suppress(ConnectionError):
            while command := await reader.read(1):
                if command == link.MAY_RETIRE:
                    recycling.allow()
                    continue
                worker._crash_reason = None
                if command == link.STOP:
                    worker.abandon()
                else:
                    _drain(worker)
        _drain(worker)
        # No supervisor is left to kill this process if its shutdown hangs, for example in a hook.
        _force_exit_after(self._settings.drain_seconds + link.EXTRA_SECONDS, link.EXIT_FAILED)

    def _on_signal(self, worker: Worker) -> None:
        self._signals += 1
        if self._signals == 1:
            if not worker.is_stopping:  # The supervisor forwards its own signals over the socket.
                worker._crash_reason = "a signal ended its worker process, but not the supervisor"
            _drain(worker)
        else:
            worker.abandon()

    async def _register(
        self,
        client: AsyncClient,
        worker: Worker,
        writer: asyncio.StreamWriter,
        subscriptions: Subscriptions,
        limits: DeclaredLimits,
    ) -> None:
        """Send the App's limits, schedules and bindings to the cluster, and then report readiness.

        This retries while the cluster is unreachable. If the cluster rejects a declaration, the
        worker stops.
        """
        while True:
            try:
                cluster = await client.cluster(timeout=_PROBE_SECONDS)
                changes = await _declare_app(
                    client, self._app, subscriptions.try_to_bind, self._is_registered, limits
                )
            except RequestError as error:
                self._rejection = error
                worker.abandon()
                return
            except RaftqError as error:
                advice = "is the cluster running? `raftq dev` starts a local one; check the App's "
                advice += "addresses or RAFTQ_ADDRESSES"
                _log.warning("cluster_unreachable", extra={"error": str(error), "advice": advice})
                await asyncio.sleep(_PROBE_SECONDS)
                continue
            writer.write((link.LIMITS_PENDING if limits.awaits_upgrade else b"") + link.READY)
            fields = {
                "app": self._settings.target,
                "queues": list(self._plan.queues),
                "limits": dict(self._plan.queue_limits),
                "tasks": len(self._app.tasks),
                "concurrency": self._settings.concurrency,
                **changes,
                "cluster": cluster.cluster_id,
            }
            _log.info("worker_ready", extra=fields)
            return


def _limits_of(app: App, served: Collection[str] | None = None) -> DeclaredLimits:
    return declared_limits(app.tasks.values(), served, app.spread)


async def _complete_limits(
    client: AsyncClient,
    limits: DeclaredLimits,
    registering: asyncio.Task[None],
    writer: asyncio.StreamWriter,
) -> None:
    """If the cluster is too old for the App's limits, declare them after its upgrade."""
    await asyncio.wait([registering])
    if limits.awaits_upgrade:
        await declare_after_upgrade(client, limits)
        writer.write(link.LIMITS_DECLARED)


async def _declare_app(
    client: AsyncClient,
    app: App,
    bind: Callable[[], Awaitable[None]],
    is_registered: bool = False,
    limits: DeclaredLimits | None = None,
) -> dict[str, object]:
    """Store the App's limits, schedules, bindings and spread queues, and return log fields.

    With `is_registered`, this process replaces a recycled one that already stored all of this. To
    keep later changes by operators and deployments, it stores no schedules and only missing limits.
    """
    client = with_codecs(client, app._codecs)  # Schedules contain arguments.
    limits, schedules = _limits_of(app) if limits is None else limits, list(app.schedules.values())
    limited = await sync_limits(client, limits, replaces=not is_registered)
    changed = [] if is_registered else await sync_schedules(client, schedules)
    await bind()
    await declare(client, app.spread)
    if left := await left_over(client, app.schedules, {task.queue for task in app.tasks.values()}):
        advice = "the App no longer declares them, but the cluster still runs them: "
        advice += "once no worker of the old code is left, delete them with "
        advice += f"`raftq schedule delete {' '.join(left)}`"
        _log.warning("schedules_left_over", extra={"schedules": left, "advice": advice})
    return {"schedules": len(schedules), "schedules_changed": changed, "limits_changed": limited}


async def declare_once(app: App, queues: Collection[str] | None = None) -> int:
    """Store what a starting worker would, without running a task, and return the exit status."""
    async with app.new_async_client("worker") as client:
        bind = Subscriptions(client, app.tasks, queues=()).bind
        changes = await _declare_app(client, app, bind, limits=_limits_of(app, queues))
        _log.info("app_declared", extra=changes)
    return link.EXIT_STOPPED


def _check_threads(app: App, plan: QueuePlan) -> None:
    """Reject monkey-patching that breaks threads, or warn if the user may be unable to avoid it."""
    kinds = {task.execution for task in app.tasks.values() if task.queue in plan.queues}
    # Green threads are harmless if all tasks run in child processes.
    if kinds != {"process"} and (problem := green_threads_problem()):
        raise InvalidRequest(problem)
    if is_patched_by_gevent("queue") and not is_patched_by_gevent("threading"):
        advice = "gevent's queues make thread pools hang: pass queue=False to patch_all"
        # grequests patches `queue` but not `select`, and its users cannot pass that option.
        if is_patched_by_gevent("select"):
            raise InvalidRequest(advice)
        _log.warning("queue_module_patched", extra={"advice": advice})


def _drain(worker: Worker) -> None:
    if not worker.is_stopping:
        _log.info("worker_process_drains")
        worker.stop()


async def _send_heartbeats(writer: asyncio.StreamWriter, recycling: Recycling) -> None:
    while True:
        writer.write(link.ALIVE)
        recycling.check()  # Memory also grows during a long attempt.
        await asyncio.sleep(_ALIVE_SECONDS)


def _report_error(error: RequestError) -> int:
    """Print a configuration error and return the matching exit status."""
    sentence, line_end, rest = error.message.partition("\n")
    print(f"raftq: {sentence.removesuffix(':')} [{error.code}]{line_end}{rest}", file=sys.stderr)
    return link.EXIT_NOT_ALLOWED if isinstance(error, Forbidden) else link.EXIT_USAGE


def _exit_while_loading(_signal: int, _frame: FrameType | None) -> NoReturn:
    sys.exit(link.EXIT_STOPPED)


def _exit(code: int) -> NoReturn:
    """Exit normally, but force the exit after a few seconds.

    Exit handlers get to run, and a thread that cannot be stopped does not keep the process alive.
    """
    _force_exit_after(link.EXIT_SECONDS, code)
    sys.exit(code)


def _force_exit_after(seconds: float, code: int) -> None:
    timer = threading.Timer(seconds, os._exit, [code])
    timer.name, timer.daemon = "raftq-exit", True
    timer.start()


def load_and_validate(settings: WorkerSettings) -> tuple[App, QueuePlan]:
    app = load_app(settings.target)
    plan = plan_queues(app, settings)
    for task in app.tasks.values():
        task._validate()
    _limits_of(app, served=())  # This raises if two tasks declare conflicting limits.
    return app, plan


def main() -> None:
    settings = msgspec.json.decode(sys.argv[1], type=WorkerSettings)
    parent = socket.socket(fileno=int(sys.argv[2]))
    os.set_inheritable(parent.fileno(), False)
    for flag in sys.argv[4:]:
        if flag.startswith(link.VIEWS):
            shared_views.attach(int(flag.removeprefix(link.VIEWS)))
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _exit_while_loading)
    LeaseKeeper.supervisor_pid = os.getppid()
    ChildLauncher.directory = os.getcwd()
    with suppress(PermissionError):
        ChildLauncher.directory_stat = os.stat(os.curdir)
    logs = LogRouting(settings.log_level, settings.log_style, sys.argv[3])
    try:
        app, plan = load_and_validate(settings)
        _check_threads(app, plan)
    except RequestError as error:
        _exit(_report_error(error))
    for warning in plan.warnings:
        _log.warning("queue_without_tasks", extra={"advice": warning})
    is_registered = link.IS_REGISTERED in sys.argv[4:]
    has_pending_limits = link.HAS_PENDING_LIMITS in sys.argv[4:]
    runtime = WorkerRuntime(app, settings, plan, parent, logs, is_registered, has_pending_limits)
    _exit(asyncio.run(runtime.run()))


if __name__ == "__main__":
    main()
