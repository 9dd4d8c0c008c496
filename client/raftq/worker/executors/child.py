"""A child process that runs tasks, one after the other: `python -m raftq.worker.executors.child`.

It ends when the worker closes the socket, and at once when the worker is gone. SIGTERM alone does
nothing, because whoever stops a group of processes means the worker, which decides when runs end;
an order of the worker comes with it.
"""

import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from types import FrameType
from typing import Final
from uuid import UUID

from raftq.protocol.errors import InvalidRequest
from raftq.protocol.options import NewTask
from raftq.worker.apps.app import App
from raftq.worker.apps.loading import AppNotFound, load_app
from raftq.worker.executors import child_messages
from raftq.worker.executors.fork_signals import keep_for_this_process
from raftq.worker.executors.thread_interrupts import LimitReached
from raftq.worker.executors.timed_run import Interrupted, failed, limit_seconds, make_context
from raftq.worker.hooks.lifespan import open_in_child
from raftq.worker.runs.logs import configure_logs, keep_logs
from raftq.worker.runs.outcomes import GiveBack
from raftq.worker.runs.perform import perform
from raftq.worker.runs.run import Run
from raftq.worker.tasks.retry_rules import ALWAYS, RetryRules

_EXIT_ORPHANED: Final = 1
_EXIT_UNABLE: Final = 2


class Child:
    """Runs what the worker sends, on this process's main thread.

    Args:
        connection: To the worker.
        orders_fd: The pipe of the worker's orders.
    """

    def __init__(self, connection: socket.socket, orders_fd: int) -> None:
        self._connection = connection
        self._input = connection.makefile("rb")
        self._orders_fd = orders_fd
        self._sending = threading.Lock()
        self._is_running = False
        self._is_at_limit = False
        self.is_ending = False
        """Whether the worker ordered the end of the run; the process ends with it."""

    def listen(self) -> None:
        """Obey orders from now on."""
        signal.signal(signal.SIGTERM, self._on_signal)
        signal.signal(signal.SIGINT, _ignore)
        keep_for_this_process((signal.SIGTERM, signal.SIGINT))
        threading.Thread(target=self._obey, name="raftq-orders", daemon=True).start()

    def serve(self, app: App) -> None:
        """Run tasks until there are no more."""
        self.send(child_messages.Ready())
        while not self.is_ending and (head := self._input.read(child_messages.LENGTH.size)):
            body = self._input.read(*child_messages.LENGTH.unpack(head))
            self.send(self._run(app, child_messages.job(body)))

    def send(self, answer: child_messages.Answer) -> None:
        """Tell the worker something; safe on any thread."""
        with self._sending, suppress(ConnectionError):
            self._connection.sendall(child_messages.frame(answer))

    def _run(self, app: App, job: child_messages.Job) -> child_messages.Ended:
        result: bytes | None = None
        failure: child_messages.Failure | None = None
        retrying = ALWAYS
        run = Run(
            job.task_id, job.queue, job.token, job.attempt, job.payload, held_until=job.held_until
        )
        try:
            self._is_running = True
            try:
                try:
                    invocation = app.read(run.payload, run.queue)
                except InvalidRequest as error:  # Its code is newer or older than the worker's.
                    failure = child_messages.Failure(str(error), is_unread=True)
                else:
                    retrying = invocation.task.retrying
                    control = _Control(self, run, limit_seconds(invocation))
                    run.check_lease()
                    result = perform(invocation, make_context(run, invocation, control))
            except GiveBack as late:
                failure = child_messages.Failure(str(late), is_late=True)
            except BaseException as problem:
                failure = _failure(problem, retrying)
            self._is_running = False
        except (Interrupted, LimitReached) as late:  # When the task had ended, on the way out.
            failure = _failure(late, retrying)
        follow_ups = run.follow_ups if failure is None else []
        return child_messages.Ended(result, failure, memory_bytes(), follow_ups)

    def _obey(self) -> None:
        while order := os.read(self._orders_fd, 1):
            if order == child_messages.LIMIT_ORDER:
                self._is_at_limit = True
            else:
                self.is_ending = True
            main = threading.main_thread().ident
            assert main is not None
            # Sent to the main thread, and not just handled there: it may wait in a system call.
            signal.pthread_kill(main, signal.SIGTERM)
            # After that: the run would go on, and take its program's end for an answer.
            if os.getpgrp() == os.getpid():
                os.killpg(os.getpid(), signal.SIGTERM)
        if os.getpgrp() == os.getpid():
            os.killpg(os.getpid(), signal.SIGKILL)  # With all that its runs have started.
        os._exit(_EXIT_ORPHANED)

    def _on_signal(self, _signal: int, _frame: FrameType | None) -> None:
        if self._is_running and (self.is_ending or self._is_at_limit):
            self._is_running = False
            raise Interrupted if self.is_ending else LimitReached


class _Control:
    """What a task in a child process can know and ask about its run."""

    def __init__(self, child: Child, run: Run, limit: float | None) -> None:
        self._child = child
        self._run = run
        self._deadline = None if limit is None else time.monotonic() + limit

    @property
    def deadline(self) -> float | None:
        """See RunControl."""
        return self._deadline

    @property
    def is_lost(self) -> bool:
        """See RunControl."""
        return self._child.is_ending

    @property
    def is_cancelled(self) -> bool:
        """See RunControl; a child that is ended is not told why."""
        return self._child.is_ending

    def tell(self, progress: bytes) -> None:
        """See RunControl."""
        self._child.send(child_messages.Told(progress))

    def wait_for(self, ids: Sequence[UUID]) -> None:
        """See RunControl."""
        self._child.send(child_messages.Waiting(list(ids)))

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        """See RunControl."""
        self._run.follow_up(tasks)

    def extend(self, seconds: float) -> None:
        """See RunControl."""
        self._deadline = time.monotonic() + seconds
        self._child.send(child_messages.Extended(seconds))


def _failure(error: BaseException, retrying: RetryRules) -> child_messages.Failure:
    told = failed(error, retrying)
    return child_messages.Failure(told.text, told.delay_ms, told.is_final)


def _ignore(_signal: int, _frame: FrameType | None) -> None:
    """Ignore a signal; unlike SIG_IGN, programs that a task starts do not inherit it."""


def memory_bytes() -> int:
    """Return this process's memory, or 0 where the system does not tell."""
    try:
        pages = int(Path("/proc/self/statm").read_text().split()[1])
    except OSError:
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE")


def main() -> None:
    """Serve the worker that started this process."""
    settings = json.loads(sys.argv[1])
    for fd in (settings["socket"], settings["orders"]):
        os.set_inheritable(fd, False)  # What a task starts must not keep them open.
    child = Child(socket.socket(fileno=settings["socket"]), settings["orders"])
    child.listen()
    log = configure_logs(settings["level"], settings["style"], settings["process"])
    try:
        app = load_app(settings["target"])
        keep_logs(log)
    except AppNotFound as error:
        child.send(child_messages.Unable(error.message))
        sys.exit(_EXIT_UNABLE)
    with ExitStack() as life:
        try:
            life.enter_context(open_in_child(app.hooks))
        except Exception as error:
            child.send(child_messages.Unable(failed(error).text))
            sys.exit(_EXIT_UNABLE)
        child.serve(app)


if __name__ == "__main__":
    main()
