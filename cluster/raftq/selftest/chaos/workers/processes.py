"""Finds the processes of a worker by an environment variable that they all inherit."""

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftq.selftest.chaos.workers.tasks.attempt_log import DIRECTORY_VARIABLE

WORKER_PROCESS: Final = "raftq.worker.supervision.process"

CHILD_PROCESS: Final = "raftq.worker.executors.child"


@dataclass(frozen=True, slots=True)
class FoundProcess:
    pid: int
    group: int
    command: str

    @property
    def leads(self) -> bool:
        """Whether this is a worker process, rather than a child or a task's subprocess."""
        return self.pid == self.group and WORKER_PROCESS in self.command


def find_processes(directory: Path) -> list[FoundProcess]:
    """Return the processes of all workers in or below `directory`."""
    return [each for pid in _pids() if (each := _read_process(pid, directory)) is not None]


def _pids() -> Iterator[int]:
    return (int(path.name) for path in Path("/proc").iterdir() if path.name.isdecimal())


def _read_process(pid: int, directory: Path) -> FoundProcess | None:
    place = Path(f"/proc/{pid}")
    try:
        environment = (place / "environ").read_bytes().split(b"\0")
        found = next(each for each in environment if each.startswith(DIRECTORY_VARIABLE.encode()))
        if not Path(os.fsdecode(found.partition(b"=")[2])).is_relative_to(directory):
            return None
        command = (place / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
        return FoundProcess(pid, os.getpgid(pid), command)
    except (OSError, StopIteration):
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
