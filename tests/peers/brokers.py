"""The same calls to the leader of each replicated broker. Running this measures one round."""

import asyncio
import math
import os
import time
from contextlib import asynccontextmanager, suppress

from tests.peers.measuring import Setup, Tally, saturate
from tests.peers.slices import aslices, report

RATE = 200
WARM_UP_CALLS = 40
"""The first calls are not counted, because a fresh server still loads code and opens files."""
LOADS = {
    "enqueue, one caller /s": {"callers": 1, "size": 256},
    "enqueue, 128 callers /s": {"callers": 128, "size": 256},
    "enqueue, 128 callers, 4 KiB /s": {"callers": 128, "size": 4_096},
    "batches of 100, 4 KiB /s": {"callers": 1, "size": 4_096, "batch": 100},
}


@asynccontextmanager
async def raftq(address, queue):
    from raftq.client import AsyncClient

    async with AsyncClient(address) as client:

        async def put(payloads):
            if len(payloads) == 1:
                await client.enqueue(queue, payloads[0])
            else:
                await client.enqueue_many(queue, payloads)

        async def consume(got):
            async with asyncio.TaskGroup() as acks:
                while True:
                    for lease in await client.lease(queue, worker="w", count=16, wait=5):
                        got(lease.payload)
                        acks.create_task(client.ack(lease.token))

        yield put, consume


@asynccontextmanager
async def nats(address, queue):
    from nats import connect

    async with await connect(address.split(",")) as first:
        made = await _add_stream(first.jetstream(timeout=1), queue)
    async with await connect(address.split(",")[int(made.cluster.leader[1:])]) as connection:
        stream = connection.jetstream(timeout=30)

        async def consume(got):
            subscription = await stream.subscribe(queue, durable="w")
            try:
                async for message in subscription.messages:
                    got(message.data)
                    await message.ack()
            finally:  # The server would continue to deliver, which the other brokers do not.
                await subscription.unsubscribe()
                await stream.delete_consumer(queue, "w")

        yield _each(lambda payload: stream.publish(queue, payload)), consume


async def _add_stream(jetstream, name):
    """Create a stream as soon as the servers, which have just started, have formed a cluster."""
    from nats.errors import Error

    async with asyncio.timeout(60):
        while True:
            with suppress(Error):
                made = await jetstream.add_stream(name=name, num_replicas=3, retention="workqueue")
                if made.cluster.leader:
                    return made
            await asyncio.sleep(0.1)


@asynccontextmanager
async def rabbitmq(address, queue):
    from aio_pika import Message, connect

    async with await connect(address) as connection:
        channel = await connection.channel()
        made = await channel.declare_queue(
            queue, durable=True, arguments={"x-queue-type": "quorum"}
        )

        async def consume(got):
            async with made.iterator() as messages:
                async for message in messages:
                    got(message.body)
                    await message.ack()

        publish = channel.default_exchange.publish
        yield _each(lambda payload: publish(Message(payload, delivery_mode=2), queue)), consume


def _each(send):
    return lambda all: send(all[0]) if len(all) == 1 else asyncio.gather(*map(send, all))


async def paced(put, calls):
    """Enqueue at a fixed rate, and return the duration of each call."""
    began, took = time.monotonic(), []
    for number in range(calls):
        await asyncio.sleep(began + number / RATE - time.monotonic())
        now = time.monotonic()
        await put([str(now).encode().ljust(256)])
        took.append(time.monotonic() - now)
    return took


async def delivery_times(put, consume, setup):
    """Enqueue at a fixed rate, and return the time until each delivery."""
    took = []

    async def deliver(calls):
        expected = len(took) + calls
        await paced(put, calls)
        async with asyncio.timeout(30):
            while len(took) < expected:
                await asyncio.sleep(0.005)

    consuming = asyncio.create_task(
        consume(lambda sent: took.append(time.monotonic() - float(sent)))
    )
    await deliver(WARM_UP_CALLS)
    async for _ in aslices(setup.slices):
        await deliver(math.ceil(RATE * setup.seconds))
    consuming.cancel()
    with suppress(asyncio.CancelledError):
        await consuming
    return took[WARM_UP_CALLS:]


async def measure(setup):
    broker, tally = {"raftq": raftq, "NATS": nats, "RabbitMQ": rabbitmq}[setup.kind], Tally()
    async with broker(setup.address, f"q{os.getpid()}") as (put, consume):
        deliveries = await delivery_times(put, consume, setup)
        tally.add_durations("enqueue to delivery at 200/s", deliveries)
        async for _ in aslices(setup.slices):
            durations = await paced(put, math.ceil(RATE * setup.seconds))
            tally.add_durations("enqueue at 200/s", durations)
        for row, load in LOADS.items():
            async for _ in aslices(setup.slices):
                tally.add(row, *await saturate(put, setup.seconds, **load))
    return tally.rows()


if __name__ == "__main__":
    report(asyncio.run(measure(Setup.from_environment())))
