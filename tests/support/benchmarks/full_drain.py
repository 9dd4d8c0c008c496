"""Compares the rate at which a full node drains its backlog with that of a node without a limit.

The node accepts a backlog and is restarted with a limit of only 55 MiB above its resident memory.
It also holds 100,000 tasks that no worker takes, so the work starts inside the working room. One
worker process, of raftq or of a bridge, returns results of 300 bytes.
`make bench-drain` runs this.
"""

import argparse
import asyncio
import tempfile
import time
from pathlib import Path
from statistics import median

from tests.support.real_nodes.capped_cluster import (
    DEADLINE_SECONDS,
    CappedCluster,
    bridge_worker,
    draining_worker,
    enqueue_in_bridge,
    status_mib,
)

from raftq.client import AsyncClient
from raftq.protocol import limits

OPTIONS = {
    "plain": lambda queue, number: {},
    "fair_key": lambda queue, number: {"fair_key": f"tenant-{number % 100}"},
    "unique_key": lambda queue, number: {"unique_key": f"{queue}-{number}"},
}
BRIDGES = ("celery", "dramatiq")
KINDS = [*OPTIONS, *BRIDGES]
UNLIMITED_MIB = 16_384


async def tasks_per_second(directory, kind, tasks, is_full):
    entries = limits.SNAPSHOT_AFTER_ENTRIES
    with CappedCluster(directory, "cgroup", UNLIMITED_MIB, snapshot_entries=entries) as cluster:
        async with cluster.watched(), AsyncClient(cluster.addresses, timeout=60) as client:
            await enqueue(client, "idle", "unique_key", 100_000)
            if kind in BRIDGES:
                await asyncio.to_thread(enqueue_in_bridge, cluster, kind, tasks)
            else:
                await enqueue(client, "q", kind, tasks)
            resident_mib = status_mib(cluster.nodes[0], "VmRSS")
            cluster.restart(resident_mib + 55 if is_full else UNLIMITED_MIB)
            assert ("memory_short" in str((await client.cluster()).findings)) is is_full
            is_bridge = kind in BRIDGES
            with bridge_worker(cluster, kind) if is_bridge else draining_worker(cluster, ["q"]):
                first, began_at = await until_done(client, 1)
                last, ended_at = await until_done(client, tasks)
    return (last - first) / (ended_at - began_at)


async def enqueue(client, queue, kind, tasks):
    for at in range(0, tasks, 1_000):
        options = [OPTIONS[kind](queue, number) for number in range(at, at + 1_000)]
        await client.enqueue_many(queue, [client.new_task(b"x", **each) for each in options])


async def until_done(client, tasks):
    async with asyncio.timeout(DEADLINE_SECONDS):
        while (done := (await client.queue("q")).counts["done"]) < tasks:
            await asyncio.sleep(0.05)
    return done, time.monotonic()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*", default=KINDS, help=", ".join(KINDS))
    parser.add_argument("--tasks", type=int, default=150_000, help="bridges run a fifth of them")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    for kind in options.kinds:
        tasks = options.tasks // 5 if kind in BRIDGES else options.tasks
        rates = {False: [], True: []}
        for is_full in [False, True] * options.rounds:
            with tempfile.TemporaryDirectory() as directory:
                run = tasks_per_second(Path(directory), kind, tasks, is_full)
                rates[is_full].append(asyncio.run(run))
        usual, full = median(rates[False]), median(rates[True])
        print(
            f"{kind}: {usual:,.0f}/s usual, {full:,.0f}/s full, ratio {full / usual:.2f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
