"""Times how fast workers drain a backlog. The releases use this, so it must not import raftq."""

import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.peers.processes import signal_family

_MARKS = 50
"""The number of a backlog's tasks that record their time."""
_DRAIN_SECONDS_MAX = 90
_SETTLE_SECONDS = 0.1
"""The time for the last acks and results, before the next slice."""


@dataclass(frozen=True)
class Backlog:
    """A number of tasks, and the file in which workers record their progress.

    Attributes:
        poll_seconds: How long an idle worker may sleep between polls. It is stopped for at least
            that long, so that all its processes poll as soon as they resume.
    """

    directory: Path
    tasks: int
    poll_seconds: float = 0

    @property
    def _path(self) -> Path:
        return self.directory / "progress"

    def record(self, number: int) -> None:
        """Each task calls this with its number, which counts from one."""
        if number % (self.tasks // _MARKS) == 0:
            with self._path.open("a") as file:
                file.write(f"{time.monotonic()}\n")

    def drain(self, worker_pid: int, fill: Callable[[range], object]) -> tuple[int, float]:
        """Fill the backlog, and return a number of tasks and the seconds that they took to drain.

        A signal stops the idle worker meanwhile, so that it starts with a complete backlog.
        """
        self._path.write_text("")
        resumes_at = time.monotonic() + self.poll_seconds
        signal_family(worker_pid, signal.SIGSTOP)
        try:
            fill(range(1, self.tasks + 1))
            time.sleep(max(resumes_at - time.monotonic(), 0))
        finally:
            signal_family(worker_pid, signal.SIGCONT)
        ends_at = time.monotonic() + _DRAIN_SECONDS_MAX
        while len(lines := self._path.read_text().split()) < _MARKS:
            assert time.monotonic() < ends_at, (self.directory / "log").read_text()[-500:]
            time.sleep(0.05)
        time.sleep(_SETTLE_SECONDS)
        times = sorted(map(float, lines))[_MARKS // 5 :]  # The worker's processes wake up first.
        return self.tasks // _MARKS * (len(times) - 1), times[-1] - times[0]
