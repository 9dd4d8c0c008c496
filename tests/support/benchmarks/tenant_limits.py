"""Measures the limits of tasks and tenants. `make bench-tenants` runs this.

- cpu: the state machine's time for a lease and an ack, in turns with the previous release.
- noisy: how soon a small tenant's task starts after another's million, on three nodes.
- tenants: the longest event-loop iteration of a node with 100,000 waiting tenants. It is wall time,
  so each node and the client need a core.
- memory: what these tenants keep in the state machine after their buckets have refilled.
"""

import argparse
import asyncio
import gc
import re
import tempfile
import time
import tracemalloc
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median

from tests.support.benchmarks import limit_costs
from tests.support.benchmarks.limit_costs import CALL, TimedMachine
from tests.support.compatibility import released

from raftq.client import AsyncClient
from raftq.local_cluster import LocalCluster
from raftq.protocol.commands import Ack, AckItem, Enqueue
from raftq.protocol.options import KeyLimit, NewTask, Rate, TaskOptions
from raftq.protocol.replies import Done
from raftq.protocol.task_limits import DeclareLimit, LimitedTask

TENANTS = 100_000
DEADLINE_SECONDS = 900


def declaration(concurrency, per_key):
    return DeclareLimit("export", KeyLimit(concurrency), per_key, [LimitedTask("q", "export")])


def cpu(arguments):
    program = Path(limit_costs.__file__)
    this_version = released.Release(Path(__file__).parents[3])
    with (
        released.unpack(released.FIFTH_COMMIT).start(program) as old,
        this_version.start(program) as new,
    ):

        def measure(process, kind):
            print(kind, file=process.stdin, flush=True)
            return [float(word) for word in process.stdout.readline().split()]

        for kind, old_kind in (("plain", "plain"), ("task", "task"), ("tenants", "task")):
            count = arguments.rounds * (5 if kind == "plain" else 1)
            runs = [(measure(old, old_kind), measure(new, kind)) for _ in range(count)]
            compare(f"{kind}, lease and ack", [(then[0], now[0]) for then, now in runs])
            if kind != "plain":
                compare(f"{kind}, parking once", [(then[1], now[1]) for then, now in runs])


def compare(title, pairs):
    before, after = map(median, zip(*pairs, strict=True))
    ratio = median([now / then for then, now in pairs])
    print(f"{title}: {after:.1f} µs, against {before:.1f} µs: {ratio:.2f} times", flush=True)


@asynccontextmanager
async def running_nodes(count):
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(Path(directory), count) as cluster,
    ):
        async with (
            asyncio.timeout(DEADLINE_SECONDS),
            AsyncClient(cluster.addresses, timeout=120) as client,
        ):
            term = (await client.cluster()).term
            yield cluster, client
            print(f"elections: {(await client.cluster()).term - term}")


async def enqueue(client, count, tenant_of):
    for first in range(0, count, 1_000):
        tenants = map(tenant_of, range(first, first + 1_000))
        tasks = [client.new_task(CALL, limit_key="export", fair_key=x) for x in tenants]
        await client.enqueue_many("q", tasks)


async def work(client, on_start, seconds=0.0):
    """Keep a request for tasks open, as a worker with free slots does."""

    async def finish(leases):
        await asyncio.sleep(seconds)
        await asyncio.gather(*[client.ack(lease.token) for lease in leases])

    async with asyncio.TaskGroup() as running:
        while True:
            leases = await client.lease("q", worker="w", count=100, lease=600, wait=5)
            for lease in leases:
                on_start(lease)
            running.create_task(finish(leases))


async def noisy(_arguments):
    async with running_nodes(3) as (_, client):
        await client._call(declaration(50, KeyLimit(2)), Done, None)
        await enqueue(client, 1_000_000, lambda _: "large")
        started, waits = asyncio.Queue(), []

        def on_start(lease):
            if lease.payload != CALL:
                started.put_nowait(time.monotonic())

        worker = asyncio.create_task(work(client, on_start, 0.1))
        while (await client.queue("q")).counts["ready"] > 10 or len(waits) < 20:
            began = time.monotonic()
            await client.enqueue("q", CALL + b"\0", limit_key="export", fair_key="small")
            waits.append(await started.get() - began)
            await asyncio.sleep(0.3)
        worker.cancel()
        print(
            f"{len(waits)} tasks of a small tenant started after {median(waits) * 1e3:.0f} ms "
            f"(median), and after {max(waits) * 1e3:.0f} ms at most"
        )


def longest_iteration_ms(cluster):
    """Return the longest iteration of any node since the previous call."""
    pages = [node.get("/metrics")[1].decode() for node in cluster.nodes]
    pattern = r"^raftq_event_loop_turn_seconds\S* (\S+)$"
    return max(float(re.search(pattern, page, re.MULTILINE)[1]) for page in pages) * 1e3


async def tenants(arguments):
    async with running_nodes(arguments.nodes) as (cluster, client):

        def report(phase):
            print(f"{phase}: {longest_iteration_ms(cluster):.0f} ms", flush=True)

        async def until(state, count):
            while (await client.queue("q")).counts[state] < count:
                await asyncio.sleep(0.2)

        await client._call(declaration(100, KeyLimit(1, Rate(1, 3_600_000))), Done, None)
        longest_iteration_ms(cluster)
        await enqueue(client, 2 * TENANTS, lambda number: f"tenant-{number % TENANTS}")
        report("two tasks of each tenant are enqueued")
        worker = asyncio.create_task(work(client, lambda _: None))
        await until("done", TENANTS)
        await until("blocked", TENANTS)
        report("the first ones run, and the others wait for a token")
        await client.queue_limits("q")
        report("the largest backlogs are listed")
        await client.set_override("q", "export", concurrency=100)
        report("the task gets an override")
        await client._call(declaration(100, KeyLimit(1, Rate(1, 5_000))), Done, None)
        await until("done", 2 * TENANTS)
        report("the rate is raised, and all tenants wake up")
        await asyncio.sleep(8)
        report("the tenants are evicted")
        worker.cancel()


def memory(_arguments):
    timed = TimedMachine()
    timed.apply(declaration(100, KeyLimit(1, Rate(1, 60_000))))
    tracemalloc.start()
    for first in range(0, TENANTS, 100):
        numbers = range(first, first + 100)
        options = [TaskOptions(fair_key=f"tenant-{number}") for number in numbers]
        ids = [number.to_bytes(16) for number in numbers]
        tasks = [NewTask(x, CALL, options=y) for x, y in zip(ids, options, strict=True)]
        timed.apply(Enqueue("q", tasks))
        timed.apply(Ack([AckItem(lease.token) for lease in timed.lease()]))
    print(f"while the buckets refill: {limiter_bytes() / TENANTS:.0f} bytes per tenant")
    timed.now_ms += 62_000
    for _ in range(TENANTS // 1_000):
        timed.lease()
    print(f"when they are full: {limiter_bytes()} bytes for all {TENANTS:,} tenants")
    tracemalloc.stop()


def limiter_bytes():
    gc.collect()
    files = ("*/limiting/*", "*/timers.py", "*/token_bucket.py")
    traces = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, x) for x in files])
    return sum(trace.size for trace in traces.traces)


def main():
    cases = {case.__name__: case for case in (cpu, noisy, tenants, memory)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--case", choices=cases, nargs="+", default=list(cases))
    parser.add_argument("--rounds", type=int, default=7, help="The rounds of the case cpu.")
    parser.add_argument("--nodes", type=int, default=1, help="The nodes of the case tenants.")
    arguments = parser.parse_args()
    for name in arguments.case:
        print(f"# {name}", flush=True)
        if (running := cases[name](arguments)) is not None:
            asyncio.run(running)


if __name__ == "__main__":
    main()
