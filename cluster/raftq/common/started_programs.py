"""Finds and stops the subprocesses that tasks have started.

They get SIGTERM first, and SIGKILL if they do not exit in time. On systems without /proc, only the
process group of a child process is known.
"""

import asyncio
import logging
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from raftq.common.subprocess_internals import after_process_start, wrap_subprocess_starts

_log = logging.getLogger(__name__)
_PROC: Final = Path("/proc")
_KILLED_SECONDS: Final = 1.0
"""A killed process holds its files and ports until it is scheduled once more."""
_POLL_SECONDS: Final = 0.02
_SHARED_HELPER: Final = re.compile(rb"from [\w.]+\.(forkserver|resource_tracker) import main\b")
"""Matches the command lines of the helpers of `multiprocessing` and of its forks, such as loky."""


class Program(NamedTuple):
    """A live process."""

    pid: int
    group: int
    session: int
    start_ticks: int
    """Distinguishes the process from a later one with the same pid."""

    def is_alive(self) -> bool:
        return _inspect(self.pid) == self


_requested_by: Final[dict[Program, int]] = {}
"""The native id of the thread that started each live `multiprocessing` process."""


def started_by_thread(thread_id: int, seconds: float) -> list[Program]:
    """Return the subprocesses that a thread started in the last `seconds`, with their descendants.

    `thread_id` is the native id. Older subprocesses belong to earlier attempts. The fork server and
    the resource tracker are left out: they are children of the first thread that needs them, but
    all threads share them.
    """
    if sys.platform != "linux":
        return []
    since = time.clock_gettime(time.CLOCK_BOOTTIME) - seconds
    since_ticks = int(since * os.sysconf("SC_CLK_TCK")) - 1
    children = _started_by(os.getpid(), thread_id)
    started = [_inspect(pid) for pid in children if not _is_shared_helper(pid)]
    started += [
        program
        for program, thread in _requested_by.copy().items()
        if thread == thread_id and program.is_alive()
    ]
    return with_descendants(
        program.pid
        for program in started
        if program is not None and program.start_ticks >= since_ticks
    )


def with_descendants(pids: Iterable[int]) -> list[Program]:
    found: dict[int, Program] = {}
    left = list(pids)
    while left:
        pid = left.pop()
        program = _inspect(pid)
        if program is None or pid in found:
            continue
        found[pid] = program
        with suppress(OSError):
            for thread in os.listdir(_PROC / str(pid) / "task"):
                left += _started_by(pid, int(thread))
    return list(found.values())


def find_all(matches: Callable[[Program], bool]) -> list[Program]:
    try:
        pids = [int(name) for name in os.listdir(_PROC) if name.isdecimal()]
    except OSError:
        return []
    programs = (_inspect(pid) for pid in pids)
    return [program for program in programs if program is not None and matches(program)]


def send(programs: Iterable[Program], number: int) -> None:
    """Send a signal to those of the processes that are still alive."""
    for program in programs:
        if program.is_alive():
            with suppress(ProcessLookupError, PermissionError):
                os.kill(program.pid, number)


def kill(programs: Iterable[Program]) -> None:
    if sys.platform != "win32":  # Without /proc, no program is ever found.
        send(programs, signal.SIGKILL)


def log_stopped(programs: Iterable[Program], fields: Mapping[str, object]) -> None:
    """Log that subprocesses end with the attempt or step that started them."""
    advice = "if other tasks share one of them, such as a browser, start it in a `working` hook"
    pids = sorted({program.pid for program in programs})
    _log.warning("subprocesses_stopped", extra={**fields, "pids": pids, "advice": advice})


def send_group(group: int, number: int) -> bool:
    """Send a signal to a process group, and return whether the group existed."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)
            return True
    return False


def track_subprocesses(
    loop: asyncio.AbstractEventLoop, note: Callable[[int], None]
) -> WeakSet[asyncio.SubprocessTransport]:
    """Call `note` with the pid of each subprocess started on `loop`, in the starter's context.

    The returned set collects their transports.
    """
    transports = WeakSet[asyncio.SubprocessTransport]()

    async def start_and_note(
        start: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any
    ) -> Any:
        """Start a subprocess and report its pid. If the caller is cancelled, kill it instead."""
        launch = asyncio.ensure_future(start(*args, **kwargs))
        try:
            transport, protocol = await asyncio.shield(launch)
        except asyncio.CancelledError:
            await _kill_unclaimed(launch)
            raise
        if isinstance(loop, asyncio.BaseEventLoop):  # uvloop closes its own transports.
            transports.add(transport)
        note(transport.get_pid())
        return transport, protocol

    wrap_subprocess_starts(loop, start_and_note)
    return transports


async def _kill_unclaimed(launch: asyncio.Future[Any]) -> None:
    """Kill a subprocess whose starter was cancelled. asyncio would spare its descendants."""
    await asyncio.wait([launch])
    if not launch.cancelled() and launch.exception() is None:
        transport = launch.result()[0]
        await wait_or_kill(with_descendants([transport.get_pid()]), 0)
        await close_exited([transport], _KILLED_SECONDS)
        transport.close()


async def close_exited(transports: Iterable[asyncio.SubprocessTransport], seconds: float) -> None:
    """Close the transports of subprocesses that have exited. Call this before closing their loop.

    asyncio is notified of an exit later than /proc shows it, and leaks the transport if the loop
    closes in between. Closing it before the notification would race with asyncio for the exit
    status, so this waits up to `seconds`. Running subprocesses are skipped, as `close` kills them.
    """
    exited = [transport for transport in transports if _inspect(transport.get_pid()) is None]
    deadline = time.monotonic() + seconds
    for transport in exited:
        while transport.get_returncode() is None and time.monotonic() < deadline:
            await asyncio.sleep(_POLL_SECONDS)
        if transport.get_returncode() is not None:
            transport.close()


@cache
def track_multiprocessing() -> None:
    """Record which thread starts each `multiprocessing` process from now on.

    With the `forkserver` start method, which is the default, every such process is a
    child of one server, so /proc does not show which thread it belongs to.
    """
    after_process_start(_record_requester)


def _record_requester(pid: int) -> None:
    """Record that this thread started a process, and evict the processes that have exited."""
    for earlier in _requested_by.copy():
        if not earlier.is_alive():
            _requested_by.pop(earlier, None)
    if (program := _inspect(pid)) is not None:
        _requested_by[program] = threading.get_native_id()


def exit_text(code: int) -> str:
    """Describe how a process ended, given its exit status or the negated number of a signal."""
    if code >= 0:
        return f"ended with code {code}"
    name = next((known.name for known in signal.Signals if known == -code), f"signal {-code}")
    hint = "; did it run out of memory?" if name == "SIGKILL" else ""
    return f"was ended by {name}{hint}"


async def wait_or_kill(programs: Sequence[Program], grace_seconds: float) -> None:
    """Wait for processes that were asked to exit, and kill those that remain."""
    await _wait(programs, grace_seconds)
    kill(programs)
    await _wait(programs, _KILLED_SECONDS)


async def _wait(programs: Sequence[Program], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while any(program.is_alive() for program in programs) and time.monotonic() < deadline:
        await asyncio.sleep(_POLL_SECONDS)


def _started_by(pid: int, thread_id: int) -> list[int]:
    try:
        text = (_PROC / str(pid) / "task" / str(thread_id) / "children").read_text()
    except OSError:
        return []
    return [int(child) for child in text.split()]


def _is_shared_helper(pid: int) -> bool:
    try:
        return _SHARED_HELPER.search((_PROC / str(pid) / "cmdline").read_bytes()) is not None
    except OSError:
        return False


def _inspect(pid: int) -> Program | None:
    """Return a process, or None if it has exited or is a zombie."""
    try:
        text = (_PROC / str(pid) / "stat").read_text(errors="replace")
    except OSError:
        return None
    # The name may contain anything. After it come state, parent, group, session, …, start time.
    state, _, group, session, *more = text.rpartition(")")[2].split()
    if state in "ZX":
        return None
    return Program(pid, int(group), int(session), int(more[15]))
