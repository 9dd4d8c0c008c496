"""A child process that runs tasks one at a time: `python -m raftq.worker.executors.child`.

It exits when the worker closes the socket, and immediately if the worker dies. It ignores SIGTERM
unless a command from the worker accompanies it, because a signal to a group of processes is meant
for the worker, which decides when attempts are stopped.
"""

import _thread
import atexit
import json
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from types import FrameType
from typing import Final
from uuid import UUID

from msgspec import structs

from raftq.app.application.app import App
from raftq.app.application.loading import AppNotFound, load_app
from raftq.app.durable.drivers.step_calls import stop_timed_steps
from raftq.app.durable.run.unrecorded_steps import InterruptedStep
from raftq.app.errors import LimitReached
from raftq.app.execution.app_attempts import limit_seconds, make_context
from raftq.app.execution.logs import LogRouting, restore_root_logger
from raftq.app.execution.outcomes import Interrupted, RequeueTask, RunStopped, failed
from raftq.app.execution.perform import perform
from raftq.app.execution.run import Run
from raftq.app.execution.stacks import sample_attempts
from raftq.app.hooks.lifespan import open_in_child
from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.app.jobs.thread_contexts import isolated_context, run_in_context
from raftq.app.serialization.secrets import SecretMask
from raftq.app.tasks.retry_rules import ALWAYS, RetryRules
from raftq.client.groups import shared_views
from raftq.common import started_programs
from raftq.protocol.commands import RunEnd, WaitItem
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.options import NewTask
from raftq.worker.executors import child_messages
from raftq.worker.executors.breakpoints import explain_breakpoints
from raftq.worker.executors.fork_signals import reset_handlers_on_fork
from raftq.worker.executors.memory import memory_bytes

_log = logging.getLogger("raftq.worker.executors.child")  # `__name__` is "__main__".
_THREADS_SECONDS: Final = 2.0
"""How long threads that are still running after the `working` hooks may delay the exit."""
_EXIT_THREADS_LEFT: Final = 1
_EXIT_ORPHANED: Final = 1
_EXIT_STARTUP_FAILED: Final = 2


class Child:
    """Runs the worker's requests on the main thread, and reads its commands from `commands_fd`."""

    def __init__(
        self, connection: socket.socket, commands_fd: int, log_fd: int | None = None
    ) -> None:
        connection.setblocking(True)  # gevent or a default timeout in the worker changes the mode.
        self._connection = connection
        self._input = connection.makefile("rb")
        self._commands_fd = commands_fd
        self._log_fd = log_fd
        self._log_owner = (0, 0)
        """The process id and the fencing token of the attempt that may write to `log_fd`."""
        self._sending = threading.Lock()
        self._is_running = False
        self._is_at_limit = False
        self._defers_interrupts = False
        self._has_deferred_interrupt = False
        self._current: Run | None = None
        self.is_stopping = False
        """Whether the worker has stopped the attempt. The process then exits."""

    def listen(self) -> None:
        """Start handling the worker's commands."""
        signal.signal(signal.SIGTERM, self._on_signal)
        signal.signal(signal.SIGINT, _ignore)
        reset_handlers_on_fork((signal.SIGTERM, signal.SIGINT))
        # gevent's patch fails during an import if `threading` knows of a second thread.
        _thread.start_new_thread(self._read_commands, (threading.get_ident(),))

    def serve(self, app: App) -> None:
        self.send(child_messages.ChildReady(can_sample=True))
        while not self.is_stopping and (head := self._input.read(child_messages.LENGTH.size)):
            body = self._input.read(*child_messages.LENGTH.unpack(head))
            shared_views.load()
            request = child_messages.decode_request(body)
            self.send(run_in_context(isolated_context(), self._run, app, request))

    def send(self, message: child_messages.ChildMessage) -> None:
        """Send a message to the worker. This is thread-safe."""
        with self._sending, suppress(ConnectionError):
            self._connection.sendall(child_messages.frame(message))

    def send_whole(self, message: child_messages.ChildMessage) -> None:
        """Send a message, and defer interrupts meanwhile, because they would corrupt the stream."""
        if threading.current_thread() is not threading.main_thread():
            self.send(message)  # Signal handlers run only on the main thread.
            return
        self._defers_interrupts = True
        try:
            self.send(message)
        finally:
            self._defers_interrupts = False
        if self._has_deferred_interrupt:
            self._has_deferred_interrupt = False
            self._on_signal(signal.SIGTERM, None)

    def _run(self, app: App, request: child_messages.RunRequest) -> child_messages.RunFinished:
        """Run one attempt. An interrupt may be raised at any point while `_is_running` is set."""
        result: bytes | None = None
        failure: child_messages.RunFailure | None = None
        retrying = ALWAYS
        run = self._current = Run(
            request.task_id,
            request.queue,
            request.token,
            request.attempt,
            request.payload,
            held_until=request.held_until,
            has_steps=request.has_steps,
            _keeps_failures=request.keeps_failures,
            _keeps_feeds=request.keeps_feeds,
            _combines_waits=request.combines_waits,
            _feed_position=request.feed_position,
            _unread_seconds=request.unread_seconds,
            _publish_tries=partial(self._write_tries, request.token),
        )
        if request.accepts_lost_data:
            run._forward_lost_data = partial(self._send_lost_data, run.token)
        control = _ChildControl(self, run)
        self._log_owner = (os.getpid(), run.token)
        try:
            self._is_running = True
            try:
                try:
                    invocation = app._read(run.payload, run.queue)
                # This process's code is newer or older than the worker's.
                except InvalidRequest as error:
                    failure = child_messages.RunFailure(str(error), is_unread=True)
                else:
                    retrying, run.secrets = invocation.task._retrying, invocation.secrets
                    if (limit := limit_seconds(invocation)) is not None:
                        control.deadline = time.monotonic() + limit
                    run.check_lease()
                    write_log = partial(self._write_log, run)
                    result = perform(invocation, make_context(run, invocation, control, write_log))
            except RunStopped as stop:
                failure = _stop_as_failure(stop)
            except RequeueTask as late:
                failure = child_messages.RunFailure(str(late), is_late=True)
            except BaseException as problem:
                failure = _failure(problem, retrying, run.secrets)
            self._is_running = False
        # The interrupt arrived just after the task had finished.
        except (Interrupted, LimitReached) as late:
            failure = _failure(late, retrying, run.secrets)
        restore_root_logger(run.token)
        self._current = None
        control._run = run._release()
        if run._feed is not None:
            run._feed.is_closed = True
        follow_ups = run.follow_ups if failure is None else []
        return child_messages.RunFinished(
            result, failure, memory_bytes(), follow_ups, run.has_new_steps, run._is_final
        )

    def _send_lost_data(self, token: int, notice: str) -> None:
        self.send_whole(child_messages.LostData(token, notice))

    def _write_log(self, run: Run, text: str) -> None:
        # A thread or a fork of an earlier attempt may still be logging.
        if self._log_fd is not None and self._log_owner == (os.getpid(), run.token):
            run.write_log(text)
            child_messages.write_log(self._log_fd, run.token, bytes(run.log))

    def _write_tries(self, token: int, tries: list[InterruptedStep]) -> None:
        if self._log_fd is not None and self._log_owner == (os.getpid(), token):
            child_messages.write_tries(self._log_fd, token, tries)

    def _read_commands(self, main_thread_id: int) -> None:
        while command := os.read(self._commands_fd, 1):
            if command == child_messages.CONFIRM_COMMAND:
                self._confirm(os.read(self._commands_fd, child_messages.CONFIRMED.size))
            elif command == child_messages.SAMPLE_COMMAND:
                try:  # Reading the source files must not delay a command to stop.
                    threading.Thread(target=self._sample, name="raftq-sample", daemon=True).start()
                except RuntimeError:
                    self.send(child_messages.Sampled({}))
            elif command == child_messages.TIME_LIMIT_COMMAND:
                self._is_at_limit = True
                _interrupt(main_thread_id)
            else:
                self.is_stopping = True
                _interrupt(main_thread_id)
        # The worker has died.
        if os.getpgrp() == os.getpid():
            os.killpg(os.getpid(), signal.SIGKILL)  # This includes the subprocesses of tasks.
        os._exit(_EXIT_ORPHANED)

    def _sample(self) -> None:
        """Send the worker the stack of the running attempt, or an empty reply if that fails."""
        run, reply = self._current, child_messages.Sampled({})
        try:
            reply = child_messages.Sampled(sample_attempts([run.token] if run else []))
        finally:  # The worker sends no further request until it has a reply.
            self.send(reply)

    def _confirm(self, confirmed: bytes) -> None:
        token, position = child_messages.CONFIRMED.unpack(confirmed)
        if (run := self._current) is not None and run.token == token and run._feed is not None:
            run._feed.confirm(position)

    def _on_signal(self, _signal: int, _frame: FrameType | None) -> None:
        if self._defers_interrupts:
            self._has_deferred_interrupt = True
        elif self._is_running and (self.is_stopping or self._is_at_limit):
            self._is_running = False
            raise Interrupted if self.is_stopping else LimitReached


class _ChildControl:
    """The `RunControl` of a task in a child process."""

    def __init__(self, child: Child, run: Run) -> None:
        self._child = child
        self._run = run
        self.deadline: float | None = None
        self._forwarded = run._feed_position
        """The position of the last feed entry that the worker has received."""

    @property
    def is_unwanted(self) -> bool:
        return self._child.is_stopping

    is_lost = is_cancelled = is_unwanted
    """A child that is stopped does not learn the reason."""

    def tell(self, progress: bytes) -> None:
        self._child.send(child_messages.ProgressReport(progress))

    def send_feed(self, buffer: FeedBuffer) -> None:
        """Forward the task's new feed entries to the worker, which sends them to the cluster."""
        self._run._feed = buffer
        after, entries = buffer.entries_after(self._forwarded)
        if entries:
            # Threads may forward the same entries twice, but never leave one out.
            self._child.send_whole(child_messages.NewFeedEntries(buffer.token, after, entries))
            self._forwarded = after + len(entries)

    def wait_for(self, ids: Sequence[UUID]) -> None:
        self._child.send(child_messages.WaitingForTasks(list(ids)))

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        self._run.follow_up(tasks)

    def extend(self, seconds: float) -> None:
        self.deadline = time.monotonic() + seconds
        self._child.send(child_messages.DeadlineExtended(seconds))


def _stop_as_failure(stop: RunStopped) -> child_messages.RunFailure:
    """Convert the stop of a durable task, for example at a wait, to a message for the worker.

    Each kind of suspension has its own field, because not all of them are encoded with a type tag.
    """
    # An older worker does not know `is_stopped`. Setting `is_late` makes it requeue the task.
    delay_ms = round(stop.delay_seconds * 1_000)
    failure = child_messages.RunFailure(str(stop), delay_ms, is_late=True, is_stopped=True)
    if isinstance(stop.suspension, RunEnd):
        return structs.replace(failure, end=stop.suspension)
    if isinstance(stop.suspension, WaitItem):
        return structs.replace(failure, wait=stop.suspension)
    return structs.replace(failure, suspension=stop.suspension)


def _failure(
    error: BaseException, retrying: RetryRules, secrets: SecretMask
) -> child_messages.RunFailure:
    recorded = failed(error, retrying, secrets)
    return child_messages.RunFailure(recorded.text, recorded.delay_ms, recorded.is_final)


def _interrupt(main_thread_id: int) -> None:
    # The signal must go to the main thread itself, which may be blocked in a system call.
    signal.pthread_kill(main_thread_id, signal.SIGTERM)
    stop_timed_steps()
    # Subprocesses are signalled second, or the task would treat their exit as a result.
    if os.getpgrp() == os.getpid():
        _terminate_subprocesses()


def _terminate_subprocesses() -> None:
    """Send SIGTERM to the other processes of this one's group, parents first.

    `killpg` is only a fallback, because it also signals this process, on any thread. If that
    postponed the interrupt, the task would continue as if its subprocess had finished.
    """
    pid = os.getpid()
    group = started_programs.find_all(lambda program: program.group == pid)
    group.sort(key=lambda program: program.start_ticks)
    started_programs.send([program for program in group if program.pid != pid], signal.SIGTERM)
    if not group:  # Processes can be listed only on Linux.
        os.killpg(pid, signal.SIGTERM)


def _ignore(_signal: int, _frame: FrameType | None) -> None:
    """Ignore a signal. Unlike SIG_IGN, this is not inherited by a task's subprocesses."""


def _limit_wait_for_threads() -> None:
    """Keep a thread that a task has left from using up the time for clean-up.

    The interpreter first joins the threads, and then calls the exit handlers, newest first.
    """
    joined = _thread.allocate_lock()
    joined.acquire()
    atexit.register(joined.release)

    def exit_unless_joined() -> None:
        if not joined.acquire(timeout=_THREADS_SECONDS):
            left = [x.name for x in threading.enumerate() if x.is_alive() and not x.daemon]
            advice = "threads kept it from exiting: join them in their task or in a `working` hook"
            fields = {"pid": os.getpid(), "threads": left, "advice": advice}
            _log.warning("child_process_killed", extra=fields)
            os._exit(_EXIT_THREADS_LEFT)

    _thread.start_new_thread(exit_unless_joined, ())


def main() -> None:
    settings = json.loads(sys.argv[1])
    log_fd = settings.get("log")  # An older worker passes none.
    for fd in filter(None, (settings["socket"], settings["orders"], log_fd)):
        os.set_inheritable(fd, False)  # A task's subprocesses must not keep them open.
    shared_views.attach(settings.get("views"))
    child = Child(socket.socket(fileno=settings["socket"]), settings["orders"], log_fd)
    child.listen()
    explain_breakpoints()
    logs = LogRouting(settings["level"], settings["style"], settings["process"])
    try:
        app = load_app(settings["target"])
    except AppNotFound as error:
        child.send(child_messages.StartupFailed(error.message))
        sys.exit(_EXIT_STARTUP_FAILED)
    with ExitStack() as lifespan:
        try:
            lifespan.enter_context(open_in_child(app.hooks))
        except Exception as error:
            child.send(child_messages.StartupFailed(failed(error).text))
            sys.exit(_EXIT_STARTUP_FAILED)
        logs.finish_startup()
        explain_breakpoints()
        child.serve(app)
    _limit_wait_for_threads()


if __name__ == "__main__":
    main()
