"""Runs many programs at once on a real deployment while it is disrupted."""

import math
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from tests.support.oracle.checks import Ending, check
from tests.support.oracle.deployment import Deployment
from tests.support.oracle.history import FileHistory
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.programs import Program
from tests.support.oracle.tasks import Signals, retry_by_hand
from tests.support.oracle.worker_app import declare_tasks, history_of

import raftq

_IN_FLIGHT_MAX = 16
_POLL_SECONDS = 0.1
_TASK_SECONDS_MAX = 240


@dataclass
class Report:
    programs: int = 0
    disruptions: dict[str, int] = field(default_factory=dict)
    violations: list[Violation] = field(default_factory=list)


@dataclass
class _Running:
    program: Program
    job: raftq.Job
    history: FileHistory
    signals: Signals
    deadline: float

    def poll(self):
        """Return whether the task has finished, or raise Violation."""
        status = self.job.status()
        self.history.refresh()
        if status.state in ("done", "dead") and not retry_by_hand(self.job, self.history):
            check(self.program, self.history, Ending.of(self.job, self.program), faults=math.inf)
            return True
        if time.monotonic() > self.deadline:
            raise Violation("task is stuck", f"{self.program!r}\n{status}\n{self.history}")
        with suppress(raftq.Conflict):  # The task has just finished.
            self.signals.send(self.history)
        return False


def run(programs, directory: Path, seed, release=None):
    """Run programs under faults, or across an upgrade from `release`, and return a report."""
    with (
        Deployment(directory, seed, release) as deployment,
        raftq.App(deployment.cluster.addresses, timeout="60s", connect_timeout="60s") as app,
        ThreadPoolExecutor(1) as disruptor,
    ):
        load = _Load(programs, directory, declare_tasks(app))
        disruptions = deployment.upgrades() if release else deployment.faults()
        # The load is paced so that it outlasts an upgrade, or one fault of each kind.
        share = min(math.ceil(len(programs) / (6 if release else 4)), _IN_FLIGHT_MAX * 2)
        for disruption in disruptions:
            if load.has_finished:
                break
            load.admit(share)
            load.run_until_progress()
            disrupting = disruptor.submit(deployment.disrupt, disruption)
            load.run_until(disrupting.done)
            disrupting.result()
        load.admit(len(programs))
        load.run_until(lambda: load.has_finished)
        load.report.disruptions = dict(deployment.events)
        return load.report


class _Load:
    def __init__(self, programs, directory, tasks):
        self._directory = directory
        self._tasks = tasks
        self._waiting = deque(enumerate(programs))
        self._admitted = 0
        self._running = []
        self._histories = []
        self.report = Report()
        tasks.take_unique_key()

    @property
    def has_finished(self):
        return not (self._waiting or self._running)

    def admit(self, count):
        """Allow this many further programs to start."""
        self._admitted = count

    def run_until_progress(self):
        """Let the workers get busy, so that the next fault hits them and cannot starve them."""
        wanted = self._count_events() + 8 * min(self._admitted, _IN_FLIGHT_MAX)
        self.run_until(lambda: self._count_events() >= wanted or not self._running)

    def _count_events(self):
        return sum(len(history.events) for history in self._histories)

    def run_until(self, condition):
        while True:
            while self._waiting and self._admitted and len(self._running) < _IN_FLIGHT_MAX:
                self._start(*self._waiting.popleft())
            self._running = [task for task in self._running if not self._has_ended(task)]
            if condition():
                return
            time.sleep(_POLL_SECONDS)

    def _start(self, number, program):
        key = str(self._directory / f"program-{number}")
        Path(f"{key}.json").write_bytes(msgspec.json.encode(program))
        Path(f"{key}.history").touch()
        job, history = self._tasks.enqueue(program, key), history_of(key)
        deadline = time.monotonic() + _TASK_SECONDS_MAX
        self._running.append(_Running(program, job, history, Signals(program, job), deadline))
        self._histories.append(history)
        self._admitted -= 1

    def _has_ended(self, task):
        try:
            if not task.poll():
                return False
        except Violation as violation:
            self.report.violations.append(violation)
        self.report.programs += 1
        return True
