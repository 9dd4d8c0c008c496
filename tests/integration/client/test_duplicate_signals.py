"""A signal counts as dropped if its key was used before, but not if its request is retried."""

import asyncio

from tests.support.faults.cut_line import CutLine

from raftq.client import AsyncClient
from raftq.client.methods.steps import duplicate_listener
from raftq.local_cluster import LocalCluster


def test_the_retry_after_a_lost_reply_is_not_reported_as_a_duplicate(tmp_path):
    reported = []

    async def main():
        duplicate_listener.set(lambda *details: reported.append(details))
        async with AsyncClient(cluster.addresses) as client:
            task = await client.enqueue("accounts", b"")
        for expected in ([], [(task.uuid, "paid", True)]):
            async with CutLine(cluster.nodes[0].native) as line, AsyncClient(line.address) as lossy:
                await lossy.signal(task.uuid, "paid", idempotency_key="payment-1")
            assert line.cuts and reported == expected

    with LocalCluster(tmp_path) as cluster:
        asyncio.run(main())
