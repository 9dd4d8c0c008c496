"""Runs a backlog that outgrows the memory of three nodes, with a failover while they are full.

Each task records ten steps of 1,000 bytes and then waits for a signal. The tasks have several
priorities and fair keys. `make test-memory-cluster` runs this.
"""

import argparse
import asyncio
import tempfile
from pathlib import Path

from tests.support.real_nodes.capped_cluster import LIMITS, CappedCluster, write_snapshot
from tests.support.real_nodes.memory_fills import gather, patiently

from raftq.client import AsyncClient
from raftq.protocol.commands import AckItem, SuspendItem
from raftq.protocol.limits import MIB


class Backlog:
    def __init__(self, client):
        self.client = client
        self.waiting = []
        self.done = 0

    async def enqueue(self, tasks):
        await self.client.set_queue("q", result_ttl=1)
        for at in range(0, tasks, 500):
            options = {"priority": at % 3, "fair_key": str(at % 7)}
            batch = [self.client.new_task(b"", **options) for _ in range(min(500, tasks - at))]
            await self.client.enqueue_many("q", batch)

    async def run_some(self, wait):
        """Finish the tasks that have resumed, start the others, and return whether any ran."""
        leases = await self.client.lease(
            "q", worker="w", count=200, lease=3_600, wait=wait, takes_failures=True
        )
        assert all(lease.attempt == 1 for lease in leases)
        if resumed := [AckItem(lease.token) for lease in leases if lease.has_steps]:
            await self.client.ack_many(resumed)
            self.done += len(resumed)
        await gather(self._start(lease) for lease in leases if not lease.has_steps)
        return bool(leases)

    async def _start(self, lease):
        for step in range(10):
            await patiently(self.client.checkpoint, lease.token, f"s{step}", bytes(1_000))
        await self.client.suspend_many([SuspendItem(lease.token, "wait", signals=["go"])])
        self.waiting.append(lease.task_id)

    async def signal_all(self):
        while self.waiting:
            await gather(self.client.signal(task_id, "go") for task_id in self.waiting[-200:])
            del self.waiting[-200:]


async def replace_leader(cluster, client):
    """Kill the leader, and start it again once it needs a snapshot to catch up."""
    leader_id = (await client.cluster()).leader
    (leader,) = [node for node in cluster.nodes if node.id == leader_id]
    leader.kill()
    for node in [node for node in cluster.nodes if node is not leader] * 2:
        await write_snapshot(client, node)
    leader.start()


async def check_backlog(directory, limit, limit_mib, tasks):
    with CappedCluster(directory, limit, limit_mib, size=3) as cluster:
        async with cluster.watched(), AsyncClient(cluster.addresses, timeout=60) as client:
            backlog = Backlog(client)
            await backlog.enqueue(tasks)
            while await backlog.run_some(wait=3):
                pass
            assert len(backlog.waiting) < tasks, "the backlog was too small"
            print(f"leases are held back with {len(backlog.waiting):,} started", flush=True)
            await replace_leader(cluster, client)
            while backlog.done < tasks:
                await backlog.signal_all()
                assert await backlog.run_some(wait=60), f"stalled at {backlog.done:,}"
            await patiently(client.enqueue, "mail", b"hello")
        print(f"{backlog.done:,} tasks are done; peak of {cluster.peak_bytes // MIB} MiB")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--limit", choices=LIMITS, default="ulimit")
    parser.add_argument("--mib", type=int, default=512)
    parser.add_argument("--tasks", type=int, default=50_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(check_backlog(Path(directory), options.limit, options.mib, options.tasks))


if __name__ == "__main__":
    main()
