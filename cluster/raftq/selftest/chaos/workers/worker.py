"""Starts, signals and restarts one `raftq worker`, and reads its log.

Its processes are found by an environment variable that they all inherit.
"""

import asyncio
import os
import signal
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import msgspec

from raftq.common.interpreter import module_command
from raftq.selftest.chaos.workers.tasks.attempt_log import DIRECTORY_VARIABLE, LogReader

TARGET: Final = "raftq.selftest.chaos.workers.tasks:app"
SLOTS: Final = 4
"""The slots of each worker for each kind of execution."""
LEASE_SECONDS: Final = 2.0
CAN_RELOAD: Final = find_spec("watchfiles") is not None
_DRAIN_SECONDS: Final = 3.0
_STOP_SECONDS: Final = 30.0
"""The time for a worker to finish its attempts, wait out the grace period and exit."""
_MEMORY_MIB: Final = 150
_DIED: Final = b'"worker_process_died"'
_REPLACED: Final = b'"worker_process_replaced"'
_NOISE: Final = b'"still at it"'
_NOT_SHOWN: Final = ("task_id", "level", "exception", "token")
_SHOWN_CHARACTERS: Final = 300
WORKER_PROCESS: Final = "raftq.worker.supervision.process"

CHILD_PROCESS: Final = "raftq.worker.executors.child"


@dataclass(frozen=True, slots=True)
class FoundProcess:
    pid: int
    group: int
    command: str

    @property
    def is_worker_process(self) -> bool:
        """Whether this is a worker process, rather than a child or a task's subprocess."""
        return self.pid == self.group and WORKER_PROCESS in self.command


def find_processes(directory: Path) -> list[FoundProcess]:
    """Return the processes of all workers in or below `directory`."""
    pids = [int(path.name) for path in Path("/proc").iterdir() if path.name.isdecimal()]
    return [each for pid in pids if (each := _read_process(pid, directory)) is not None]


def _read_process(pid: int, directory: Path) -> FoundProcess | None:
    place = Path(f"/proc/{pid}")
    try:
        environment = (place / "environ").read_bytes().split(b"\0")
        found = next(each for each in environment if each.startswith(DIRECTORY_VARIABLE.encode()))
        if not Path(os.fsdecode(found.partition(b"=")[2])).is_relative_to(directory):
            return None
        command = (place / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
        return FoundProcess(pid, os.getpgid(pid), command)
    except OSError, StopIteration:
        return None  # The process has exited or belongs to another user.


def has_connection(directory: Path, port: int) -> bool:
    """Return whether a worker owns the loopback connection with this source port."""
    inode = _inode(port)
    if inode is None:
        return False
    wanted = f"socket:[{inode}]"
    for each in find_processes(directory):
        with suppress(OSError):
            for file in Path(f"/proc/{each.pid}/fd").iterdir():
                with suppress(OSError):
                    if os.readlink(file) == wanted:
                        return True
    return False


def _inode(port: int) -> str | None:
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        fields = line.split()
        if fields[1].endswith(f":{port:04X}") and fields[9] != "0":
            return fields[9]
    return None


@dataclass(frozen=True, slots=True)
class ProcessExit:
    """A worker process exit that the supervisor did not request. `at` is Unix time."""

    at: float
    is_replaced_at_once: bool


class WorkerCommand:
    """A `raftq worker` with its log and processes. It is named after its directory."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory: Final = directory
        self.name: Final = directory.name
        self.log: Final = directory.with_suffix(".log")
        self._process: subprocess.Popen[bytes] | None = None
        self._log_reader = LogReader(self.log)

    def start(self) -> None:
        options = {
            "--concurrency": SLOTS,
            "--children": SLOTS,
            "--lease": f"{LEASE_SECONDS}s",
            "--drain": f"{_DRAIN_SECONDS}s",
            "--child-memory-max": _MEMORY_MIB,
            "--log-style": "json",
        }
        command = [*module_command("raftq.cli.main"), "worker", TARGET]
        command += [str(part) for option in options.items() for part in option]
        command += ["--reload"] if CAN_RELOAD else []
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                cwd=self.directory,
                env={**os.environ, DIRECTORY_VARIABLE: str(self.directory)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def exit_code(self) -> int | None:
        return None if self._process is None else self._process.poll()

    def processes(self) -> list[FoundProcess]:
        return [each for each in find_processes(self.directory) if each.is_worker_process]

    def send_signal(self, signal_number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(signal_number)

    async def wait_exit(self) -> None:
        """Wait until the worker and all its processes have exited, or raise TimeoutError."""
        async with asyncio.timeout(_STOP_SECONDS):
            while self.exit_code is None or find_processes(self.directory):
                await asyncio.sleep(0.05)

    def kill_all(self) -> None:
        self.send_signal(signal.SIGKILL)
        while found := find_processes(self.directory):
            for each in found:
                with suppress(ProcessLookupError):
                    os.kill(each.pid, signal.SIGKILL)
        if self._process is not None:
            self._process.wait()

    def new_exits(self) -> list[ProcessExit]:
        """Return the process exits that were logged since the previous call."""
        lines = self._log_reader.new_lines()
        return [_parse_exit(line) for line in lines if _DIED in line or _REPLACED in line]

    def last_lines(self, about: str, count: int) -> list[str]:
        """Return the last log lines that contain `about`, without the noise of logging tasks."""
        with self.log.open("rb") as file:
            fields = (line for line in file if line.startswith(b"{") and _NOISE not in line)
            found = [line for line in fields if about.encode() in line]
        return [f"{self.name}: {_format_line(line)}" for line in found[-count:]]


def _parse_exit(line: bytes) -> ProcessExit:
    at = datetime.fromisoformat(msgspec.json.decode(line)["ts"]).timestamp()
    return ProcessExit(at, _REPLACED in line)


def _format_line(line: bytes) -> str:
    try:
        fields: dict[str, Any] = msgspec.json.decode(line)
        parts = [str(fields.pop("ts", "")), str(fields.pop("event", ""))]
        parts += [f"{name}={value}" for name, value in fields.items() if name not in _NOT_SHOWN]
        return " ".join(parts)[:_SHOWN_CHARACTERS]
    except msgspec.DecodeError, TypeError, AttributeError:
        return line.decode(errors="replace").rstrip()[:_SHOWN_CHARACTERS]
