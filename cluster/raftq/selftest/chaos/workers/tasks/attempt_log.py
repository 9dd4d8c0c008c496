"""The attempt log: each attempt appends a line when it starts and another when it finishes.

The kernel keeps what a killed process has written, so a missing second line means a crash.
"""

import os
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, cast

import msgspec
from msgspec import Struct

from raftq.app.execution.run import Run, machine_seconds
from raftq.worker import Context, Hook

DIRECTORY_VARIABLE: Final = "CHAOS_WORKER"
"""Holds the worker's directory. The attempt log is in its parent directory."""

STARTED: Final = "started"

ENDED: Final = "ended"


class AttemptLogEntry(Struct, frozen=True):
    at: float
    task_id: str
    task: str
    attempt: int
    token: int
    group: int
    """The process group, which equals the pid of the worker process."""
    what: str
    """`STARTED`, `ENDED`, or the name of the exception that the function raised."""
    is_lease_overdue: bool = False
    """Whether the lease had expired by the worker's own estimate."""


def worker_directory() -> Path:
    return Path(os.environ[DIRECTORY_VARIABLE])


class AttemptLogHook(Hook):
    @contextmanager
    def running(self, context: Context) -> Generator[None]:
        _write(context, STARTED)
        try:
            yield
        except BaseException as error:
            _write(context, type(error).__name__)
            raise
        _write(context, ENDED)


def _write(context: Context, what: str) -> None:
    """Append a line with a single write, so that processes cannot interleave."""
    # The public context does not expose the worker's record of the attempt.
    run: Run = cast(Any, context._control)._run
    entry = AttemptLogEntry(
        time.time(),
        str(context.task_id),
        context.name,
        context.attempt,
        context.token,
        os.getpgrp(),
        what,
        machine_seconds() > run.held_until,
    )
    with (worker_directory().parent / "journal").open("ab", buffering=0) as file:
        file.write(msgspec.json.encode(entry) + b"\n")


class LogReader:
    def __init__(self, path: Path) -> None:
        path.touch()
        self._path = path
        self._read_bytes = 0

    def new_lines(self) -> list[bytes]:
        """Return the complete lines that were appended since the previous call."""
        with self._path.open("rb") as file:
            file.seek(self._read_bytes)
            lines = [line for line in file if line.endswith(b"\n")]
        self._read_bytes += sum(map(len, lines))
        return lines
