"""The rates of the low-level client, for tasks without options. Running this measures one round."""

import asyncio

from tests.peers.measuring import Setup, Tally, saturate
from tests.peers.slices import aslices, report

from raftq.client import AckItem, AsyncClient


async def measure(setup):
    async def enqueue(payloads):
        await client.enqueue_many("unserved", payloads)

    async def lease_all(count):
        """Lease a number of tasks. One of several concurrent calls may receive fewer."""
        leases = []
        async with asyncio.timeout(60):
            while missing := count - len(leases):
                leases += await client.lease("q", worker="w", count=missing, wait=1)
        return leases

    async def batched_life_cycle(payloads):
        await client.enqueue_many("q", payloads)
        leases = await lease_all(len(payloads))
        await client.ack_many([AckItem(lease.token) for lease in leases])

    async def single_life_cycle(payloads):
        await client.enqueue("q", payloads[0])
        (lease,) = await lease_all(1)
        await client.ack(lease.token)

    loads = {
        "life cycles, batches of 100 /s": (batched_life_cycle, 8, 100),
        "life cycles, single calls /s": (single_life_cycle, 64, 1),
        "enqueues, batches of 100 /s": (enqueue, 8, 100),
    }
    tally = Tally()
    async with AsyncClient(setup.address, timeout=60) as client:
        await saturate(batched_life_cycle, 0.1, callers=1, size=256)
        for row, (put, callers, batch) in loads.items():
            async for _ in aslices(setup.slices):
                load = saturate(put, setup.seconds, callers=callers, size=256, batch=batch)
                tally.add(row, *await load)
    return tally.rows()


if __name__ == "__main__":
    report(asyncio.run(measure(Setup.from_environment())))
