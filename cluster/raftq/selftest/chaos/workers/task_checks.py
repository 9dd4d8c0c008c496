"""Checks each task against its status in the cluster and its entries in the attempt log."""

import asyncio
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.replies import TaskStatus
from raftq.selftest.chaos.workers.fault_periods import FaultPeriods
from raftq.selftest.chaos.workers.tasks.attempt_log import (
    ENDED,
    STARTED,
    AttemptLogEntry,
    LogReader,
)
from raftq.selftest.chaos.workers.tasks.registry import ChaosTask
from raftq.selftest.chaos.workers.worker import WorkerCommand
from raftq.selftest.checks import Violation
from raftq.worker import Job

_LATE_SECONDS: Final = 25.0
"""The fault-free time that a task may take: its time limit, the grace period and a restart."""

_LATE_HARMLESS_SECONDS: Final = 10.0
"""The same for a quick task. On a busy machine a child process takes seconds to start."""

_CLOCK_SECONDS: Final = 0.1
"""The tolerated difference between the cluster's time and the attempt log's."""

_LINES: Final = 8


@dataclass(slots=True, eq=False)
class TrackedTask:
    chaos_task: ChaosTask
    text: str
    job: Job[str]
    enqueued_at: float
    is_harmless: bool
    finished_at: float | None = None
    is_late: bool = False


class TaskChecker:
    """Tracks tasks until they finish, and calls `report` with each violation."""

    def __init__(
        self,
        journal: LogReader,
        workers: Sequence[WorkerCommand],
        faults_seen: FaultPeriods,
        *,
        report: Callable[[Violation], None],
    ) -> None:
        self._journal = journal
        self._workers = workers
        self._faults_seen = faults_seen
        self._report = report

        self._entries: dict[str, list[AttemptLogEntry]] = {}
        self._enqueued: dict[str, TrackedTask] = {}
        self.open: list[TrackedTask] = []
        """The unfinished tasks."""

    @property
    def total(self) -> int:
        return len(self._enqueued)

    def add(self, enqueued: TrackedTask) -> None:
        self._enqueued[str(enqueued.job.id)] = enqueued
        self.open.append(enqueued)

    async def check(self) -> None:
        """Check what has happened since the previous call."""
        checked = list(self.open)
        statuses = await asyncio.gather(*(task.job.astatus() for task in checked))
        self._read_journal()
        for enqueued, status in zip(checked, statuses, strict=True):
            if status.state in FINISHED_STATES:
                assert status.finished_at_ms is not None
                enqueued.finished_at = status.finished_at_ms / 1_000
                self.open.remove(enqueued)
                self._check_end(enqueued, status)
            self._check_time(enqueued, status)

    def _read_journal(self) -> None:
        for line in self._journal.new_lines():
            entry = msgspec.json.decode(line, type=AttemptLogEntry)
            self._entries.setdefault(entry.task_id, []).append(entry)
            enqueued = self._enqueued.get(entry.task_id)
            if enqueued is None or enqueued.finished_at is None or entry.what != STARTED:
                continue
            late = entry.at - enqueued.finished_at
            if late > _CLOCK_SECONDS and not self._was_frozen_after_lease_check(entry):
                self._report_task(
                    "run-again", enqueued, f"ran again {late:.1f} s after it was recorded"
                )

    def _was_frozen_after_lease_check(self, entry: AttemptLogEntry) -> bool:
        """Return whether a freeze explains why an attempt started with an expired lease.

        A worker checks the lease and then calls the task, and SIGSTOP can arrive between the two
        steps. No worker can prevent that, which is why tasks get fencing tokens. A worker that
        still considers the lease valid has a bug, and a freeze does not excuse it.
        """
        return entry.is_lease_overdue and "freeze" in self._faults_seen.between(entry.at, entry.at)

    def _check_end(self, enqueued: TrackedTask, status: TaskStatus) -> None:
        reason = status.errors[-1] if status.errors else ""
        dies_of, outcome = enqueued.chaos_task.dies_of, f"is {status.state}: {_short(reason)}"
        report = partial(self._report_task, "untrue-end", enqueued)
        if dies_of is not None:
            if status.state is not TaskState.DEAD or not re.search(dies_of, reason):
                report(f"{outcome}; expected dead with an error matching {dies_of!r}")
        elif status.state is not TaskState.DONE:
            report(f"{outcome}; expected done")
        else:
            result = enqueued.chaos_task.task._decode_result(status.result) or ""
            if not result.endswith(enqueued.text):
                report("is done with a result that is not its own")
            elif not any(entry.what == ENDED for entry in self._entries_of(enqueued)):
                report("is done, but its function never returned")
        if enqueued.is_harmless:
            self._check_harmless(enqueued, status)

    def _check_harmless(self, enqueued: TrackedTask, status: TaskStatus) -> None:
        assert enqueued.finished_at is not None
        faults = self._faults_seen.between(enqueued.enqueued_at, enqueued.finished_at)
        if status.failures:
            reasons = "; ".join(map(_short, status.errors))
            self._report_task("blamed", enqueued, f"did nothing wrong and has failed: {reasons}")
        elif status.crashes and faults == "nothing":
            self._report_task(
                "blamed", enqueued, f"was lost, but no fault was active: {status.errors}"
            )

    def _check_time(self, enqueued: TrackedTask, status: TaskStatus) -> None:
        until = enqueued.finished_at or time.time()
        took = self._faults_seen.fault_free_seconds(enqueued.enqueued_at, until)
        limit = _LATE_HARMLESS_SECONDS if enqueued.is_harmless else _LATE_SECONDS
        if took > limit and not enqueued.is_late:
            enqueued.is_late = True
            seconds = until - enqueued.enqueued_at
            text = f"is {status.state} by {status.worker} after {seconds:.1f} s"
            self._report_task("late", enqueued, f"{text}, of which nothing excuses {took:.1f} s")

    def _entries_of(self, enqueued: TrackedTask) -> list[AttemptLogEntry]:
        return self._entries.get(str(enqueued.job.id), [])

    def _report_task(self, rule: str, enqueued: TrackedTask, what: str) -> None:
        id = str(enqueued.job.id)
        until = enqueued.finished_at or time.time()
        lines = [f"{enqueued.chaos_task.task.name} {id} {what}"]
        lines.append(f"active faults: {self._faults_seen.between(enqueued.enqueued_at, until)}")
        label = "finished" if enqueued.finished_at else "seen"
        lines.append(f"enqueued at {_clock(enqueued.enqueued_at)}, {label} at {_clock(until)}")
        for entry in self._entries_of(enqueued)[-_LINES:]:
            lines.append(
                f"journal: {_clock(entry.at)} {entry.what}, attempt {entry.attempt}, "
                f"token {entry.token}, worker process {entry.group}"
            )
        for worker in self._workers:
            lines += worker.last_lines(id, _LINES)
        self._report(Violation(rule, "\n    ".join(lines)))


def _short(reason: str) -> str:
    return reason.partition("\n")[0][:200]


def _clock(moment: float) -> str:
    return time.strftime("%H:%M:%S", time.gmtime(moment)) + f".{int(moment % 1 * 1_000):03}"
