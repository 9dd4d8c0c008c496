"""Times how fast workers drain a backlog. The releases use this, so it must not import raftq."""

import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.peers.processes import signal_family
from tests.peers.slices import slices

_MARKS = 50
"""The number of a backlog's tasks that record their time."""
_DRAIN_SECONDS_MAX = 90
_SETTLE_SECONDS = 0.15
"""The time for the last acks and results, before the worker is stopped."""


@dataclass(frozen=True)
class Backlog:
    """A number of tasks, and the file in which workers record their progress."""

    directory: Path
    tasks: int

    @property
    def _path(self) -> Path:
        return self.directory / "progress"

    def record(self, number: int) -> None:
        """Each task calls this with its number, which counts from one."""
        if number % (self.tasks // _MARKS) == 0:
            with self._path.open("a") as file:
                file.write(f"{time.monotonic()}\n")

    def drains(
        self, worker_pid: int, fill: Callable[[range], object], count: int
    ) -> Iterator[tuple[int, float]]:
        """Fill and drain the backlog in each of `count` slices, and yield tasks and seconds.

        The first backlog is not timed, and waits for the worker to start. The worker is stopped
        by a signal while it is idle, so that each backlog is complete before it is drained.
        """
        self._drain(worker_pid, fill)
        try:
            signal_family(worker_pid, signal.SIGSTOP)
            for _ in slices(count):
                yield self._drain(worker_pid, fill)
                signal_family(worker_pid, signal.SIGSTOP)
        finally:
            signal_family(worker_pid, signal.SIGCONT)

    def _drain(self, worker_pid: int, fill: Callable[[range], object]) -> tuple[int, float]:
        self._path.write_text("")
        fill(range(1, self.tasks + 1))
        signal_family(worker_pid, signal.SIGCONT)
        ends_at = time.monotonic() + _DRAIN_SECONDS_MAX
        while len(lines := self._path.read_text().split()) < _MARKS:
            assert time.monotonic() < ends_at, (self.directory / "log").read_text()[-500:]
            time.sleep(0.05)
        time.sleep(_SETTLE_SECONDS)
        times = sorted(map(float, lines))[_MARKS // 5 :]  # The worker's processes wake up first.
        return self.tasks // _MARKS * (len(times) - 1), times[-1] - times[0]
