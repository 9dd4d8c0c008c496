"""`raftq chaos --groups`: injects faults into several Raft groups that share a queue.

It kills a host with one member of each group, and then the majority of one group. A paced producer
and a worker record what happens to each task.
"""

import asyncio
import json
import logging
import shutil
import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Final

from rich.console import Console
from rich.table import Table

from raftq.client.async_client import AsyncClient
from raftq.local_cluster import LocalCluster, NodeProcess
from raftq.protocol.errors import OutcomeUnknown, UnavailableError, UnknownTask
from raftq.protocol.fields import TaskState
from raftq.protocol.placement import spread_group
from raftq.selftest.checks import Violation
from raftq.worker import Run, Worker

QUEUE: Final = "thumbnails"
TASKS_PER_SECOND: Final = 60
_LEASE_SECONDS: Final = 10.0
GROUPS: Final = 3
PHASES: Final = 4
_PROGRESS_TASKS: Final = 10
"""A phase lasts until each group with a majority has run this many new tasks."""
_DEADLINE_SECONDS: Final = 45.0
_POLL_SECONDS: Final = 0.1
_READS_AT_ONCE: Final = 100


class PacedLoad:
    """Starts enqueues at a fixed rate, so that a slow call does not delay the next one."""

    def __init__(self) -> None:
        self.acknowledged: dict[bytes, float] = {}
        """The time at which the enqueue of each acknowledged task was sent."""
        self.started: dict[bytes, float] = {}
        """The time at which each task first reached a handler."""
        self.failed_enqueues = 0
        self.is_stopping = False
        self._payloads: dict[bytes, bytes] = {}

    async def produce(self, client: AsyncClient) -> None:
        """Enqueue until `is_stopping` is set and the last call has ended."""
        began_at = time.monotonic()
        async with asyncio.TaskGroup() as calls:
            for number in count():
                await asyncio.sleep(began_at + number / TASKS_PER_SECOND - time.monotonic())
                if self.is_stopping:
                    return
                calls.create_task(self._enqueue(client, b"%d" % number))

    async def _enqueue(self, client: AsyncClient, payload: bytes) -> None:
        sent_at = time.monotonic()
        try:
            (task,) = await client.enqueue_spread(QUEUE, [payload])
        except UnavailableError, OutcomeUnknown:
            self.failed_enqueues += 1
        else:
            self.acknowledged[task.id] = sent_at

    async def handle(self, run: Run) -> bytes:
        self.started.setdefault(run.task_id, time.monotonic())
        self._payloads[run.task_id] = run.payload
        return run.payload

    def run_since(self, since: float) -> Counter[int | None]:
        """Count, by group, the tasks that were enqueued after a time and have reached a handler."""
        new = (task_id for task_id, sent_at in self.acknowledged.items() if sent_at >= since)
        return Counter(spread_group(task_id) for task_id in new if task_id in self.started)

    def duplicates(self) -> Iterator[bytes]:
        """Yield the payloads that ran under more than one id."""
        return (payload for payload, ids in Counter(self._payloads.values()).items() if ids > 1)


@dataclass(frozen=True, slots=True)
class Phase:
    name: str
    seconds: float
    rates: list[float]
    """For each group, the tasks per second that were both enqueued and run during the phase."""


class GroupChaos:
    """One run with three groups of three nodes. Member N of every group counts as host N."""

    def __init__(self, directory: Path, seed: str, phase_seconds: float) -> None:
        self._directory = directory
        self._random = Random(seed)
        self._phase_seconds = phase_seconds
        self._groups: list[LocalCluster] = []
        self.load = PacedLoad()
        self.phases: list[Phase] = []
        self.violations: list[Violation] = []

    def run(self) -> None:
        with ExitStack() as stack:
            for number in range(GROUPS):
                self._groups.append(group := LocalCluster(self._directory / f"group{number}"))
                stack.callback(group.kill_all)
                group.start()
            asyncio.run(self._run())

    async def _run(self) -> None:
        home = self._groups[0].addresses
        async with AsyncClient(home) as producer, AsyncClient(home) as consumer:
            for group in self._groups[1:]:
                await producer.add_group(group.addresses, timeout=_DEADLINE_SECONDS)
            await producer.spread_queue(QUEUE, timeout=_DEADLINE_SECONDS)
            worker = Worker(consumer, QUEUE, self.load.handle, lease=_LEASE_SECONDS, spread=[QUEUE])
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(worker.run())
                producing = tasks.create_task(self.load.produce(producer))
                await self._inject_faults()
                self.load.is_stopping = True
                await producing
                await self._check_tasks(producer)
                worker.stop()

    async def _inject_faults(self) -> None:
        everyone = range(GROUPS)
        await self._await_progress("the start", everyone, time.monotonic())
        await self._phase("no fault", everyone, [])
        leader = await asyncio.to_thread(self._random.choice(self._groups).wait_leader, 30.0)
        host = [node for group in self._groups for node in group.nodes if node.id == leader.id]
        await self._phase(f"host {leader.id} is down", everyone, host)
        await self._phase("no fault", everyone, [])
        victim = self._random.choice(everyone)
        majority = self._random.sample(self._groups[victim].nodes, 2)
        others = [each for each in everyone if each != victim]
        await self._phase(f"group {victim} has no majority", others, majority)
        await self._await_progress("the recovery", everyone, time.monotonic())

    async def _phase(
        self, name: str, healthy: Collection[int], killed: Sequence[NodeProcess]
    ) -> None:
        """Kill some nodes, measure the rates, and start the nodes again."""
        for node in killed:
            await asyncio.to_thread(node.kill)
        began_at = time.monotonic()
        await asyncio.sleep(self._phase_seconds)
        await self._await_progress(repr(name), healthy, began_at)
        seconds, counts = time.monotonic() - began_at, self.load.run_since(began_at)
        rates = [round(counts[number] / seconds, 1) for number in range(GROUPS)]
        self.phases.append(Phase(name, round(seconds, 1), rates))
        for node in killed:
            node.start()
        for group in self._groups:
            await asyncio.to_thread(group.wait_ready, _DEADLINE_SECONDS)

    async def _await_progress(self, during: str, healthy: Collection[int], since: float) -> None:
        stalled = list(healthy)
        for _ in range(int(_DEADLINE_SECONDS / _POLL_SECONDS)):
            counts = self.load.run_since(since)
            stalled = [group for group in healthy if counts[group] < _PROGRESS_TASKS]
            if not stalled:
                return
            await asyncio.sleep(_POLL_SECONDS)
        text = f"during {during}, the groups {stalled} ran too few tasks"
        self.violations.append(Violation("group-stalled", text))

    async def _check_tasks(self, client: AsyncClient) -> None:
        load, deadline = self.load, time.monotonic() + _DEADLINE_SECONDS
        left = list(load.acknowledged)
        while left and time.monotonic() < deadline:
            some, left = left[:_READS_AT_ONCE], left[_READS_AT_ONCE:]
            are_done = await asyncio.gather(*(_is_done(client, each) for each in some))
            left += [each for each, is_done in zip(some, are_done, strict=True) if not is_done]
            if not all(are_done):
                await asyncio.sleep(_POLL_SECONDS)
        if lost := {*left, *(load.acknowledged.keys() - load.started.keys())}:
            text = f"{len(lost)} acknowledged tasks did not succeed, such as {min(lost).hex()}"
            self.violations.append(Violation("lost", text))
        if twice := list(load.duplicates()):
            self.violations.append(Violation("enqueued-twice", f"{twice} ran under several ids"))


async def _is_done(client: AsyncClient, task_id: bytes) -> bool:
    with suppress(UnavailableError, UnknownTask):
        return (await client.task(task_id)).state is TaskState.DONE
    return False


def run(options: SimpleNamespace, directory: Path, evidence: Path, seed: str) -> int:
    """Run the test and return the exit status. A violation or `--keep` keeps the nodes' files."""
    place = directory / "groups"
    place.mkdir()
    logging.basicConfig(filename=place / "clients.log", format="%(asctime)s %(message)s")
    chaos = GroupChaos(place, seed, options.minutes * 60 / PHASES)
    try:
        chaos.run()
    finally:
        if chaos.violations or options.keep:
            shutil.copytree(place, evidence, dirs_exist_ok=True)
    if options.as_json:
        summary = {
            "seed": seed,
            "tasks": len(chaos.load.acknowledged),
            "failed_enqueues": chaos.load.failed_enqueues,
            "phases": [asdict(each) for each in chaos.phases],
            "violations": list(map(str, chaos.violations)),
        }
        print(json.dumps(summary, indent=1))
    else:
        _print_report(chaos, evidence, seed)
    return 1 if chaos.violations else 0


def _print_report(chaos: GroupChaos, evidence: Path, seed: str) -> None:
    groups = [f"group {number}" for number in range(GROUPS)]
    title = f"tasks run per second, of {TASKS_PER_SECOND} offered"
    table = Table("phase", "seconds", *groups, "total", title=title)
    for phase in chaos.phases:
        numbers = (phase.seconds, *phase.rates, sum(phase.rates))
        table.add_row(phase.name, *(f"{each:.1f}" for each in numbers))
    Console().print(table)
    tasks, failed = len(chaos.load.acknowledged), chaos.load.failed_enqueues
    print(f"{tasks} tasks were acknowledged, and {failed} enqueues failed; seed {seed}")
    for violation in chaos.violations:
        print(violation)
    print(f"evidence in {evidence}" if chaos.violations else "no rule was broken")
