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
from contextlib import suppress
from types import FrameType
from typing import Final, NoReturn

import msgspec

from raftq.app.application.app import App
from raftq.app.execution.logs import LogRouting
from raftq.app.jobs.helper_calls import running_calls
from raftq.client.consuming.keeper.handle import LeaseKeeper
from raftq.client.groups import shared_views
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol.errors import Forbidden, RequestError
from raftq.worker.executors.breakpoints import explain_breakpoints
from raftq.worker.executors.fork_signals import reset_handlers_on_fork
from raftq.worker.executors.memory import release_memory
from raftq.worker.executors.processes import ChildLauncher
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.loop.settings import QueuePlan, WorkerSettings
from raftq.worker.loop.worker import Worker
from raftq.worker.supervision import link
from raftq.worker.supervision.burst import Burst
from raftq.worker.supervision.exit_internals import exit_without_joining_threads
from raftq.worker.supervision.recycling import Recycling
from raftq.worker.supervision.registration import Registration
from raftq.worker.supervision.validation import check_threads, load_and_validate

_log = logging.getLogger("raftq.worker.supervision.process")  # `__name__` is "__main__".
_ALIVE_SECONDS: Final = 1.0


class WorkerRuntime:
    """Runs an App's tasks, and handles signals and the messages on the `parent` socket."""

    def __init__(
        self,
        app: App,
        settings: WorkerSettings,
        plan: QueuePlan,
        parent: socket.socket,
        logs: LogRouting,
        is_registered: bool,
        has_pending_limits: bool = False,
    ) -> None:
        self._app = app
        self._settings = settings
        self._plan = plan
        self._parent = parent
        self._logs = logs
        self._is_registered = is_registered
        self._has_pending_limits = has_pending_limits
        self._signals = 0
        self.has_stuck_attempts = False

    async def run(self) -> int:
        """Run until the worker stops, and return the exit status."""
        reader, writer = await asyncio.open_connection(sock=self._parent)
        async with self._app.new_async_client("worker") as client:
            try:
                app_worker = AppWorker(self._app, client, self._settings, self._plan)
            except RequestError as error:
                return report_error(error)
            worker = app_worker.worker
            loop = asyncio.get_running_loop()
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, self._on_signal, worker)
            reset_handlers_on_fork((signal.SIGTERM, signal.SIGINT))
            recycling = Recycling(self._settings, worker, lambda: writer.write(link.RETIRED))
            worker._on_giving_up = lambda: writer.write(link.GAVE_UP)
            registration = Registration(
                self._app,
                self._settings,
                self._plan,
                client,
                worker,
                notify=writer.write,
                is_registered=self._is_registered,
                has_pending_limits=self._has_pending_limits,
            )
            burst = Burst(client, app_worker, registration, on_idle=lambda: writer.write(link.IDLE))
            background = [
                asyncio.create_task(self._listen(reader, worker, recycling)),
                asyncio.create_task(_send_heartbeats(writer, recycling)),
                asyncio.create_task(release_memory()),
            ]

            async def on_started() -> None:
                check_threads(self._app, self._plan)  # A hook may have applied a patch.
                self._logs.finish_startup()
                recycling.start()
                explain_breakpoints()
                writer.write(link.LOADED)
                if self._settings.is_burst:
                    background.append(asyncio.create_task(burst.run()))
                await registration.start()

            try:
                await app_worker.run(on_started)
            except RequestError as error:
                return report_error(error)
            except Exception:
                _log.exception("worker_process_broke")
                return link.EXIT_FAILED
            finally:
                await cancel_and_wait(*background)
                await registration.close()
                writer.close()
                self.has_stuck_attempts = bool(worker._deferred_failures)
        if registration.rejection is not None:
            return report_error(registration.rejection)
        if burst.has_failed:
            return link.EXIT_UNRECORDED
        if worker.given_up is not None or (recycling.has_retired and not worker.unrecorded_total):
            return link.EXIT_RECYCLE
        return link.EXIT_UNRECORDED if worker.unrecorded_total else link.EXIT_STOPPED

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


def _drain(worker: Worker) -> None:
    if not worker.is_stopping:
        _log.info("worker_process_drains")
        worker.stop()


async def _send_heartbeats(writer: asyncio.StreamWriter, recycling: Recycling) -> None:
    while True:
        writer.write(link.ALIVE)
        recycling.check()  # Memory also grows during a long attempt.
        await asyncio.sleep(_ALIVE_SECONDS)


def report_error(error: RequestError) -> int:
    """Print a configuration error and return the matching exit status."""
    sentence, line_end, rest = error.message.partition("\n")
    print(f"raftq: {sentence.removesuffix(':')} [{error.code}]{line_end}{rest}", file=sys.stderr)
    return link.EXIT_NOT_ALLOWED if isinstance(error, Forbidden) else link.EXIT_USAGE


def _exit_while_loading(_signal: int, _frame: FrameType | None) -> NoReturn:
    sys.exit(link.EXIT_STOPPED)


def _exit(code: int) -> NoReturn:
    force_exit_soon(code)
    sys.exit(code)


def force_exit_soon(code: int) -> None:
    """Force the exit of a process that is about to exit normally, after a few seconds.

    Exit handlers get to run, and a thread that cannot be stopped does not keep the process alive.
    """
    _force_exit_after(link.EXIT_SECONDS, code)


def _force_exit_after(seconds: float, code: int) -> None:
    timer = threading.Timer(seconds, os._exit, [code])
    timer.name, timer.daemon = "raftq-exit", True
    timer.start()


def main() -> None:
    settings = msgspec.json.decode(sys.argv[1], type=WorkerSettings)
    parent = socket.socket(fileno=int(sys.argv[2]))
    os.set_inheritable(parent.fileno(), False)
    for flag in sys.argv[4:]:
        if flag.startswith(link.VIEWS):
            shared_views.attach(int(flag.removeprefix(link.VIEWS)))
        elif flag.startswith(link.LEASES):
            LeaseKeeper.supervisor_file = int(flag.removeprefix(link.LEASES))
            os.set_inheritable(LeaseKeeper.supervisor_file, False)
    explain_breakpoints()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _exit_while_loading)
    LeaseKeeper.supervisor_pid = os.getppid()
    ChildLauncher.directory = os.getcwd()
    with suppress(PermissionError):
        ChildLauncher.directory_stat = os.stat(os.curdir)
    logs = LogRouting(settings.log_level, settings.log_style, sys.argv[3])
    try:
        app, plan = load_and_validate(settings)
        check_threads(app, plan)
    except RequestError as error:
        _exit(report_error(error))
    for warning in plan.warnings:
        _log.warning("queue_without_tasks", extra={"advice": warning})
    is_registered = link.IS_REGISTERED in sys.argv[4:]
    has_pending_limits = link.HAS_PENDING_LIMITS in sys.argv[4:]
    runtime = WorkerRuntime(app, settings, plan, parent, logs, is_registered, has_pending_limits)
    code = asyncio.run(runtime.run())
    # The failures are recorded, so a stuck thread of a pool would now overlap with their retries.
    if runtime.has_stuck_attempts and running_calls:
        force_exit_soon(code)
        exit_without_joining_threads(code)
    _exit(code)


if __name__ == "__main__":
    main()
