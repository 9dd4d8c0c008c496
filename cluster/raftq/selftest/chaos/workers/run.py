"""`raftq chaos --workers`: three healthy nodes, two workers that get faults, and the tasks."""

import asyncio
import json
import os
import shutil
import signal
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Final

from raftq.local_cluster import LocalCluster, NodeProcess
from raftq.selftest.chaos.workers.fault_periods import RECOVERY_SECONDS, FaultPeriods
from raftq.selftest.chaos.workers.faults import FAULTS, FaultTarget
from raftq.selftest.chaos.workers.proxies import Proxies
from raftq.selftest.chaos.workers.stories import STORIES, Stories
from raftq.selftest.chaos.workers.task_checks import TaskChecker, TrackedTask
from raftq.selftest.chaos.workers.tasks.attempt_log import LogReader
from raftq.selftest.chaos.workers.tasks.misbehaving import FATAL
from raftq.selftest.chaos.workers.tasks.registry import TASKS, ChaosTask, app
from raftq.selftest.chaos.workers.tasks.well_behaved import MEET, QUICK
from raftq.selftest.chaos.workers.worker import SLOTS, WorkerCommand, find_processes
from raftq.selftest.checks import Violation

MISBEHAVIOURS: Final = tuple(name for name in TASKS if name not in (QUICK, MEET, *FATAL))
NAMES: Final = [*MISBEHAVIOURS, *STORIES, *FAULTS]
_QUICK_PAUSE_SECONDS: Final = 0.15
_MISBEHAVIOUR_PAUSE_SECONDS: Final = 0.7
_AT_ONCE: Final = (1, 1, 1, 4)
"""Batch sizes for misbehaving tasks. Some bugs need several such tasks at once."""
_READY_SECONDS: Final = 35.0
"""The restart backoff of a process that keeps dying reaches 30 s."""
_FAULT_SECONDS: Final = 45.0
"""The time limit for a fault. On an idle machine an unstoppable task needs 25 s: to get a slot,
reach its time limit, pass two grace periods, drain its worker and have its outcome recorded."""
_SETTLE_SECONDS: Final = 25.0
_REPLACED_MAX: Final = 2
_REPLACED_SECONDS: Final = 15.0
"""More than `_REPLACED_MAX` immediate replacements in this time count as a restart loop."""
_SHOWN = 5
"""How many violations of each rule are printed. The rest are only counted."""


class WorkerChaos:
    """A single-use run.

    Args:
        names: The misbehaviours, stories and faults to choose from.
        report: Called with each violation as soon as it is found.
        note: Called with progress messages.
    """

    def __init__(
        self,
        directory: Path,
        seed: str,
        names: Sequence[str],
        *,
        report: Callable[[Violation], None],
        note: Callable[[str], None],
    ) -> None:
        self.directory = directory
        self.seed = seed
        self.names = names
        self.report = report
        self.note = note

        self._misbehaviours = [
            each for name in MISBEHAVIOURS if name in names for each in TASKS[name]
        ]
        self._faults = [name for name in FAULTS if name in names]
        self._faults_seen = FaultPeriods()
        self._story_names = [name for name in STORIES if name in names]
        self.stories = Stories(directory, self._faults_seen, report)
        self._workers = [WorkerCommand(directory / name) for name in ("w1", "w2")]
        journal = LogReader(directory / "journal")
        self.checker = TaskChecker(journal, self._workers, self._faults_seen, report=report)
        self._replaced_at: dict[str, deque[float]] = {}
        """When each worker recently replaced its process without a backoff."""
        self._enqueue_count = 0
        self.faults_injected: list[str] = []

    async def run(self, seconds: float) -> None:
        """Inject faults for `seconds`, let the workers recover, and check the results."""
        cluster = LocalCluster(self.directory / "cluster")
        ports = [cluster.ports[node.id][0] for node in cluster.nodes]
        async with Proxies(ports) as proxies:
            proxied = (_ProxiedNode(cluster, *each) for each in enumerate(proxies.ports, start=1))
            cluster.nodes = list[NodeProcess](proxied)
            with cluster:
                # The App reads this, both here and in the workers.
                os.environ["RAFTQ_ADDRESSES"] = ",".join(f"127.0.0.1:{p}" for p in proxies.ports)
                try:
                    await self._play(proxies, seconds)
                finally:
                    await app.aclose()
                    for worker in self._workers:
                        worker.kill_all()

    async def _play(self, proxies: Proxies, seconds: float) -> None:
        with self._faults_seen.disturbed("start"):
            for worker in self._workers:
                worker.start()
            await self._wait_ready()
        async with asyncio.TaskGroup() as stories:
            for name in self._story_names:
                stories.create_task(self.stories.repeat(name, Random(f"{self.seed}/{name}")))
            await self._disturb(proxies, seconds)
            self.stories.is_stopping = True
            await self._settle()
        for kind in TASKS[MEET]:
            await self._burst(kind)
        await self._stop()

    async def _disturb(self, proxies: Proxies, seconds: float) -> None:
        async with asyncio.TaskGroup() as tasks:
            background = [
                tasks.create_task(self._enqueue_quick()),
                tasks.create_task(self._enqueue_misbehaviours()),
                tasks.create_task(self._check_periodically()),
            ]
            await self._inject_faults(proxies, time.monotonic() + seconds)
            for task in background:
                task.cancel()

    async def _enqueue(self, chaos_task: ChaosTask, is_harmless: bool = False) -> TrackedTask:
        self._enqueue_count += 1
        text = f"text {self._enqueue_count}"
        enqueued_at = time.time()
        job = await chaos_task.task.aenqueue(text)
        enqueued = TrackedTask(chaos_task, text, job, enqueued_at, is_harmless)
        self.checker.add(enqueued)
        return enqueued

    async def _enqueue_quick(self) -> None:
        while True:
            for chaos_task in TASKS[QUICK]:
                await self._enqueue(chaos_task, is_harmless=True)
                await asyncio.sleep(_QUICK_PAUSE_SECONDS)

    async def _enqueue_misbehaviours(self) -> None:
        random = Random(f"{self.seed}/misbehaviours")
        while True:
            for chaos_task in random.sample(self._misbehaviours, len(self._misbehaviours)):
                while len(self.checker.open) >= SLOTS * len(self._workers):
                    # Apply backpressure, so that no task waits long on a slow machine.
                    await asyncio.sleep(0.1)
                count = random.choice(_AT_ONCE)
                for _ in range(count):
                    await self._enqueue(chaos_task)
                await asyncio.sleep(_MISBEHAVIOUR_PAUSE_SECONDS * count * random.uniform(0.5, 1.5))
            await asyncio.sleep(_MISBEHAVIOUR_PAUSE_SECONDS)

    async def _inject_faults(self, proxies: Proxies, until: float) -> None:
        random = Random(f"{self.seed}/faults")

        async def run_fatal_task(name: str) -> None:
            (chaos_task,) = TASKS[name]
            enqueued = await self._enqueue(chaos_task)
            while enqueued.finished_at is None:
                await asyncio.sleep(0.1)

        while True:
            for name in random.sample(self._faults, len(self._faults)) or [""]:
                await asyncio.sleep(random.uniform(2, 4))
                if time.monotonic() > until:
                    return
                if name:
                    worker = random.choice(self._workers)
                    await self._inject(name, FaultTarget(worker, proxies, random, run_fatal_task))

    async def _inject(self, name: str, target: FaultTarget) -> None:
        worker = target.worker
        what = name if name in FATAL else f"{name} {worker.name}"
        self.note(what)
        self.faults_injected.append(name)
        with self._faults_seen.disturbed(what):
            try:
                async with asyncio.timeout(_FAULT_SECONDS):
                    await FAULTS[name](target)
            except TimeoutError:
                self._report_worker("stuck", worker, f"{name} did not finish in time")
                worker.kill_all()
                worker.start()
            await self._wait_ready()

    async def _check_periodically(self) -> None:
        while True:
            await asyncio.sleep(0.5)
            await self.checker.check()
            self._check_restarts()

    def _check_restarts(self) -> None:
        """Check that worker processes exit only after a fault, and never in a restart loop."""
        for worker in self._workers:
            for end in worker.new_exits():
                if self._faults_seen.is_fault_free(end.at):
                    text = "a worker process exited although no fault was active"
                    self._report_worker("restarted", worker, text)
                if not end.is_replaced_at_once:
                    continue
                last = self._replaced_at.setdefault(worker.name, deque(maxlen=_REPLACED_MAX + 1))
                last.append(end.at)
                if len(last) > _REPLACED_MAX and end.at - last[0] < _REPLACED_SECONDS:
                    text = f"replaced its process {len(last)} times in {end.at - last[0]:.1f} s"
                    self._report_worker("restarted", worker, text)

    async def _wait_ready(self) -> None:
        deadline = time.monotonic() + _READY_SECONDS
        for worker in self._workers:
            while not worker.processes():
                if time.monotonic() > deadline:
                    self._report_worker("gone", worker, "has no worker process")
                    return
                await asyncio.sleep(0.1)

    async def _settle(self) -> None:
        self.note("the last fault has finished")
        deadline = time.monotonic() + RECOVERY_SECONDS + _SETTLE_SECONDS
        while self.checker.open and time.monotonic() < deadline:
            await asyncio.sleep(0.2)
            await self.checker.check()
            self._check_restarts()

    async def _burst(self, chaos_task: ChaosTask) -> None:
        """Check that no slot has leaked, by filling all slots at the same time."""
        count = SLOTS * len(self._workers)
        text = f"{chaos_task.task.name}-{count}"
        self.note(f"{count} tasks {chaos_task.task.name} at a time")
        jobs = await app.aenqueue_many([chaos_task.task.draft(text) for _ in range(count)])
        with suppress(Exception):
            await app.agather(jobs, timeout=20)
            return
        barrier = self.directory / text
        started = barrier.stat().st_size if barrier.exists() else 0
        for worker in self._workers:
            self._report_worker(
                "places", worker, f"{started} of {count} {chaos_task.task.name} started"
            )
        for job in jobs:
            with suppress(Exception):
                await job.acancel()

    async def _stop(self) -> None:
        """Check that all workers exit on SIGTERM and leave no process behind."""
        for worker in self._workers:
            for each in worker.processes():
                with suppress(ProcessLookupError):
                    os.kill(each.pid, signal.SIGUSR1)  # Make it log the stacks of its threads.
            worker.send_signal(signal.SIGTERM)
        for worker in self._workers:
            try:
                await worker.wait_exit()
            except TimeoutError:
                left = "; ".join(
                    f"{each.pid} {each.command}" for each in find_processes(worker.directory)
                )
                self._report_worker(
                    "left-behind", worker, f"did not stop after SIGTERM; still running: {left}"
                )
            if worker.exit_code != 0:
                self._report_worker("left-behind", worker, f"exited with status {worker.exit_code}")

    def _report_worker(self, rule: str, worker: WorkerCommand, what: str) -> None:
        lines = [f"{worker.name} {what}", *worker.last_lines("", 12)]
        self.report(Violation(rule, "\n    ".join(lines)))


class _ProxiedNode(NodeProcess):
    """A node that advertises its proxy's address to clients."""

    def __init__(self, cluster: LocalCluster, number: int, proxy_port: int) -> None:
        super().__init__(cluster, number)
        self._proxy_port = proxy_port

    def command(self) -> list[str]:
        return [*super().command(), "--advertise-native", f"127.0.0.1:{self._proxy_port}"]


def run(options: SimpleNamespace, directory: Path, evidence: Path, seed: str) -> int:
    """Run the test, print the violations, and return the exit status.

    The attempt log and worker logs are copied to `evidence` after a violation or with `--keep`.
    """
    minutes: float = options.minutes
    chosen: list[str] = options.fault or []
    repeat = f"raftq chaos --workers --minutes {minutes:g} --seed {seed}"
    repeat += "".join(f" --fault {name}" for name in chosen)
    started_at = time.monotonic()
    violations: list[Violation] = []

    def note(text: str) -> None:
        print(f"{time.monotonic() - started_at:5.1f} s  {text}", file=sys.stderr)

    def report(violation: Violation) -> None:
        violations.append(violation)
        if sum(each.rule == violation.rule for each in violations) <= _SHOWN:
            note(f"{violation}\n    seed {seed}; to reproduce: {repeat}\n")

    place = directory / "workers"
    place.mkdir()
    chaos = WorkerChaos(place, seed, chosen or NAMES, report=report, note=note)
    try:
        asyncio.run(chaos.run(minutes * 60))
    finally:
        if violations or options.keep:
            shutil.copytree(place, evidence, dirs_exist_ok=True)
    counts = Counter(violation.rule for violation in violations)
    if options.as_json:
        summary = {
            "seed": seed,
            "tasks": chaos.checker.total,
            "stories": chaos.stories.completed,
            "faults": chaos.faults_injected,
            "violations": list(map(str, violations)),
        }
        print(json.dumps(summary, indent=1))
    else:
        broken = ", ".join(f"{rule} {count}" for rule, count in counts.items())
        print(f"{chaos.checker.total} tasks in {time.monotonic() - started_at:.0f} s; seed {seed}")
        if broken:
            print(f"broken: {broken}; evidence in {evidence}\n{repeat}")
        else:
            print("no rule was broken")
    return 1 if violations else 0
