"""Programs that tasks have started, and how they end with the run.

They are asked first, by SIGTERM, and killed if they have not ended in time. Where the system has no
/proc, only the process group of a child process is known.
"""

import asyncio
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

_PROC: Final = Path("/proc")
_KILLED_SECONDS: Final = 1.0
"""A killed program holds its files and ports until it has had a core once more."""
_LOOK_SECONDS: Final = 0.02
"""Between two looks whether programs have ended."""


class Program(NamedTuple):
    """A process that has not ended."""

    pid: int
    group: int
    session: int
    began: int
    """Tells it from another that gets its pid later."""


def below_thread(thread_id: int, seconds: float) -> list[Program]:
    """Return what a thread of this process has started, with all that was started by that.

    Args:
        thread_id: As the system knows it.
        seconds: How long ago at most; what came before belongs to other runs.
    """
    if sys.platform != "linux":
        return []
    since = time.clock_gettime(time.CLOCK_BOOTTIME) - seconds
    first = int(since * os.sysconf("SC_CLK_TCK")) - 1
    started = [_look_at(pid) for pid in _started_by(os.getpid(), thread_id)]
    return below(each.pid for each in started if each is not None and each.began >= first)


def below(pids: Iterable[int]) -> list[Program]:
    """Return processes with all that they have started."""
    found: dict[int, Program] = {}
    left = list(pids)
    while left:
        pid = left.pop()
        program = _look_at(pid)
        if program is None or pid in found:
            continue
        found[pid] = program
        with suppress(OSError):
            for thread in os.listdir(_PROC / str(pid) / "task"):
                left += _started_by(pid, int(thread))
    return list(found.values())


def where(belongs: Callable[[Program], bool]) -> list[Program]:
    """Return those of all processes that belong to something, like a group."""
    try:
        pids = [int(name) for name in os.listdir(_PROC) if name.isdecimal()]
    except OSError:
        return []
    programs = (_look_at(pid) for pid in pids)
    return [each for each in programs if each is not None and belongs(each)]


def send(programs: Iterable[Program], number: int) -> None:
    """Send a signal to those that have not ended."""
    for each in programs:
        if _look_at(each.pid) == each:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(each.pid, number)


def send_group(group: int, number: int) -> bool:
    """Send a signal to a process group; return whether there was one."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)
        return True
    return False


def note_started(loop: asyncio.AbstractEventLoop, note: Callable[[int], None]) -> None:
    """Have the pid of each program noted that is started on a loop, where it is started."""

    def noting(start: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def starting(*args: Any, **options: Any) -> Any:
            started = await start(*args, **options)
            note(started[0].get_pid())
            return started

        return starting

    for name in ("subprocess_exec", "subprocess_shell"):
        setattr(loop, name, noting(getattr(loop, name)))


async def ended(programs: Sequence[Program], grace_seconds: float) -> None:
    """Wait until programs that were asked to end have ended; then kill what is left."""
    await _wait(programs, grace_seconds)
    send(programs, signal.SIGKILL)
    await _wait(programs, _KILLED_SECONDS)


async def _wait(programs: Sequence[Program], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while any(_look_at(each.pid) == each for each in programs) and time.monotonic() < deadline:
        await asyncio.sleep(_LOOK_SECONDS)


def _started_by(pid: int, thread_id: int) -> list[int]:
    try:
        text = (_PROC / str(pid) / "task" / str(thread_id) / "children").read_text()
    except OSError:
        return []
    return [int(each) for each in text.split()]


def _look_at(pid: int) -> Program | None:
    """Return a process, or None if it has ended; one that nobody has waited for has, too."""
    try:
        text = (_PROC / str(pid) / "stat").read_text(errors="replace")
    except OSError:
        return None
    # Behind the name, which may hold anything: state, parent, group, session, …, begin.
    state, _, group, session, *more = text.rpartition(")")[2].split()
    if state in "ZX":
        return None
    return Program(pid, int(group), int(session), int(more[15]))
