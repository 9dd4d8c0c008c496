"""Runs tasks in child processes, for CPU-bound work and code that may hang.

Children start on demand and are reused until they reach their task or memory limit. At its time
limit an attempt gets SIGTERM, which raises an exception in it, and later SIGKILL. If a child dies
by itself, the attempt counts as a crash rather than a failure.
"""

import asyncio
import json
import logging
import math
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import ClassVar, Final

from msgspec import Struct

from raftq.app.errors import RunFailed, UnreadablePayload
from raftq.app.execution.app_attempts import limit_seconds
from raftq.app.execution.logs import Level, Style
from raftq.app.execution.outcomes import (
    ChildStartupFailed,
    Interrupted,
    RequeueTask,
    RunCrashed,
    RunStopped,
)
from raftq.app.execution.run import Run
from raftq.app.execution.stacks import StackSample
from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.app.tasks.task import Invocation
from raftq.client.green_threads import green_threads_problem
from raftq.client.groups import shared_views
from raftq.common import started_programs
from raftq.common.interpreter import module_command
from raftq.common.nameless_files import nameless_file
from raftq.worker.executors import child_messages
from raftq.worker.executors.thread_bridge import LoopBridge
from raftq.worker.executors.timed_run import GRACE_SECONDS, TaskExecutor, TimedRun

_log = logging.getLogger(__name__)
_BACKOFF_SECONDS: Final = 1.0
_BACKOFF_MAX_SECONDS: Final = 10.0
"""The backoff after a child fails to start doubles from the first value to the second."""


_LENT_MAX: Final = 32
"""The maximum number of extra children that run while others wait for tasks. Each costs memory."""
_SLOW_START_SECONDS: Final = 30.0
"""The interval of the warnings about a child that is still starting."""
_SAMPLE_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 0.005
_EXIT_SECONDS: Final = 2.0
"""The least time that a child has to exit. One that has finished its tasks gets the drain time."""
_STOPPING_PER_SLOT_MAX: Final = 8
"""Only the newest children, this many per slot, get the drain time, because each costs memory."""
_FINAL_OUTPUT_SECONDS: Final = 0.2
"""How long a child's last messages may take to arrive after it has exited."""
_STDOUT: Final = 1
_STDERR: Final = 2


class ChildOptions(Struct, frozen=True):
    """How child processes are started, and after how many tasks or how much memory they are
    replaced."""

    target: str
    """The App as `module:name`, followed by other modules to import, separated by commas."""
    tasks_max: int | None = None
    memory_max_bytes: int | None = None
    log_level: Level = "info"
    log_style: Style = "auto"


class ChildLauncher:
    """Starts child processes with the state that the worker process had before its first task.

    Tasks share the working directory, the environment and the standard streams of the worker
    process. A child would otherwise keep for life what some task had set at the moment when it
    started.

    Create the launcher after the App's hooks have started, which may set variables for the
    children.
    """

    directory: ClassVar[str] = os.curdir
    """The working directory before the App was imported, where a child finds the App too."""
    directory_stat: ClassVar[os.stat_result | None] = None

    def __init__(self) -> None:
        self._command = module_command("raftq.worker.executors.child")
        self._environment = dict(os.environ)
        _reserve_standard_descriptors()
        self._stdout, self._stderr = os.dup(_STDOUT), os.dup(_STDERR)

    def start(self, argument: str, descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
        """Start a child. asyncio's subprocesses would depend on the App's event-loop policy."""
        return subprocess.Popen(
            [*self._command, argument],
            cwd=self._usable_directory(),
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=self._stdout,
            stderr=self._stderr,
            pass_fds=descriptors,
            process_group=0,  # Its own group lets the subprocesses of tasks be killed with it.
        )

    def _usable_directory(self) -> str | None:
        """Return the path of the worker's original directory, or None if a child must inherit."""
        with suppress(OSError):  # A deployment may have renamed it and put new code at its path.
            current = os.getcwd()
            if self.directory_stat and os.path.samestat(self.directory_stat, os.stat(current)):
                return current
        try:
            os.stat(os.path.join(self.directory, os.curdir))  # "dir/." needs permission to enter.
        except PermissionError:  # After `sudo -u`, the directory can be inherited but not entered.
            return None
        except OSError:  # It was deleted, but an installed App can still be imported.
            return os.sep
        return self.directory

    def close(self) -> None:
        os.close(self._stdout)
        os.close(self._stderr)


def _reserve_standard_descriptors() -> None:
    """Open /dev/null in place of closed standard streams, so that no other file gets the number."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)


class ChildProcess:
    """The worker's handle on a child process. The `child` module is the other side."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._commands_fd: int | None = None
        self._log_fd: int | None = None
        self._watchers: list[asyncio.Task[None]] = []
        self._run: Run | None = None
        self._timed: TimedRun | None = None
        self._can_sample = False
        self._sampling: asyncio.Future[dict[int, StackSample]] | None = None
        self._tasks = 0
        self._memory_bytes = 0
        self._was_signalled = False
        self._is_ready = False
        self._stopped_at: float | None = None
        """When the wait for the process's exit began."""
        self.clean_up_by: Callable[[], float] = lambda: 0.0
        """Returns the time at which a stopping child is killed, if it had started."""
        self.is_surplus = False
        """Whether so many newer children are cleaning up that this one gets no extra time."""
        self._startup_error: str | None = None
        """Why the child cannot import the App."""
        self.has_exited = False
        """Whether the process has exited or is about to."""
        self.was_interrupted = False
        """Whether the process died or was stopped during an attempt."""

    async def start(self, options: ChildOptions, launcher: ChildLauncher) -> None:
        """Start the process and wait, however long it takes, until it is ready for tasks.

        Raises:
            OSError: The system cannot start a process.
            RunCrashed: The import or a hook failed.
        """
        _reserve_standard_descriptors()
        ours, theirs = socket.socketpair()
        child_commands, self._commands_fd = os.pipe()
        self._log_fd = nameless_file("raftq-log")
        views_fd = shared_views.descriptor()
        try:
            settings = {
                "target": options.target,
                "socket": theirs.fileno(),
                "orders": child_commands,
                "log": self._log_fd,
                "views": views_fd,
                "level": options.log_level,
                "style": options.log_style,
                "process": "child",
            }
            reader, self._writer = await asyncio.open_connection(sock=ours)
            inherited = (theirs.fileno(), child_commands, *filter(None, [self._log_fd, views_fd]))
            self._process = launcher.start(json.dumps(settings), inherited)
        finally:
            theirs.close()
            os.close(child_commands)
        exiting = asyncio.create_task(self._close_on_exit(self._process, reader))
        ready = asyncio.get_running_loop().create_future()
        reading = asyncio.create_task(self._read(reader, ready.set_result))
        self._watchers = [reading, exiting]
        waited_for, started_at = [ready, reading], time.monotonic()
        wait = partial(asyncio.wait, waited_for, return_when=asyncio.FIRST_COMPLETED)
        while not (await wait(timeout=_SLOW_START_SECONDS))[0]:
            advice = "a task waits until it has imported the App and entered the `working` hooks"
            fields = {"pid": self._process.pid, "seconds": round(time.monotonic() - started_at)}
            _log.warning("child_process_starts_slowly", extra={**fields, "advice": advice})
        if not ready.done():
            raise RunCrashed(self._startup_error or await self._describe_exit())

    async def run(self, run: Run, invocation: Invocation, executor: TaskExecutor) -> bytes | None:
        timed = TimedRun(executor, run, limit_seconds(invocation), self)
        self._run, self._timed = run, timed
        self._tasks += 1
        assert self._writer is not None
        request = child_messages.RunRequest(
            run.payload,
            run.task_id,
            run.queue,
            run.token,
            run.attempt,
            run.held_until,
            run.has_steps,
            run._keeps_failures,
            run._keeps_feeds,
            run._feed_position,
            run._combines_waits,
            accepts_lost_data=True,
            unread_seconds=run._unread_seconds,
        )
        if self._log_fd is not None:
            run._child_tries = partial(child_messages.read_tries, self._log_fd, run.token)
        self._writer.write(child_messages.frame(request))
        timed.start_clock()
        if self.has_exited:
            timed.end(None, RunCrashed("the child process exited before the attempt started"))
        try:
            return await timed.wait()
        finally:
            self._run, self._timed = None, None
            if self._log_fd is not None:
                run.log += child_messages.read_log(self._log_fd, run.token)
                run._child_tries = run._child_tries().copy  # The file is reused or closed next.
            self.was_interrupted = self.has_exited or self._was_signalled

    async def sample(self, tokens: Collection[int]) -> dict[int, StackSample]:
        """Return where the attempt is, if it is one of these."""
        run, timed, process = self._run, self._timed, self._process
        if not (self._can_sample and run and timed and process and run.token in tokens):
            return {}
        if self._sampling is None or self._sampling.done():
            self._sampling = asyncio.get_running_loop().create_future()
            self._command(child_messages.SAMPLE_COMMAND)
        await asyncio.wait([self._sampling], timeout=_SAMPLE_SECONDS)
        if self._sampling.done():
            return self._sampling.result()
        place = "a child process that does not respond"
        text = f"A C call may hold the GIL. Run `py-spy dump --pid {process.pid}` on the worker.\n"
        return {run.token: StackSample(place, text, has_time_limit=timed.deadline is not None)}

    def needs_replacement(self, options: ChildOptions) -> bool:
        """Return whether the process must be replaced."""
        tasks, memory = options.tasks_max, options.memory_max_bytes
        return (
            self.has_exited
            or self._was_signalled
            or (tasks is not None and self._tasks >= tasks)
            or (memory is not None and self._memory_bytes > memory)
        )

    async def stop(self, grace_seconds: float) -> None:
        """Let the process exit, or kill it. The subprocesses of an interrupted attempt are stopped
        too."""
        self.has_exited = True
        if self._writer is not None:
            self._writer.close()
        if self._process is not None:
            await self._wait_or_kill(self._process)
            if self.was_interrupted:
                await self._stop_subprocesses(self._process.pid, grace_seconds)
        for descriptor in filter(None, (self._commands_fd, self._log_fd)):
            os.close(descriptor)
        self._commands_fd = self._log_fd = None
        if self._watchers:
            await asyncio.wait(self._watchers)

    async def _stop_subprocesses(self, group: int, grace_seconds: float) -> None:
        if not self._was_signalled:
            started_programs.send_group(group, signal.SIGTERM)
        await started_programs.wait_or_kill(
            started_programs.find_all(lambda program: program.group == group), grace_seconds
        )
        started_programs.send_group(group, signal.SIGKILL)

    async def _read(self, reader: asyncio.StreamReader, on_ready: Callable[[None], None]) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = await reader.readexactly(child_messages.LENGTH.size)
                body = await reader.readexactly(*child_messages.LENGTH.unpack(head))
                match child_messages.decode_message(body):
                    case child_messages.ChildReady(can_sample=can_sample):
                        self._can_sample, self._is_ready = can_sample, True
                        on_ready(None)
                    case child_messages.Sampled(samples=samples):
                        assert self._sampling is not None
                        self._sampling.set_result(samples)
                    case child_messages.StartupFailed(reason=reason):
                        self._startup_error = reason
                    case report:
                        if self._run is not None and self._timed is not None:
                            self._on_report(report, self._run, self._timed)
        self.has_exited = True
        how = await self._describe_exit()
        if self._timed is not None:
            self._timed.end(None, Interrupted() if self._was_signalled else RunCrashed(how))

    def _on_report(self, report: child_messages.ChildMessage, run: Run, timed: TimedRun) -> None:
        """Act on a message about the attempt in progress."""
        if isinstance(report, child_messages.DeadlineExtended):
            timed.extend(report.seconds)
        elif isinstance(report, child_messages.ProgressReport):
            run.tell(report.progress)  # Not deferred, so that it precedes the outcome.
        elif isinstance(report, child_messages.WaitingForTasks):
            timed.wait_for(report.ids)
        elif isinstance(report, child_messages.NewFeedEntries) and report.token == run.token:
            # Keep a copy of the entries, so that they are sent even if the child blocks or dies.
            if run._feed is None:
                run._feed = FeedBuffer(run.token, run._feed_position)
                run._watch_feed(run._feed, partial(self._confirm, run.token))
            run._feed.merge(report.after, report.entries)
        elif isinstance(report, child_messages.LostData) and report.token == run.token:
            run._note_lost_data(report.notice)
        elif isinstance(report, child_messages.RunFinished):
            self._memory_bytes = report.memory_bytes
            run.has_new_steps, run._is_final = report.has_new_steps, report.is_final
            run.follow_up(report.follow_ups)
            timed.end(report.result, _failure(report.failure))

    async def _close_on_exit(
        self, process: subprocess.Popen[bytes], reader: asyncio.StreamReader
    ) -> None:
        """Close the stream once the process has exited, because a task's fork may keep it open."""
        while process.poll() is None:
            await asyncio.sleep(_FINAL_OUTPUT_SECONDS)
        await asyncio.sleep(_FINAL_OUTPUT_SECONDS)
        reader.feed_eof()

    def _confirm(self, token: int, position: int) -> None:
        confirmed = child_messages.CONFIRMED.pack(token, position)
        self._command(child_messages.CONFIRM_COMMAND + confirmed)

    def _command(self, command: bytes) -> None:
        if self._commands_fd is not None:
            with suppress(OSError):
                os.write(self._commands_fd, command)

    def interrupt(self) -> bool:
        self._was_signalled = True
        if self._timed is None or self._timed.is_unwanted:
            self._command(child_messages.STOP_COMMAND)
        else:
            self._command(child_messages.TIME_LIMIT_COMMAND)
        return True

    def force_stop(self) -> None:
        if self._process is not None:
            started_programs.send_group(self._process.pid, signal.SIGKILL)

    async def _wait_or_kill(self, process: subprocess.Popen[bytes]) -> int:
        self._stopped_at = stopped_at = self._stopped_at or time.monotonic()
        while (code := process.poll()) is None:
            has_extra_time = self._is_ready and not self.is_surplus
            kill_at = max(stopped_at + _EXIT_SECONDS, self.clean_up_by() if has_extra_time else 0)
            if (now := time.monotonic()) > kill_at:
                self._log_kill(process.pid, now - stopped_at)
                self.force_stop()
            await asyncio.sleep(_POLL_SECONDS)
        return code

    def _log_kill(self, pid: int, seconds: float) -> None:
        if self._is_ready:
            self._is_ready = False
            advice = "its clean-up took too long: shorten its `working` hooks, or raise --drain"
            if self._was_signalled:
                advice = "its attempt was interrupted, so its clean-up does not get the drain time"
            elif self.is_surplus:
                advice = "too many children are cleaning up: shorten their `working` hooks, or "
                advice += "raise --max-child-tasks or --max-child-memory"
            fields = {"pid": pid, "seconds": round(seconds, 1), "advice": advice}
            _log.warning("child_process_killed", extra=fields)

    async def _describe_exit(self) -> str:
        """Wait for the process to exit, and describe how it did."""
        assert self._process is not None
        code = await self._wait_or_kill(self._process)
        return f"child process {self._process.pid} {started_programs.exit_text(code)}"


def _failure(failure: child_messages.RunFailure | None) -> Exception | None:
    if failure is None:
        return None
    if failure.is_stopped:
        suspension = failure.end or failure.wait or failure.suspension
        return RunStopped(failure.text, suspension, (failure.delay_ms or 0) / 1_000)
    if failure.is_late:
        return RequeueTask(failure.text)
    if failure.is_unread:
        return UnreadablePayload(failure.text)
    return RunFailed(failure.text, failure.delay_ms, failure.is_final)


class ProcessExecutor(TaskExecutor):
    """Runs tasks in child processes. Use it as an async context manager.

    Args:
        size: The size of the pool. Waiting for a child does not count against a time limit.
        grace_seconds: How long an attempt may take to finish after SIGTERM.
        clean_up_seconds: How long a child may take to exit, for example to leave its hooks.
        clean_up_by: Returns the `time.monotonic` time at which a stopping worker cuts that short.
    """

    def __init__(
        self,
        worker_loop: LoopBridge,
        size: int,
        options: ChildOptions,
        clean_up_seconds: float = _EXIT_SECONDS,
        *,
        grace_seconds: float = GRACE_SECONDS,
        is_debugged: bool = False,
        clean_up_by: Callable[[], float] = lambda: math.inf,
    ) -> None:
        super().__init__(worker_loop, grace_seconds=grace_seconds, is_debugged=is_debugged)
        self.size = size
        self._options = options
        self.clean_up_seconds = clean_up_seconds
        self.clean_up_by = clean_up_by

        self._slots = asyncio.Semaphore(size)
        self._waiting = 0
        """The number of children that wait for other tasks, and may lend their slots meanwhile."""
        self._owed = 0
        """The number of lent slots to reclaim. That many releases are skipped."""
        self._idle: list[ChildProcess] = []
        self._busy: set[ChildProcess] = set()
        self._stopping: dict[asyncio.Task[None], ChildProcess] = {}
        """The children that are cleaning up, oldest first."""
        self.started_total = 0
        self._backoff_seconds = 0.0
        self._next_try_at = 0.0  # After a failed start, no child is started before this time.
        self._startup_error = ""
        """The startup error that was logged last."""

    async def __aenter__(self) -> ProcessExecutor:
        self._launcher = ChildLauncher()
        return self

    async def __aexit__(self, *_: object) -> None:
        for child in self._idle:
            self._retire(child)
        self._idle.clear()
        self._launcher.close()
        if self._stopping:
            await asyncio.wait(self._stopping)

    async def run(self, run: Run, invocation: Invocation) -> bytes | None:
        """Run a task. See `TimedRun.wait` for further exceptions.

        Raises:
            RunCrashed: The child died.
            ChildStartupFailed: No child can import the App.
            RequeueTask: No child can be started at the moment.
        """
        await self._slots.acquire()
        try:
            return await self._run(run, invocation)
        finally:
            if self._owed:
                self._owed -= 1
            else:
                self._slots.release()

    async def _run(self, run: Run, invocation: Invocation) -> bytes | None:
        child = await self._take()
        self._busy.add(child)
        try:
            return await child.run(run, invocation, self)
        finally:
            self._busy.remove(child)
            if not child.needs_replacement(self._options) and len(self._idle) < self.size:
                self._idle.append(child)
            else:
                stopping = self._retire(child)
                if child.was_interrupted:  # No other attempt may start while its subprocesses run.
                    await asyncio.shield(stopping)

    async def sample(self, tokens: Collection[int]) -> dict[int, StackSample]:
        by_child = await asyncio.gather(*[child.sample(tokens) for child in self._busy])
        return {token: sample for samples in by_child for token, sample in samples.items()}

    def lend(self, is_waiting: bool) -> None:
        """Allow one extra child for as long as another one is waiting."""
        if is_waiting:
            self._waiting += 1
            if self._waiting <= _LENT_MAX:
                self._slots.release()
        else:
            self._waiting -= 1
            if self._waiting < _LENT_MAX:
                self._owed += 1

    async def _take(self) -> ChildProcess:
        """Return an idle child, or start one unless an earlier failure has suspended that."""
        while self._idle:
            child = self._idle.pop()
            if not child.has_exited:
                return child
            self._retire(child)
        for oldest in list(self._stopping.values())[: -_STOPPING_PER_SLOT_MAX * self.size]:
            oldest.is_surplus = True
        left = self._next_try_at - time.monotonic()
        if left > 0 and self._startup_error:
            raise ChildStartupFailed(self._startup_error, retry_seconds=left)
        if left > 0:
            raise RequeueTask(
                "child processes cannot be started at the moment", left, is_known=True
            )
        self.started_total += 1
        child = ChildProcess()
        try:
            await child.start(self._options, self._launcher)
        except asyncio.CancelledError:
            self._retire(child)
            raise
        # The system is out of resources, or gevent raises TypeError after a task has patched.
        except (OSError, RuntimeError, MemoryError, TypeError) as error:
            self._retire(child)
            raise RequeueTask(
                f"no child process can be started: {green_threads_problem() or error}",
                self._back_off(),
            ) from None
        except RunCrashed as error:
            self._retire(child)
            if str(error) != self._startup_error:  # Log it once, however many tasks are affected.
                self._startup_error = str(error)
                _log.error("child_process_cannot_work", extra={"reason": self._startup_error})
            self._back_off()
            raise ChildStartupFailed(self._startup_error) from None
        self._backoff_seconds, self._startup_error = 0.0, ""
        return child

    def _back_off(self) -> float:
        """Suspend the starting of children with exponential backoff, and return the delay."""
        self._backoff_seconds = min(
            max(2 * self._backoff_seconds, _BACKOFF_SECONDS), _BACKOFF_MAX_SECONDS
        )
        self._next_try_at = time.monotonic() + self._backoff_seconds
        return self._backoff_seconds

    def _retire(self, child: ChildProcess) -> asyncio.Task[None]:
        """Stop a child. An interrupted one gets no extra time, because the outcome of its attempt
        waits for the exit, and its hooks may be waiting for the very work that hangs."""
        if not child.was_interrupted:
            deadline = time.monotonic() + self.clean_up_seconds
            child.clean_up_by = lambda: min(deadline, self.clean_up_by())
        task = asyncio.create_task(child.stop(self.grace_seconds))
        self._stopping[task] = child
        task.add_done_callback(self._stopping.pop)
        return task
