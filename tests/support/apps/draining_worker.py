"""A worker that finishes any task with a result of 300 bytes: `draining_worker ADDRESSES QUEUE...`.

A task with the payload `FAN_OUT` also enqueues 1,000 follow-ups with keys on its own queue.
"""

import asyncio
import sys

from raftq.client import AsyncClient
from raftq.worker import Worker

FAN_OUT = b"fan out"
RESULT = bytes(300)


async def main(addresses, *queues):
    async with AsyncClient(addresses) as client:

        async def finish(run):
            if run.payload == FAN_OUT:
                keys = [f"{run.token}-{number}" for number in range(1_000)]
                run.follow_up([(run.queue, client.new_task(b"x", unique_key=x)) for x in keys])
            return RESULT

        await Worker(client, queues, finish, concurrency=200, takes_failures=True).run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
