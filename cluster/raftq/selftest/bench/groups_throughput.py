"""The case `groups-throughput`: joined Raft groups, relative to as many separate clusters.

Throttled nodes are the bottleneck even if a few cores run all of them. Separate clusters scale
linearly by construction, so they show what the machine allows. Both sides run at the same time,
because the speed of a shared machine drifts by more than the difference between them.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from subprocess import Popen
from typing import Final

from raftq.client import AsyncClient, RaftqError
from raftq.protocol.errors import UnavailableError
from raftq.selftest.bench import groups_app, machine
from raftq.selftest.bench.bench_cluster import BenchCluster, begin_loads
from raftq.selftest.bench.groups import groups_label
from raftq.selftest.bench.groups_app import QUEUE
from raftq.selftest.bench.groups_sides import Side, check_running, running_sides
from raftq.selftest.bench.load import CALL_SECONDS
from raftq.selftest.bench.results import PER_SECOND, RATE_TO_SEPARATE, Sample
from raftq.selftest.bench.throttle import CpuMeter, throttled

CORE_SHARE: Final = 0.04
"""The eight nodes of the largest comparison then need a third of a core."""
LOADS_BY_GROUP_COUNT: Final = {1: ("batches",), 2: ("batches",), 4: ("batches", "single calls")}
"""The roles of `groups_app` to measure. One group is the control, whose two sides are identical."""
_TASKS_PER_LOOP: Final = {"batches": 100, "single calls": 50}
_LOOPS_PER_PRODUCER: Final = 4
_WARM_UP_FACTOR: Final = 2
_WINDOW_FACTOR: Final = 3
"""With the default `--seconds`, the warm-up lasts 8 s and the window 12 s. The window must cover
the 10 s after which busy clients change groups."""
_RETRY_SECONDS: Final = 0.1


@dataclass(frozen=True, slots=True)
class _Count:
    """How many tasks one group had finished when it responded."""

    tasks: int
    at: float


@dataclass(frozen=True, slots=True)
class _Reading:
    """The counters of one side, with one item for each group, node or producer."""

    at: float
    nodes_cpu_seconds: list[float]
    clients_cpu_seconds: float
    producers_waiting_seconds: list[float]
    counts: list[_Count]


class _SideMeter:
    """Reads the counters of one side. Each group receives the same request on either side.

    The nodes count the tasks. A producer waits only for the last of its tasks, so its own count
    would include tasks that are still waiting in a slower group.
    """

    def __init__(self, side: Side, groups: list[AsyncClient], producers: list[Popen[str]]) -> None:
        self._groups = groups
        self._workers = side.workers
        self._producers = producers
        self._nodes = [CpuMeter(pid) for pid in side.node_pids]
        clients = (*side.worker_pids, *(producer.pid for producer in producers))
        self._clients = [CpuMeter(pid) for pid in clients]

    async def read(self) -> _Reading:
        for meter in self._clients:
            meter.list_children()  # A worker process starts its lease keeper only when it has work.
        reading = _Reading(
            time.monotonic(),
            [meter.seconds() for meter in self._nodes],
            sum(meter.seconds() for meter in self._clients),
            [machine.waiting_seconds(producer.pid) for producer in self._producers],
            await asyncio.gather(*map(_count_finished, self._groups)),
        )
        check_running(self._workers, "worker")
        check_running(self._producers, "producer")
        return reading


@dataclass(frozen=True, slots=True)
class _Window:
    """What one side did between two readings."""

    first: _Reading
    last: _Reading

    @property
    def rate(self) -> float:
        # A throttled node responds late, so each count is divided by its own interval.
        pairs = zip(self.first.counts, self.last.counts, strict=True)
        return sum((last.tasks - first.tasks) / (last.at - first.at) for first, last in pairs)

    def samples(self, label: str) -> Iterator[Sample]:
        first, last = self.first, self.last
        seconds = last.at - first.at
        nodes = _increases(first.nodes_cpu_seconds, last.nodes_cpu_seconds)
        clients = last.clients_cpu_seconds - first.clients_cpu_seconds
        waiting = _increases(first.producers_waiting_seconds, last.producers_waiting_seconds)
        yield Sample(f"{label}: life cycles", PER_SECOND, self.rate)
        yield Sample(f"{label}: CPU of the busiest node", "%", 100 * max(nodes) / seconds)
        yield Sample(f"{label}: CPU of the least busy node", "%", 100 * min(nodes) / seconds)
        yield Sample(f"{label}: CPU of the workers and producers", "cores", clients / seconds)
        yield Sample(f"{label}: a producer waiting for a CPU", "%", 100 * max(waiting) / seconds)


def joined_and_separate(bench: BenchCluster) -> Iterator[Sample]:
    bench.cluster.stop()  # The case starts its own clusters, which have one node each.
    try:
        for group_count, roles in LOADS_BY_GROUP_COUNT.items():
            directory = bench.cluster.directory / f"groups-{group_count}"
            with running_sides(directory, group_count, bench.scale.settings) as sides:
                _announce_processes(bench, sides[0])
                for role in roles:
                    label = f"{groups_label(group_count)}, {role}"
                    joined, separate = windows = _compare(bench, sides, role)
                    yield Sample(f"{label}: {RATE_TO_SEPARATE}", "x", joined.rate / separate.rate)
                    for side, window in zip(sides, windows, strict=True):
                        yield from window.samples(f"{label}, {side.name}")
    except RaftqError as error:
        raise RuntimeError(str(error)) from None


def _announce_processes(bench: BenchCluster, side: Side) -> None:
    """Let a profiler attach to the nodes and the worker processes."""
    for pid in side.node_pids:
        bench.on_process_ready("leader", pid)
    for pid in side.worker_pids:
        bench.on_process_ready("workers", pid)


def _compare(bench: BenchCluster, sides: Sequence[Side], role: str) -> list[_Window]:
    """Run one producer for each group, and return the window of each side."""
    seconds = bench.scale.seconds
    load = bench.load(
        role,
        QUEUE,
        module=groups_app.__name__,
        callers=_LOOPS_PER_PRODUCER,
        batch=_TASKS_PER_LOOP[role],
        # The producers must outlast the window. They are killed when it ends.
        seconds=(_WARM_UP_FACTOR + _WINDOW_FACTOR) * seconds + 2 * CALL_SECONDS,
    )
    with ExitStack() as stack:
        producers: list[list[Popen[str]]] = []
        for side in sides:
            homes = [groups[0].addresses for groups in side.installations for _ in groups]
            loads = [(addresses, load) for addresses in homes]
            producers.append(stack.enter_context(bench.connected_loads(loads)))
        with throttled([pid for side in sides for pid in side.node_pids], CORE_SHARE):
            return asyncio.run(_measure(sides, producers, seconds))


async def _measure(
    sides: Sequence[Side], producers: list[list[Popen[str]]], seconds: float
) -> list[_Window]:
    meters: list[_SideMeter] = []

    async def read_all() -> list[_Reading]:
        return await asyncio.gather(*(meter.read() for meter in meters))

    async with AsyncExitStack() as stack:
        for side, own_producers in zip(sides, producers, strict=True):
            clients: list[AsyncClient] = []
            for groups in side.installations:
                home = AsyncClient(groups[0].addresses, timeout=CALL_SECONDS)
                await stack.enter_async_context(home)
                clients += [home.group(number) for number in range(len(groups))]
            meters.append(_SideMeter(side, clients, own_producers))
        await read_all()  # This opens the connections while the nodes are idle.
        for own_producers in producers:
            begin_loads(own_producers)
        await asyncio.sleep(_WARM_UP_FACTOR * seconds)
        first = await read_all()
        await asyncio.sleep(_WINDOW_FACTOR * seconds)
        deadline = time.monotonic() + CALL_SECONDS
        while time.monotonic() < deadline:  # A very short window may have no finished task yet.
            windows = list(map(_Window, first, await read_all(), strict=False))
            if all(window.rate > 0 for window in windows):
                return windows
            await asyncio.sleep(_RETRY_SECONDS)
    raise RuntimeError("timed out waiting for the workers to finish a task")


async def _count_finished(group: AsyncClient) -> _Count:
    deadline = time.monotonic() + CALL_SECONDS
    while True:
        try:
            queue = await group.queue(QUEUE)
            break
        except UnavailableError:  # A throttled node can be silent for long enough to seem down.
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(_RETRY_SECONDS)
    if dead := queue.counts["dead"]:
        raise RuntimeError(f"{dead} tasks that do nothing failed")
    # The count of done tasks would fall when the node evicts results.
    unfinished = sum(queue.counts[state] for state in ("scheduled", "ready", "leased"))
    return _Count(queue.enqueued - unfinished, time.monotonic())


def _increases(first: list[float], last: list[float]) -> list[float]:
    return [end - start for start, end in zip(first, last, strict=True)]
