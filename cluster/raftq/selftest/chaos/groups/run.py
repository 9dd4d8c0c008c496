"""Kills a host with one member of each group, and then the majority of one group."""

import asyncio
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.local_cluster import LocalCluster, NodeProcess
from raftq.protocol.errors import UnavailableError, UnknownTask
from raftq.protocol.fields import TaskState
from raftq.selftest.chaos.groups.load import QUEUE, PacedLoad
from raftq.selftest.checks import Violation

GROUPS: Final = 3
PHASES: Final = 4
_PROGRESS_TASKS: Final = 10
"""A phase lasts until each group with a majority has run this many new tasks."""
_DEADLINE_SECONDS: Final = 45.0
_POLL_SECONDS: Final = 0.1
_READS_AT_ONCE: Final = 100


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
            worker = self.load.worker(consumer)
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
        def stalled() -> list[int]:
            counts = self.load.run_since(since)
            return [each for each in healthy if counts[each] < _PROGRESS_TASKS]

        await _wait_until(lambda: not stalled())
        if groups := stalled():
            text = f"during {during}, the groups {groups} ran too few tasks"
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


async def _wait_until(holds: Callable[[], bool]) -> None:
    """Wait until a condition holds or the deadline passes."""
    for _ in range(int(_DEADLINE_SECONDS / _POLL_SECONDS)):
        if holds():
            return
        await asyncio.sleep(_POLL_SECONDS)
