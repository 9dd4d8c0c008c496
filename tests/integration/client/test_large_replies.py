"""The client can receive every reply size that a node sends."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from tests.support.fakes.server_bench import ServerBench, serving
from tests.support.state_machine.machines import task_id

from raftq.client import AsyncClient
from raftq.protocol import limits
from raftq.protocol.commands import Enqueue, SetLimit
from raftq.protocol.options import KeyLimit, NewTask

MANY = limits.ROWS_PER_REPLY_MAX + 2


def asked(body: Callable[[AsyncClient, ServerBench], Awaitable[None]]) -> None:
    async def main() -> None:
        async with (
            serving() as bench,
            AsyncClient(f"127.0.0.1:{bench.native_port}", timeout=60) as client,
        ):
            await body(client, bench)

    asyncio.run(main())


def test_an_enqueue_of_many_tasks_over_two_queues_is_answered() -> None:
    async def body(client: AsyncClient, bench: ServerBench) -> None:
        parts = [(queue, [client.new_task(b"x") for _ in range(MANY // 2)]) for queue in "ab"]
        assert len(await client.enqueue_parts(parts)) == MANY == bench.replica.machine.live_tasks

    asked(body)


@pytest.mark.parametrize("keys", [65, 1_000])
def test_a_queue_with_many_fair_weights_can_be_read(keys: int) -> None:
    async def body(client: AsyncClient, _: ServerBench) -> None:
        weights = {f"tenant{each}": 2 for each in range(keys)}
        await client.set_queue("mail", fair_weights=weights)
        assert (await client.queue("mail")).settings.fair_weights == weights

    asked(body)


def test_more_queues_than_fit_in_one_reply_are_all_listed() -> None:
    async def body(client: AsyncClient, bench: ServerBench) -> None:
        loop = asyncio.get_running_loop()
        for each in range(MANY):
            command = Enqueue(f"q{each}", [NewTask(task_id(each + 1), b"")])
            enqueued = bench.replica.propose(command, loop.time() + 60)
        await enqueued
        assert len(await client.queues()) == MANY

    asked(body)


def test_maximum_number_of_limits_is_listed() -> None:
    async def body(client: AsyncClient, bench: ServerBench) -> None:
        loop = asyncio.get_running_loop()
        for each in range(limits.LIMITS_MAX):
            set_limit = SetLimit(f"key{each}", KeyLimit(concurrency=1))
            done = bench.replica.propose(set_limit, loop.time() + 60)
        await done
        assert len(await client.limits()) == limits.LIMITS_MAX

    asked(body)
