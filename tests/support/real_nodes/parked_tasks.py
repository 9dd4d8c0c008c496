"""A queue whose tasks wait for limits of every kind."""

import asyncio

from raftq.client import AsyncClient, KeyLimit
from raftq.protocol.task_limits import DeclareLimit, LimitedTask

HEX_TENANT = "0f3a9c1e5b7d4e2f8a6c0b1d3e5f7a9c"


def park_tasks(addresses, **connection):
    """Fill the queue `crm`, and return the id of the newest `export` call of each fair key.

    One `export` call of each fair key runs, and 12 are parked, although none has a limit key. Of
    the three `mail` calls, which have the limit key `smtp`, two are parked.
    """

    async def park():
        async with AsyncClient(addresses, **connection) as client:
            await client.set_queue("crm", concurrency=70)
            tasks = [LimitedTask("crm", "export")]
            await client._declare_limit(DeclareLimit("export", KeyLimit(50), KeyLimit(1), tasks))
            await client.set_limit("smtp", concurrency=1)
            await client.set_override("crm", "export", fair_key=HEX_TENANT, rate="1/h")
            newest = {}
            for tenant in ["big & co"] * 9 + [HEX_TENANT] * 4 + [None] * 2:
                task = await client.enqueue("crm", b"", name="export", fair_key=tenant)
                newest[tenant] = task.uuid
            for _ in range(3):
                await client.enqueue("crm", b"", name="mail", limit_key="smtp", fair_key="small")
            while await client.lease("crm", worker="w", count=20, wait=0, lease="1h"):
                pass
            return newest

    return asyncio.run(park())
