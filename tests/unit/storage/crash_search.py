"""Runs a script against a simulated disk, cuts the power at every step, and checks each outcome.

It can also omit a sync, or fail one and restart on the same page cache. The caller's check raises
if an outcome is wrong.
"""

import errno
import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random

from raftq.protocol.errors import StorageError
from raftq.selftest.memory_files import Keep, Kept, MemoryFile, MemoryFiles, PowerCut
from raftq.storage import files as files_module

_HEADS_BYTES = 120
"""The bytes at the start of a batch that hold headers. The rest belongs to a long command."""

Check = Callable[[MemoryFiles], None]
"""Raises AssertionError or StorageError unless the disk is correct after the crash."""

Scenario = Callable[[MemoryFiles], Check]
"""Runs on a disk until it loses power, and returns the check."""


def search(scenario: Scenario, outcomes: int = 2, lie: str | None = None) -> str | None:
    """Cut the power before each step of a scenario, and return the first violation or None.

    Args:
        outcomes: The number of random outcomes per crash, in addition to losing and keeping
            everything.
        lie: One of the `call_sites`, whose syncs then do nothing.
    """
    steps = _steps(scenario)
    if lie is not None:
        lies = _steps_of(lie, scenario)  # A missing sync is most likely to show right after it.
        steps.sort(
            key=lambda step: min((step - at for at in lies if at <= step), default=sys.maxsize)
        )
    for step in steps:
        disk = MemoryFiles()
        disk.steps_max = step
        if lie is not None:
            disk.is_lying = lambda _: _call_site() == lie
        check = scenario(disk)
        arbitrary = [Random(f"{step}.{i}") for i in range(outcomes)]
        keeps: list[Kept] = [Keep.NOTHING, Keep.EVERYTHING, *arbitrary]
        for keep in keeps:
            try:
                check(disk.crash(keep))
            except (AssertionError, StorageError) as error:
                return f"power cut before step {step}, {keep}: {error}"
    return None


def search_after_failed_syncs(
    script: Callable[[MemoryFiles], None], start: Scenario, outcomes: int = 1
) -> str | None:
    """Fail each sync of `script` in turn, then cut the power before each step of `start`.

    The data of the failed sync stays readable, but no later sync writes it. Return the first
    violation or None.
    """
    for number in count(1):
        has_failed = False

        def scenario(disk: MemoryFiles, number: int = number) -> Check:
            nonlocal has_failed
            steps_max, disk.steps_max = disk.steps_max, None
            failed = _fail_sync(disk, number)
            with suppress(StorageError, OSError):
                script(disk)
            has_failed = bool(failed)
            disk.before_sync = lambda _: None
            disk.steps, disk.steps_max = 0, steps_max
            if isinstance(disk, _Watched):
                disk.alike.clear()
            return start(disk)

        found = search(scenario, outcomes)
        if not has_failed:
            assert number > 1, "the script syncs nothing"
            return None
        if found is not None:
            return f"sync {number} fails; {found}"
    raise AssertionError("unreachable")


def _fail_sync(disk: MemoryFiles, number: int) -> list[Path]:
    """Fail the nth next sync, counted from 1. The result receives its path when it fails."""
    calls: list[Path] = []
    failed: list[Path] = []

    def fail(path: Path) -> None:
        calls.append(path)
        if len(calls) == number:
            failed.append(path)
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    disk.before_sync = fail
    return failed


def call_sites(scenario: Scenario) -> set[str]:
    """Return where a scenario syncs, as `function.method`."""
    found: set[str] = set()

    def note(_: Path) -> bool:
        found.add(_call_site())
        return False

    disk = MemoryFiles()
    disk.is_lying = note
    scenario(disk)
    return found


def _steps(scenario: Scenario) -> list[int]:
    """Return the steps at which a power cut can make a difference."""
    disk = _Watched()
    scenario(disk)
    return [step for step in range(disk.steps + 1) if step not in disk.alike]


def _steps_of(site: str, scenario: Scenario) -> list[int]:
    """Return the steps at which a call site syncs."""
    disk = MemoryFiles()
    steps: list[int] = []

    def note(_: Path) -> bool:
        if _call_site() == site:
            steps.append(disk.steps)
        return False

    disk.is_lying = note
    scenario(disk)
    return steps


class _Watched(MemoryFiles):
    """Records the steps at which a power cut is equivalent to its neighbours.

    These are inside a temporary file, which is not read before its rename, and inside a long
    command.
    """

    def __init__(self) -> None:
        super().__init__()
        self.alike: set[int] = set()

    def open_append(self, path: Path) -> MemoryFile:
        file = super().open_append(path)
        write, differ = file.write, 2 if path.suffix == ".new" else _HEADS_BYTES

        def watched(data: bytes | bytearray | memoryview) -> None:
            first_step = self.steps
            write(data)
            self.alike.update(range(first_step + differ, self.steps - 1))

        vars(file)["write"] = watched
        return file


def _call_site() -> str:
    """Name a sync after the caller that needs durability."""
    method = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    caller = method.f_back
    while caller is not None and caller.f_code.co_filename == files_module.__file__:
        caller = caller.f_back
    assert caller is not None
    return f"{caller.f_code.co_name}.{method.f_code.co_name}"


def until_power_cut(run: Callable[[], None]) -> None:
    """Run something that a power cut may end."""
    try:
        run()
    except PowerCut:
        return


class Killed(Exception):
    """The process was killed at this point, and its disk is unchanged."""


@contextmanager
def kill_at_directory_sync(disk: MemoryFiles) -> Generator[None]:
    """Kill the process where it would make a name durable, after the rename."""

    def kill(path: Path) -> None:
        if not path.suffix and path.name not in disk.names(path.parent):
            raise Killed

    disk.before_sync, before = kill, disk.before_sync
    try:
        yield
    finally:
        disk.before_sync = before
