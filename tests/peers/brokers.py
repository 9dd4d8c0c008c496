"""The same calls to the leader of each replicated broker. Running this measures one round."""

import asyncio
import json
import os
import time
from contextlib import asynccontextmanager, suppress

from tests.peers.measuring import Setup, latencies

RATE = 200
WARM_UP_CALLS = 40
"""The first calls are not counted, because a fresh server still loads code and opens files."""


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
        await client.purge(queue)


@asynccontextmanager
async def nats(address, queue):
    from nats import connect

    async with await connect(address.split(",")) as first:
        made = await _add_stream(first.jetstream(timeout=1), queue)
    async with await connect(address.split(",")[int(made.cluster.leader[1:])]) as connection:
        stream = connection.jetstream(timeout=30)

        async def consume(got):
            async for message in (await stream.subscribe(queue, durable="w")).messages:
                got(message.data)
                await message.ack()

        yield _each(lambda payload: stream.publish(queue, payload)), consume
        await stream.delete_stream(queue)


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
        await made.delete(if_unused=False, if_empty=False)


def _each(send):
    return lambda all: send(all[0]) if len(all) == 1 else asyncio.gather(*map(send, all))


async def rate(put, callers, size, batch=1, seconds=1.5):
    payloads, began, sent = [os.urandom(size)] * batch, time.monotonic(), 0

    async def call():
        nonlocal sent
        while time.monotonic() < began + seconds:
            await put(payloads)
            sent += batch

    await asyncio.gather(*(call() for _ in range(callers)))
    return sent / (time.monotonic() - began)


async def paced(put, seconds):
    """Enqueue at a fixed rate, and return the duration of each call."""
    began, took = time.monotonic(), []
    for number in range(WARM_UP_CALLS + int(RATE * seconds)):
        await asyncio.sleep(began + number / RATE - time.monotonic())
        now = time.monotonic()
        await put([str(now).encode().ljust(256)])
        took.append(time.monotonic() - now)
    return took


async def delivered(put, consume, seconds):
    """Enqueue at a fixed rate, and return the time until each delivery."""
    took = []
    consuming = asyncio.create_task(
        consume(lambda sent: took.append(time.monotonic() - float(sent)))
    )
    await asyncio.sleep(0.3)
    sent = len(await paced(put, seconds))
    async with asyncio.timeout(30):
        while len(took) < sent and not consuming.done():
            await asyncio.sleep(0.05)
    consuming.cancel()
    with suppress(asyncio.CancelledError):
        await consuming
    return took


async def measure(setup):
    broker = {"raftq": raftq, "NATS": nats, "RabbitMQ": rabbitmq}[setup.kind]
    seconds = setup.seconds
    async with broker(setup.address, f"q{os.getpid()}") as (put, consume):
        deliveries = await delivered(put, consume, 2 * seconds)  # A p99 needs enough calls.
        enqueues = await paced(put, 2 * seconds)
        return {
            **latencies("enqueue to delivery at 200/s", deliveries[WARM_UP_CALLS:]),
            **latencies("enqueue at 200/s", enqueues[WARM_UP_CALLS:]),
            "enqueue, one caller /s": await rate(put, 1, 256, seconds=seconds),
            "enqueue, 128 callers /s": await rate(put, 128, 256, seconds=seconds),
            "enqueue, 128 callers, 4 KiB /s": await rate(put, 128, 4_096, seconds=seconds),
            "batches of 100, 4 KiB /s": await rate(put, 1, 4_096, 100, seconds=seconds),
        }


if __name__ == "__main__":
    print(json.dumps(asyncio.run(measure(Setup.from_environment()))))
