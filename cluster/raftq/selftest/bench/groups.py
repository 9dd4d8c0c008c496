"""The cases of the cost of scaling out: CPU per task with 1, 2 and 4 Raft groups."""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from random import Random
from typing import Any, Final, TypeVar

from raftq.app.errors.groups import leaves
from raftq.client import AckItem, AsyncClient, Client, RaftqError
from raftq.protocol.errors import CommitTimeout
from raftq.protocol.replies import SettledTask
from raftq.selftest.bench.bench_cluster import BenchCluster, opened_cluster
from raftq.selftest.bench.load import CALL_SECONDS, wait_until
from raftq.selftest.bench.results import Sample
from raftq.selftest.bench.throttle import CpuMeter
from raftq.worker import Run, Worker

T = TypeVar("T")

GROUP_COUNTS: Final = (1, 2, 4)
QUEUE: Final = "spread"
PRODUCERS: Final = 8
WORKERS: Final = 4
_SLOTS: Final = 1_000


@dataclass(frozen=True, slots=True)
class Arrivals:
    """A load that arrives at random times. In each arrival, `calls` calls begin together."""

    per_second: float
    calls: int = 1
    tasks_per_call: int = 1


# A group whose nodes have spare CPU time spends it on smaller log entries. These loads leave the
# machine partly idle, because a busy one would batch more and so make four groups look cheap.
_LOADS_PER_GROUP: Final = {
    "single tasks": Arrivals(30),
    "batches": Arrivals(10, tasks_per_call=50),
}
_TOTAL_LOAD: Final = Arrivals(8, calls=64)


class _CountingClient(AsyncClient):
    """A worker's client, which reports each ack that a group has committed."""

    on_acked: Callable[[], None]

    async def ack_many(self, items: Sequence[AckItem], **options: Any) -> list[SettledTask]:
        outcomes = await super().ack_many(items, **options)
        for outcome in outcomes:
            if not outcome.error_code:
                self.on_acked()
        return outcomes


class SpreadLoad:
    """Producers and workers of one spread queue, in one process, each with its own client.

    Create it with `spread_load`.
    """

    def __init__(self, producers: list[AsyncClient], payload_bytes: int) -> None:
        self.producers = producers
        self.acked = 0
        """The number of completed life cycles."""
        self._payload = b"x" * payload_bytes
        self._enqueued = 0

    def on_acked(self) -> None:
        self.acked += 1

    async def offer(self, arrivals: Arrivals, seconds: float) -> None:
        """Enqueue without waiting for responses, and return when every task is acked."""
        random, began_at = Random(0), time.monotonic()
        count = max(round(arrivals.per_second * seconds), 1)
        async with asyncio.TaskGroup() as calls:
            for offset in sorted(random.uniform(0, seconds) for _ in range(count)):
                await asyncio.sleep(began_at + offset - time.monotonic())
                for client in random.choices(self.producers, k=arrivals.calls):
                    calls.create_task(self._enqueue(client, arrivals.tasks_per_call))
        await asyncio.sleep(began_at + seconds - time.monotonic())
        await wait_until(lambda: self.acked >= self._enqueued, "the workers to finish their tasks")

    async def _enqueue(self, client: AsyncClient, tasks: int) -> None:
        self._enqueued += tasks
        await client.enqueue_spread(QUEUE, [self._payload] * tasks)


@asynccontextmanager
async def spread_load(
    addresses: str, groups: int, payload_bytes: int
) -> AsyncGenerator[SpreadLoad]:
    """Start the workers, and yield once every client knows all `groups` groups."""
    producers = [AsyncClient(addresses, timeout=CALL_SECONDS) for _ in range(PRODUCERS)]
    consumers = [_CountingClient(addresses, timeout=CALL_SECONDS) for _ in range(WORKERS)]
    load = SpreadLoad(producers, payload_bytes)
    async with AsyncExitStack() as stack:
        for client in (*producers, *consumers):
            await stack.enter_async_context(client)
        await asyncio.gather(*(_discover(client, groups) for client in (*producers, *consumers)))
        running = await stack.enter_async_context(asyncio.TaskGroup())
        for client in consumers:
            client.on_acked = load.on_acked
            worker = Worker(client, QUEUE, _do_nothing, concurrency=_SLOTS, spread=[QUEUE])
            running.create_task(worker.run())
            stack.callback(worker.stop)
        yield load


async def _do_nothing(_run: Run) -> None:
    pass


async def _discover(client: AsyncClient, groups: int) -> None:
    def knows_all() -> bool:
        client._directory.keep_fresh()
        return len(client._directory.candidates([QUEUE])) == groups

    await client.groups()
    await wait_until(knows_all, "a client to reach all groups")


@dataclass(slots=True)
class _Usage:
    """What an installation did in one period. CPU time is in seconds."""

    seconds: float = 0.0
    tasks: int = 0
    nodes_cpu: float = 0.0
    callers_cpu: float = 0.0
    entries: int = 0


def equal_load_per_group(bench: BenchCluster) -> Iterator[Sample]:
    async def measure(groups: list[BenchCluster], load: SpreadLoad) -> dict[str, _Usage]:
        usage_by_load: dict[str, _Usage] = {}
        for name, arrivals in _LOADS_PER_GROUP.items():
            scaled = replace(arrivals, per_second=arrivals.per_second * len(groups))
            usage_by_load[name] = await _paced(groups, load, scaled)
        return usage_by_load

    usages = _with_each_count(bench, measure)
    for name in _LOADS_PER_GROUP:
        usage_by_count = {count: usage[name] for count, usage in usages.items()}
        yield from _cost_samples(f"{name}, ", usage_by_count)


def equal_total_load(bench: BenchCluster) -> Iterator[Sample]:
    usages = _with_each_count(bench, lambda groups, load: _paced(groups, load, _TOTAL_LOAD))
    yield from _cost_samples("", usages)


async def _paced(groups: list[BenchCluster], load: SpreadLoad, arrivals: Arrivals) -> _Usage:
    seconds = groups[0].scale.seconds
    await load.offer(arrivals, seconds / 4)
    async with _metered(groups, load) as usage:
        await load.offer(arrivals, seconds)
    return usage


def _with_each_count(
    home: BenchCluster, measure: Callable[[list[BenchCluster], SpreadLoad], Awaitable[T]]
) -> dict[int, T]:
    """Grow an installation, and measure it at each size with new producers and workers."""
    groups, addresses = [home], home.cluster.addresses
    results: dict[int, T] = {}

    async def run() -> T:
        async with spread_load(addresses, len(groups), home.scale.payload_bytes) as load:
            return await measure(groups, load)

    try:
        with ExitStack() as stack, Client(addresses, timeout=60) as client:
            client.spread_queue(QUEUE)
            for count in GROUP_COUNTS:
                while len(groups) < count:
                    directory = home.cluster.directory / f"group-{len(groups)}"
                    groups.append(stack.enter_context(opened_cluster(directory, home.scale)))
                    client.add_group(groups[-1].cluster.addresses)
                results[count] = asyncio.run(run())
    except* (RaftqError, RuntimeError) as errors:
        error = leaves(errors)[0]
        is_timeout = isinstance(error, CommitTimeout)
        advice = "; this machine may be too slow for this case" if is_timeout else ""
        raise RuntimeError(f"{error}{advice}") from None
    return results


@asynccontextmanager
async def _metered(groups: list[BenchCluster], load: SpreadLoad) -> AsyncGenerator[_Usage]:
    """Yield a record that is filled in at the end of the block."""
    meters = [CpuMeter(process) for group in groups for _, process in group.running()]

    async def read() -> _Usage:
        client = load.producers[0]
        statuses = await asyncio.gather(*(client.group(n).cluster() for n in range(len(groups))))
        return _Usage(
            time.monotonic(),
            load.acked,
            sum(meter.seconds() for meter in meters),
            time.process_time(),
            sum(each.commit_index for each in statuses),
        )

    usage, before = _Usage(), await read()
    yield usage
    after = await read()
    usage.seconds = after.seconds - before.seconds
    usage.tasks = after.tasks - before.tasks
    usage.nodes_cpu = after.nodes_cpu - before.nodes_cpu
    usage.callers_cpu = after.callers_cpu - before.callers_cpu
    usage.entries = after.entries - before.entries


def _cost_samples(prefix: str, usages: dict[int, _Usage]) -> Iterator[Sample]:
    costs = {
        count: {"nodes": each.nodes_cpu / each.tasks, "callers": each.callers_cpu / each.tasks}
        for count, each in usages.items()
    }
    for count, usage in usages.items():
        label = prefix + groups_label(count)
        for role, seconds in costs[count].items():
            yield Sample(f"{label}: CPU per task, {role}", "µs", seconds * 1e6)
            if count > 1:
                what = f"{label}: CPU per task, {role}, relative to 1 group"
                yield Sample(what, "x", seconds / costs[1][role])
        yield from _load_samples(label, usage)


def _load_samples(label: str, usage: _Usage) -> Iterator[Sample]:
    """Yield the figures that show the bottleneck of a run."""
    yield Sample(f"{label}: CPU of all nodes", "cores", usage.nodes_cpu / usage.seconds)
    yield Sample(f"{label}: CPU of the callers", "cores", usage.callers_cpu / usage.seconds)
    yield Sample(f"{label}: log entries", "/1,000 tasks", 1_000 * usage.entries / usage.tasks)


def groups_label(count: int) -> str:
    return "1 group" if count == 1 else f"{count} groups"
