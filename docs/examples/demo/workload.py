"""What both demos share: they enqueue one task per file, run workers, and verify every result."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final
from uuid import UUID

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from survey import survey
from worker import QUEUE

from raftq.client import AsyncClient, TaskState, UnknownTask

PACE_SECONDS: Final = 0.004
"""The delay between two enqueues, so that the workload is still running when a node is killed."""
TIMEOUT_SECONDS: Final = 100.0
"""The time limit of one request, and of a period in which no task finishes."""
POLL_SECONDS: Final = 0.05
STOP_SECONDS: Final = 20.0


@dataclass(frozen=True, slots=True)
class Report:
    """The counts of tasks at the end. A task is finished if the cluster has its correct result."""

    accepted: int
    finished: int
    recorded_twice: int

    @property
    def lost(self) -> int:
        return self.accepted - self.finished

    @property
    def has_passed(self) -> bool:
        return self.accepted > 0 and self.lost == self.recorded_twice == 0


class Workload:
    """The tasks that a cluster has accepted, and their progress."""

    def __init__(self, client: AsyncClient) -> None:
        self.client: Final = client
        self.files: Final[dict[UUID, Path]] = {}
        self.accepted_at: Final[list[float]] = []
        self.done = 0
        """How many tasks were seen to finish. It keeps growing even if the cluster loses data."""
        self.files_max: int | None = None
        """While this is set, no more than this many files are enqueued."""
        self._is_producing = self._has_ended = False

    async def run(
        self, files: Iterable[Path], inject_faults: Callable[[], Coroutine[None, None, None]]
    ) -> None:
        """Process the files while faults are injected."""
        self._is_producing, self._has_ended = True, False
        async with asyncio.TaskGroup() as group:
            group.create_task(self._produce(files))
            group.create_task(self._watch())
            group.create_task(inject_faults())

    async def wait_until_done(self, count: float) -> None:
        """Wait until `count` tasks are done, or until no further task will finish."""
        while self.done < count and not self._has_ended:
            await asyncio.sleep(0.01)

    async def _produce(self, files: Iterable[Path]) -> None:
        for path in files:
            while len(self.files) == self.files_max and not self._has_ended:
                await asyncio.sleep(PACE_SECONDS)
            if self._has_ended:
                break
            task = await self.client.enqueue(QUEUE, str(path).encode())
            self.files[task.uuid] = path
            self.accepted_at.append(time.monotonic())
            await asyncio.sleep(PACE_SECONDS)
        self._is_producing = False

    async def _watch(self) -> None:
        """Show the progress until the cluster has no unfinished task or stalls."""
        columns = (TextColumn("surveyed"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
        with Progress(*columns) as progress:
            bar = progress.add_task("", total=None)
            last_count, progressed_at = self.done, time.monotonic()
            while time.monotonic() < progressed_at + TIMEOUT_SECONDS:
                was_producing = self._is_producing
                counts = (await self.client.queue(QUEUE)).counts
                if counts["done"] > last_count:
                    self.done += counts["done"] - last_count
                    progressed_at = time.monotonic()
                last_count = counts["done"]
                # The bar must not be complete while tasks are still enqueued, or its clock stops.
                total = len(self.files) + was_producing
                progress.update(bar, completed=self.done, total=total)
                if not was_producing and sum(counts.values()) == last_count + counts["dead"]:
                    break
                await asyncio.sleep(POLL_SECONDS)
        self._has_ended = True

    async def verify(self, ack_logs: Iterable[Path]) -> Report:
        """Compare the cluster's results with results that are computed locally."""
        expected = cache(survey)
        finished = 0
        for task_id, path in self.files.items():
            try:
                status = await self.client.task(task_id)
            except UnknownTask:
                continue
            finished += status.state is TaskState.DONE and status.result == expected(path)
        tokens: dict[str, set[str]] = {}
        for ack_log in ack_logs:
            for line in ack_log.read_text().splitlines() if ack_log.exists() else []:
                task, token = line.split()
                tokens.setdefault(task, set()).add(token)
        acked_twice = sum(len(each) > 1 for each in tokens.values())
        enqueued_twice = max((await self.client.queue(QUEUE)).enqueued - len(self.files), 0)
        return Report(len(self.files), finished, acked_twice + enqueued_twice)


@contextmanager
def workers(addresses: Sequence[str], directory: Path) -> Generator[list[Path]]:
    """Run one worker for each address, and yield the files in which they log their acks."""
    ack_logs = [directory / f"acks-{number}" for number in range(len(addresses))]
    program = str(Path(__file__).with_name("worker.py"))
    running = [
        subprocess.Popen([sys.executable, program, address, ack_log])
        for address, ack_log in zip(addresses, ack_logs, strict=True)
    ]
    try:
        yield ack_logs
    finally:
        for process in running:
            process.terminate()
        for process in running:
            try:
                process.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
