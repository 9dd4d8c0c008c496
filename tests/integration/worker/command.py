"""Runs `raftq worker` for a test, with access to its log, processes and task markers."""

import ctypes
import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

from tests.support.fork_server import Program
from tests.support.processes import children_of, descendants, kill_tree, signal_all
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until

JOBS = Path(__file__).with_name("jobs.py")
_PR_SET_CHILD_SUBREAPER = 36


class WorkerCommand:
    """A worker for the App in `jobs.py`, in its own directory."""

    def __init__(self, directory: Path, addresses: str) -> None:
        self.directory = directory
        self.addresses = addresses
        self.environment: dict[str, str] = {}
        self.process: subprocess.Popen[bytes] | None = None
        shutil.copy(JOBS, directory / "jobs.py")

    def start(self, *arguments: str, as_reaper: bool = False) -> None:
        with (self.directory / "log").open("ab") as log:
            self.process = Program(
                [sys.executable, "-m", "raftq.cli.main", "worker", *(arguments or ("jobs:app",))],
                cwd=self.directory,
                env=ENVIRONMENT | {"RAFTQ_ADDRESSES": self.addresses} | self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=_become_reaper if as_reaper else None,
            )

    def start_and_wait(self, *arguments: str, as_reaper: bool = False) -> None:
        """Start the command and wait until its first process is ready."""
        self.start(*arguments, as_reaper=as_reaper)
        wait_until(lambda: self.events("worker_ready"))

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text()

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the lines of the log with an event."""
        lines = [line for line in self.log.splitlines() if line.startswith("{")]
        found = [cast("dict[str, Any]", json.loads(line)) for line in lines if line.endswith("}")]
        return [each for each in found if each["event"] == name]

    def marks(self, word: str = "") -> list[str]:
        """Return the lines that tasks have written. Each has a label and a pid."""
        path = self.directory / "marks"
        lines = path.read_text().splitlines() if path.exists() else []
        return [line for line in lines if line.startswith(word)]

    def open_gate(self) -> None:
        """Let the waiting tasks finish."""
        (self.directory / "gate").touch()

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the parent."""
        assert self.process is not None
        self.process.send_signal(number)

    def send_to_all(self, number: signal.Signals) -> None:
        """Send a signal to every process, as systemd does."""
        signal_all(self.pids(), number)

    def wait(self, seconds: float = 30.0) -> int:
        """Wait for the exit and return its status."""
        assert self.process is not None
        return self.process.wait(seconds)

    def pids(self) -> list[int]:
        """Return the parent and everything below it."""
        assert self.process is not None
        return descendants(self.process.pid)

    def worker_pids(self) -> list[int]:
        assert self.process is not None
        return children_of(self.process.pid)

    def end(self) -> None:
        """Kill whatever is left."""
        if self.process is not None:
            kill_tree(self.process)


def _become_reaper() -> None:
    """Inherit orphans, as process 1 of a container does."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
