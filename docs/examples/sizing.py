"""Measure a node's resource usage on this machine: `python sizing.py [TASKS]`.

The program starts three nodes, enqueues tasks of 256 bytes, opens connections and restarts a node.
It prints the memory, disk space, CPU time and file descriptors that they use, which
docs/operating/sizing.md explains. It reads /proc, so it runs only on Linux.
"""

import asyncio
import os
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftq.client import AsyncClient
from raftq.local_cluster import LocalCluster, NodeProcess

QUEUE: Final = "sizing"
PAYLOAD: Final = b"x" * 256
BATCH: Final = 1_000
SINGLE_CALLS: Final = 5_000
CALLERS: Final = 64
CONNECTIONS: Final = 500
QUEUES: Final = 5_000
TIMEOUT_SECONDS: Final = 60.0
SETTLE_SECONDS: Final = 3.0
MIB: Final = 2**20


@dataclass(frozen=True, slots=True)
class Usage:
    """The resource usage of one process."""

    memory_bytes: int
    disk_bytes: int
    cpu_seconds: float
    descriptors: int


def used_bytes(path: Path) -> int:
    """Return a file's size, without the zeros that the journal writes ahead."""
    if path.suffix == ".segment":
        return len(path.read_bytes().rstrip(b"\0"))
    return path.stat().st_size


def usage(node: NodeProcess) -> Usage:
    """Read the resource usage of a running node."""
    assert node.process is not None
    process = Path("/proc", str(node.process.pid))
    lines = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
    ticks = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
    files = [path for path in node.directory.rglob("*") if path.is_file()]
    return Usage(
        int(lines["VmRSS"].split()[0]) * 1_024,
        sum(map(used_bytes, files)),
        sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"),
        len(list((process / "fd").iterdir())),
    )


async def fill(client: AsyncClient, tasks: int) -> None:
    """Enqueue tasks in batches, a few at a time."""

    async def batches(count: int) -> None:
        for _ in range(count):
            await client.enqueue_many(QUEUE, [PAYLOAD] * BATCH)

    await asyncio.gather(*(batches(tasks // BATCH // 4) for _ in range(4)))


async def call_singly(client: AsyncClient, calls: int) -> None:
    """Enqueue one task per request, from many concurrent callers."""

    async def caller() -> None:
        for _ in range(calls // CALLERS):
            await client.enqueue(QUEUE, PAYLOAD)

    await asyncio.gather(*(caller() for _ in range(CALLERS)))


async def connect(address: str) -> list[AsyncClient]:
    """Return clients that each have one open connection."""
    clients = [AsyncClient(address) for _ in range(CONNECTIONS)]
    for client in clients:
        await client.cluster()
    return clients


async def make_queues(client: AsyncClient) -> None:
    """Create queues that each have one waiting task."""
    for first in range(0, QUEUES, CALLERS):
        names = (f"queue-{number}" for number in range(first, min(first + CALLERS, QUEUES)))
        await asyncio.gather(*(client.enqueue(name, PAYLOAD) for name in names))


def wait_for_work(clients: list[AsyncClient]) -> list[asyncio.Task[object]]:
    """Start a long poll on each client, as an idle worker does."""
    return [
        asyncio.create_task(client.lease("empty", worker=f"worker-{number}", wait=TIMEOUT_SECONDS))
        for number, client in enumerate(clients)
    ]


def show(what: str, value: float, unit: str) -> None:
    """Print one figure."""
    print(f"{what:<52} {value:>10,.1f} {unit}")


async def measure(cluster: LocalCluster, tasks: int) -> None:
    """Print the usage of the leader and of a follower for each kind of load."""
    leader = cluster.wait_leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    roles = {"leader": leader, "follower": follower}
    idle = {role: usage(node) for role, node in roles.items()}
    show("memory of an idle node", idle["follower"].memory_bytes / MIB, "MiB")
    show("file descriptors of an idle node", idle["follower"].descriptors, "")
    async with AsyncClient(cluster.addresses, timeout=TIMEOUT_SECONDS) as client:
        await fill(client, tasks)
        full = {role: usage(node) for role, node in roles.items()}
        for role in roles:
            grown = full[role].memory_bytes - idle[role].memory_bytes
            show(f"memory of a waiting task, {role}", grown / tasks, "bytes")
            written = full[role].disk_bytes - idle[role].disk_bytes
            show(f"disk of a waiting task, {role}", written / tasks, "bytes")
            cpu = full[role].cpu_seconds - idle[role].cpu_seconds
            show(f"CPU of 100,000 tasks in batches of {BATCH}, {role}", cpu / tasks * 1e5, "s")
        await call_singly(client, SINGLE_CALLS)
        for role, node in roles.items():
            cpu = usage(node).cpu_seconds - full[role].cpu_seconds
            show(f"CPU of 100,000 single enqueues, {role}", cpu / SINGLE_CALLS * 1e5, "s")
        before = usage(follower).memory_bytes
        await make_queues(client)
        grown = usage(follower).memory_bytes - before
        show("memory of a queue with one task", grown / QUEUES / 1_024, "KiB")
    await measure_clients(leader, follower)


async def measure_clients(leader: NodeProcess, follower: NodeProcess) -> None:
    """Print the cost of a connection to a follower, and of an idle worker to the leader."""
    before = usage(follower)
    clients = await connect(follower.native)
    after = usage(follower)
    grown = after.memory_bytes - before.memory_bytes
    show("memory of a connection", grown / CONNECTIONS / 1_024, "KiB")
    opened = after.descriptors - before.descriptors
    show("file descriptors of a connection", opened / CONNECTIONS, "")
    idle = usage(leader)
    workers = wait_for_work(clients)  # Leasing makes each client connect to the leader.
    await asyncio.sleep(SETTLE_SECONDS)
    grown = usage(leader).memory_bytes - idle.memory_bytes
    show("memory of a waiting worker and its connection", grown / CONNECTIONS / 1_024, "KiB")
    for worker in workers:
        worker.cancel()
    await asyncio.gather(*workers, return_exceptions=True)
    await asyncio.gather(*(each.close() for each in clients))


def restart_seconds(cluster: LocalCluster) -> float:
    """Restart a follower, and return how long it takes to become ready."""
    leader = cluster.wait_leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    follower.stop()
    started_at = time.monotonic()
    follower.start()
    cluster.wait_ready(TIMEOUT_SECONDS)
    return time.monotonic() - started_at


def main() -> None:
    """Start a cluster and print the measurements."""
    tasks = int(sys.argv[1]) if len(sys.argv) > 1 else 200_000
    print(f"{tasks:,} waiting tasks of {len(PAYLOAD)} bytes, three nodes on this machine")
    with (
        tempfile.TemporaryDirectory(prefix="raftq-sizing-") as directory,
        LocalCluster(Path(directory)) as cluster,
    ):
        asyncio.run(measure(cluster, tasks))
        show("restart of a node with all of these tasks", restart_seconds(cluster), "s")


if __name__ == "__main__":
    main()
