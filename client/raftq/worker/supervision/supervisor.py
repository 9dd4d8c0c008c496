"""The parent of the worker processes, which starts them, restarts them and forwards signals.

The first SIGTERM or SIGINT drains the processes, the second makes them requeue their tasks
immediately, and the third kills them. SIGHUP replaces them with processes that load the current
code. The supervisor also reaps orphans, because it may be process 1 of a container.

A worker under `nohup` ignores SIGHUP. A process that receives a signal without its supervisor is
drained and replaced. The attempts that it interrupts count as crashes, because one of them probably
sent the signal.

A process that retires at its limit on tasks or memory gets a successor immediately, and finishes
its attempts next to it.
"""

import asyncio
import logging
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Final, cast

from raftq.client.consuming.keeper.handle import SILENT_SECONDS
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol.errors import InvalidRequest
from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.supervision import link
from raftq.worker.supervision.crash_reports import CrashReports
from raftq.worker.supervision.releases import Release, Releases
from raftq.worker.supervision.worker_process import WorkerProcess

_log = logging.getLogger(__name__)
_BACKOFF_SECONDS: Final = 0.5
_BACKOFF_MAX_SECONDS: Final = 30.0
_HEALTHY_SECONDS: Final = 60.0
"""The restart backoff is reset for a process that has lived this long."""
_CHECK_SECONDS: Final = 5.0
_DRAINING_MAX: Final = 3
"""A process does not retire while this many of its predecessors still run. Without a bound, long
tasks would accumulate processes, and with them memory and concurrency."""
_CHANGE_DRAIN_SECONDS: Final = 2.0
"""How long attempts may take to finish after a change, before their tasks are requeued."""


class Supervisor:
    """Keeps worker processes running until it is stopped.

    With `waits_for_changes`, a process that cannot load the App stays down until `restart`.
    """

    def __init__(
        self, settings: WorkerSettings, processes: int, waits_for_changes: bool = False
    ) -> None:
        self._settings = settings
        self._waits_for_changes = waits_for_changes
        self._crashes = CrashReports(settings.lease_seconds)
        self._releases = Releases()
        self._release = self._releases.current()
        self._processes = [
            self._new_process(number, self._start_rest) for number in range(1, processes + 1)
        ]
        self._next: list[WorkerProcess] = []
        """The replacements, which take over once the first of them has imported the App."""
        self._draining: list[WorkerProcess] = []
        """Replaced processes that are still draining."""
        self._backoffs = {process.number: _BACKOFF_SECONDS for process in self._processes}
        self._starts: dict[int, asyncio.TimerHandle] = {}
        """Pending restarts by process number."""
        self._signals = 0
        self._code = link.EXIT_STOPPED
        self._finished = asyncio.Event()
        self._timers: list[asyncio.TimerHandle] = []

    def _new_process(self, number: int, on_loaded: Callable[[], None]) -> WorkerProcess:
        return WorkerProcess(
            number,
            self._settings,
            on_loaded=on_loaded,
            on_retired=self._on_retired,
            on_gave_up=self._report_health,
            on_idle=self._stop_with,
            on_crashed=self._crashes.add,
        )

    def _call_later(self, seconds: float, function: Callable[[], None]) -> None:
        loop = asyncio.get_running_loop()
        pending = [timer for timer in self._timers if timer.when() > loop.time()]
        self._timers = [*pending, loop.call_later(seconds, function)]

    async def run(self) -> int:
        """Run until all processes have stopped, and return the exit status."""
        loop = asyncio.get_running_loop()
        handlers: dict[int, Callable[[], None]] = {
            signal.SIGTERM: self.stop,
            signal.SIGINT: self.stop,
            signal.SIGCHLD: self._on_child,
            signal.SIGUSR1: lambda: None,  # logrotate sends these, but there is no file to reopen.
            signal.SIGUSR2: lambda: None,
        }
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # `nohup` ignores it.
            handlers[signal.SIGHUP] = partial(self._on_hangup, _has_terminal())
        for number, handler in handlers.items():
            loop.add_signal_handler(number, handler)
        checking = asyncio.create_task(self._check_heartbeats())
        try:
            self._start(self._processes[0])
            await self._finished.wait()
            await self._crashes.close(may_wait=self._signals < 3)
        finally:
            await cancel_and_wait(checking)
            for timer in (*self._timers, *self._starts.values()):
                timer.cancel()
            for number in handlers:
                loop.remove_signal_handler(number)
        return self._code

    # ------------------------------------------------------------ stopping

    def stop(self) -> None:
        """Drain on the first call, requeue all tasks on the second, and kill on the third."""
        self._signals += 1
        if self._signals == 1:
            _log.info("worker_stops", extra={"advice": "a second signal requeues running tasks"})
            self._drain()
        elif self._signals == 2:
            _log.warning(
                "worker_gives_back", extra={"advice": "a third signal kills the processes"}
            )
            self._request_stop_all(link.STOP)
        else:
            self._kill_all()

    def _stop_with(self, code: int = link.EXIT_STOPPED) -> None:
        """Drain without a signal, and exit with this status."""
        if not self._is_stopping:
            self._code, self._signals = code, 1
            self._drain()

    def _drain(self) -> None:
        for timer in self._starts.values():
            timer.cancel()
        self._starts.clear()
        self._request_stop_all(link.DRAIN)
        timeout = self._settings.drain_seconds + link.EXTRA_SECONDS
        self._call_later(timeout, self._kill_all)
        self._finish_if_stopped()

    def _request_stop_all(self, command: bytes) -> None:
        for process in self._all:
            process.request_stop(command)

    def _kill_all(self) -> None:
        for process in self._all:
            _kill_if_running(process)

    @property
    def _all(self) -> list[WorkerProcess]:
        return [*self._processes, *self._next, *self._draining]

    @property
    def _is_stopping(self) -> bool:
        return self._signals > 0

    def _finish_if_stopped(self) -> None:
        if self._is_stopping and not any(process.is_running for process in self._all):
            self._finished.set()

    # ------------------------------------------------------------ processes that exit

    def _on_child(self) -> None:
        for process in self._all:
            fields = _log_fields(process)
            code = process.poll()
            if code is not None:
                self._on_exit(process, code, {**fields, "code": code})
        _reap_orphans([process.pid for process in self._all])

    def _on_exit(self, process: WorkerProcess, code: int, fields: dict[str, object]) -> None:
        if self._is_stopping:
            if code not in (link.EXIT_STOPPED, link.EXIT_RECYCLE):
                self._code = self._code or (code if code > 0 else link.EXIT_FAILED)
            self._finish_if_stopped()
        elif process in self._draining:
            self._draining.remove(process)
            if code in (link.EXIT_STOPPED, link.EXIT_RECYCLE) or process.was_asked_to_stop:
                _log.info("worker_process_replaced", extra=fields)
            else:
                _log.error("worker_process_died", extra=fields)
            self._allow_retirements()
        elif process in self._next:
            self._next = []
            advice = "the old processes keep running; fix the code, then send SIGHUP again"
            _log.error("reload_failed", extra={**fields, "advice": advice})
        elif code in link.PERMANENT_EXITS and not self._has_worked:
            self._on_permanent_exit(code)
        elif self._settings.is_burst and (code == link.EXIT_UNRECORDED or not self._has_worked):
            _log.error("worker_process_died", extra=fields)
            self._stop_with(code if code == link.EXIT_UNRECORDED else link.EXIT_FAILED)
        elif process.was_asked_to_stop or code == link.EXIT_RECYCLE:
            _log.info("worker_process_replaced", extra=fields)
            process.follows_retirement = not process.was_asked_to_stop
            self._start(process)
        else:
            self._restart_later(process, fields)

    @property
    def _has_worked(self) -> bool:
        """Whether a process has become ready, so that a later startup error may be temporary.

        A retired process's successor counts too: its failure in a deployment must not be fatal.
        """
        return any(process.is_ready or process.follows_retirement for process in self._processes)

    def _on_permanent_exit(self, code: int) -> None:
        """Handle a configuration error, which every other process would also have."""
        if self._waits_for_changes:
            _log.warning("worker_waits", extra={"advice": "it restarts when a file changes"})
        else:
            self._stop_with(code)

    def _restart_later(self, process: WorkerProcess, fields: dict[str, object]) -> None:
        if time.monotonic() - process.started_at > _HEALTHY_SECONDS:
            self._backoffs[process.number] = _BACKOFF_SECONDS
        delay = self._backoffs[process.number]
        self._backoffs[process.number] = min(2 * delay, _BACKOFF_MAX_SECONDS)
        _log.error("worker_process_died", extra={**fields, "restart_in_seconds": delay})
        loop = asyncio.get_running_loop()
        self._starts[process.number] = loop.call_later(delay, self._start, process)

    def _start_rest(self) -> None:
        """Start the other processes after one has loaded the App, so an error is printed once."""
        for process in self._processes:
            if not process.is_running and process.number not in self._starts:
                self._start(process)
        self._allow_retirements()

    def _start(self, process: WorkerProcess) -> None:
        self._starts.pop(process.number, None)
        if self._is_stopping:
            return
        release = self._release
        if not all(map(os.path.exists, release.roots)):
            release = self._releases.current()
            _log.warning("release_deleted", extra={"advice": "send SIGHUP before you delete one"})
        try:
            process.start(release)
        except OSError as error:  # The system is temporarily out of resources.
            self._restart_later(process, {"number": process.number, "error": str(error)})
        self._allow_retirements()

    def restart(self, drain_seconds: float) -> None:
        """Restart every process after a code change, giving attempts `drain_seconds` to finish."""
        for process in self._processes:
            if process.is_running:
                process.request_stop(link.DRAIN)
                self._call_later(drain_seconds, partial(self._abandon, process, process.pid))
            elif process is self._processes[0] and process.number not in self._starts:
                self._start(process)

    def reload(self) -> None:
        """Load new code without downtime. The old processes keep leasing until a new one has
        loaded.

        If the new code fails to load, they continue.
        """
        if self._is_stopping:
            return
        release = self._releases.current()
        _log.info("worker_reloads", extra={"directory": release.directory, "roots": release.roots})
        # An earlier reload is still importing, and this one supersedes it.
        for process in self._next:
            process.kill()
        self._draining += [process for process in self._next if process.is_running]
        replacements = [
            self._new_process(process.number, lambda: self._replace(replacements, release))
            for process in self._processes
        ]
        self._next = replacements
        try:
            replacements[0].start(release)
        except OSError as error:
            self._next = []
            _log.error("reload_failed", extra={"error": str(error)})

    def _replace(self, replacements: list[WorkerProcess], release: Release) -> None:
        """Drain the old processes and start the remaining new ones, now that one has loaded."""
        if replacements is self._next and not self._is_stopping:
            timeout = self._settings.drain_seconds + link.EXTRA_SECONDS
            for timer in self._starts.values():
                timer.cancel()
            self._starts.clear()
            for process in self._processes:
                if process.is_running:
                    process.request_stop(link.DRAIN)
                    self._draining.append(process)
                    self._call_later(timeout, partial(_kill_if_running, process))
            self._processes, self._next, self._release = replacements, [], release
        self._start_rest()

    def _on_hangup(self, had_terminal: bool) -> None:
        """Reload, unless the terminal was closed. In that case stop, as any other program would."""
        if had_terminal and not _has_terminal():
            self.stop()
        else:
            self.reload()

    def _abandon(self, process: WorkerProcess, pid: int | None) -> None:
        if process.pid == pid:
            process.request_stop(link.STOP)

    # ------------------------------------------------------------ processes that retire

    def _allow_retirements(self) -> None:
        for process in self._processes:
            if sum(old.number == process.number for old in self._draining) < _DRAINING_MAX:
                process.allow_retirement()

    def _on_retired(self, process: WorkerProcess) -> None:
        """Start a successor, and let the retired process finish its attempts without a deadline."""
        if process.was_asked_to_stop or process not in self._processes:
            return
        successor = self._new_process(process.number, self._start_rest)
        successor.follows_retirement, successor.is_registered = True, process.is_registered
        successor.has_pending_limits = process.has_pending_limits
        self._processes[self._processes.index(process)] = successor
        self._draining.append(process)
        self._backoffs[process.number] = _BACKOFF_SECONDS  # Reset it: a retirement is no crash.
        self._start(successor)

    # ------------------------------------------------------------ processes that hang

    async def _check_heartbeats(self) -> None:
        """Kill processes whose event loop has stalled.

        Code that holds the GIL blocks time limits and signal handlers, while the lease keeper
        keeps renewing its leases.
        """
        # The timeout is at least two lease durations, so that the leases have expired by then.
        limit = max(SILENT_SECONDS, 2 * self._settings.lease_seconds)
        while True:
            self._report_health()
            slept_at = time.monotonic()
            await asyncio.sleep(_CHECK_SECONDS)
            now = time.monotonic()
            was_stopped = now - slept_at > 2 * _CHECK_SECONDS
            for process in self._all:
                if process.heartbeat_at is None:
                    continue
                if was_stopped:
                    # The supervisor was suspended too, so it could not receive heartbeats.
                    process.heartbeat_at = now
                elif now - process.heartbeat_at > limit:
                    advice = "if a task holds the GIL for this long, give it execution='process'"
                    fields = {**_log_fields(process), "advice": advice}
                    _log.error("worker_process_silent", extra=fields)
                    process.kill(f"it was blocked for {limit:g} s")

    def _report_health(self) -> None:
        if not self._settings.health_file:
            return
        is_ready = any(
            process.is_ready and process.is_running and not process.has_given_up
            for process in self._all
        )
        try:
            _overwrite(self._settings.health_file, b"ready\n" if is_ready else b"starting\n")
        except OSError as error:
            _log.error("health_file_not_written", extra={"error": str(error)})


def _overwrite(path: str, content: bytes) -> None:
    """Write a file without emptying it first, so that a probe of a ready worker never fails.

    A rename would need a writable directory, and cannot replace a file that is a mount point.
    """
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb", buffering=0) as file:
        file.write(content)
        if os.fstat(file.fileno()).st_size > len(content):  # A device cannot be truncated.
            file.truncate()


def _kill_if_running(process: WorkerProcess) -> None:
    if process.is_running:
        _log.error("worker_process_killed", extra=_log_fields(process))
        process.kill()


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


def _log_fields(process: WorkerProcess) -> dict[str, object]:
    return {"number": process.number, "pid": process.pid}


def _reap_orphans(ours: Sequence[int | None]) -> None:
    """Reap the orphaned zombies that process 1 of a container inherits."""
    if sys.platform == "darwin":  # macOS has no containers, and Python lacks `os.waitid` there.
        return
    while True:
        try:
            exited = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return
        if exited is None or exited.si_pid in ours:
            return
        os.waitpid(exited.si_pid, 0)


def require_watchfiles() -> None:
    if find_spec("watchfiles") is None:
        raise InvalidRequest("--reload needs the package watchfiles: pip install watchfiles")


async def supervise(settings: WorkerSettings, processes: int, watched: Path | None = None) -> int:
    """Run worker processes until a signal stops them, and return the exit status.

    For development, they are restarted when a Python file under the directory `watched` changes.
    """
    supervisor = Supervisor(settings, processes, waits_for_changes=watched is not None)
    if watched is None:
        return await supervisor.run()
    watching = asyncio.create_task(_watch(supervisor, watched))
    try:
        await asyncio.sleep(0)  # Start watching before any process reads the files.
        return await supervisor.run()
    finally:
        await cancel_and_wait(watching)


async def _watch(supervisor: Supervisor, directory: Path) -> None:
    watchfiles = import_module("watchfiles")  # It is an optional dependency.
    watching = watchfiles.awatch(directory, watch_filter=watchfiles.PythonFilter())
    async for changes in cast("AsyncIterator[set[tuple[object, str]]]", watching):
        files = sorted({str(Path(path).relative_to(directory)) for _, path in changes})
        _log.info("files_changed", extra={"files": files})
        supervisor.restart(_CHANGE_DRAIN_SECONDS)
