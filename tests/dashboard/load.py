"""Measure what ten open dashboards cost a busy leader: `python -m tests.dashboard.load`.

The requests are sent without a browser, which would compete with the nodes for CPU.
"""

import asyncio
import tempfile
from contextlib import closing
from pathlib import Path
from statistics import median

from tests.peers.measuring import saturate
from tests.support.real_nodes.nodes import call

from raftq.client import AsyncClient
from raftq.local_cluster import LocalCluster

ROUNDS = 15


async def page(node, number):
    """Simulate one dashboard. Half of them show the overview, and half the task list."""
    await asyncio.sleep(number / 10)
    _, live = await asyncio.open_connection(*node.http.split(":"))
    with closing(live):
        live.write(b"GET /page/live HTTP/1.1\r\nHost: localhost\r\n\r\n")
        overview = ("/page/curves", "/v1/findings", "/v1/statistics")
        while True:
            for path in overview if number % 2 else ("/v1/search",):
                assert (await asyncio.to_thread(call, node, "GET", path)).status == 200
            await asyncio.sleep(3)


async def main(leader):
    async def with_pages(count):
        async with asyncio.TaskGroup() as group:
            pages = [group.create_task(page(leader, number)) for number in range(count)]
            tasks, seconds = await saturate(
                lambda payloads: client.enqueue("q", payloads[0]), 3, callers=32, size=64
            )
            for each in pages:
                each.cancel()
        return tasks / seconds

    async with AsyncClient(leader.native) as client:
        kept = [await with_pages(10) / await with_pages(0) for _ in range(ROUNDS)]
    print(f"of its rate, with ten pages: {median(kept):.1%} ({min(kept):.0%} to {max(kept):.0%})")


with tempfile.TemporaryDirectory() as directory, LocalCluster(Path(directory)) as cluster:
    asyncio.run(main(cluster.wait_leader()))
