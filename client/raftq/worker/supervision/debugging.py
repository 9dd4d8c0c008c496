"""`raftq worker --debug`: the worker runs in the command's own process, which has the terminal."""

import logging
import os
import signal
import termios
from collections.abc import Generator
from concurrent.futures import wait
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from raftq.app.application.loading import load_app
from raftq.app.execution.logs import LogRouting
from raftq.protocol.errors import RequestError
from raftq.worker.executors.fork_signals import reset_handlers_on_fork
from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.supervision import link
from raftq.worker.supervision.embedded import EmbeddedRuntime
from raftq.worker.supervision.process import force_exit_soon, report_error

_log = logging.getLogger(__name__)
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_POLL_SECONDS: Final = 0.1
"""A signal that another thread receives does not wake the main thread, which runs its handler."""


def run_for_debugger(settings: WorkerSettings) -> int:
    """Run a worker until a signal stops it, and return the exit status."""
    prefetch = settings.prefetch or 0  # Other workers can take the tasks that would wait here.
    settings = replace(settings, prefetch=prefetch, is_embedded=True, is_debugged=True)
    logs = LogRouting(settings.log_level, settings.log_style, "debug")
    with _restoring_terminal():
        try:
            code = _run(EmbeddedRuntime(load_app(settings.target), settings, logs))
        except RequestError as error:
            code = report_error(error)
        except Exception:
            _log.exception("worker_process_broke")
            code = link.EXIT_FAILED
    force_exit_soon(code)
    return code


def _run(runtime: EmbeddedRuntime) -> int:
    received: list[int] = []
    for number in _SIGNALS:
        signal.signal(number, lambda number, _frame: received.append(number))
    reset_handlers_on_fork(_SIGNALS)
    handled = 0
    while not wait([runtime.finished], _POLL_SECONDS).done:
        if len(received) == handled:
            continue
        handled += 1
        if handled == 1:
            _log.info("worker_stops", extra={"advice": "a second signal requeues running tasks"})
            runtime.drain()
        elif handled == 2:
            runtime.abandon()
        else:
            return link.EXIT_FAILED
    return runtime.finished.result()


@contextmanager
def _restoring_terminal() -> Generator[None]:
    """Restore the terminal's echo, which a prompt that is still open at the exit has disabled."""
    attributes = termios.tcgetattr(0) if os.isatty(0) else None
    try:
        yield
    finally:
        if attributes is not None and termios.tcgetattr(0) != attributes:
            termios.tcsetattr(0, termios.TCSANOW, attributes)
