"""The work for each task stays within a budget, so that a loss of speed fails a test.

The counts are exact. The budgets for calls are about 5% above the counts on Python 3.11; later
versions inline comprehensions and count fewer. Raise a budget only for a cost that you have
measured with `raftq bench` and accept, and lower it when you have saved work. `pytest -rP` prints
the counts.
"""

import asyncio
from random import Random

import pytest
from msgspec import msgpack, structs
from tests.support.benchmarks.counted_cluster import CountedCluster
from tests.support.benchmarks.declared_task import OPTIONS, Mail, send

from raftq import App
from raftq.client import AckItem
from raftq.worker import Worker

QUEUE, RESULT = "default", msgpack.encode(256)
app = App()


@app.task(name="length")
def length(data) -> int:
    return len(data)


send_task = app.task(name="send", **OPTIONS)(send)


def text_draft(random):
    return length.draft(random.randbytes(128).hex())


def bytes_draft(random):
    return length.draft(random.randbytes(256))


def model_draft(random):
    return send_task.draft(Mail(text=random.randbytes(128).hex()))


def app_tasks(client, count, make_draft=text_draft):
    """Return an App's tasks, with 256-byte arguments, and with ids from the seeded client."""
    random = Random(0)
    drafts = [make_draft(random)._new_task for _ in range(count)]
    return [structs.replace(draft, id=client.new_task(b"").id) for draft in drafts]


async def single_enqueue(client, measure):
    tasks = app_tasks(client, 100)
    await measure(lambda: client.enqueue_many(QUEUE, [tasks.pop()]), repetitions=50, tasks=1)


async def round_trip(client, measure, make_draft=text_draft):
    tasks = app_tasks(client, 100, make_draft)

    async def handle(_run):
        return RESULT

    async def ask():
        (task,) = await client.enqueue_many(QUEUE, [tasks.pop()])
        assert (await client.result(task.id, wait=5)).result == RESULT

    clock = asyncio.get_running_loop().time
    worker = Worker(client, QUEUE, handle, prefetch=None, name="worker", about=None, clock=clock)
    running = asyncio.create_task(worker.run())
    await measure(ask, repetitions=50, tasks=1)
    worker.stop()
    await running


async def batched_life_cycle(client, measure, make_draft=text_draft):
    batches = [app_tasks(client, 100, make_draft) for _ in range(20)]

    async def finish_batch():
        await client.enqueue_many(QUEUE, batches.pop())
        leases = await client.lease(QUEUE, worker="worker", count=100)
        assert len(leases) == 100
        await client.ack_many([AckItem(lease.token, RESULT) for lease in leases])

    await measure(finish_batch, repetitions=10, tasks=100)


async def batched_life_cycle_with_bytes(client, measure):
    await batched_life_cycle(client, measure, bytes_draft)


async def batched_life_cycle_with_options(client, measure):
    await batched_life_cycle(client, measure, model_draft)


async def round_trip_with_options(client, measure):
    await round_trip(client, measure, model_draft)


COUNTS = ("calls in the nodes", "calls in the client", "log entries", "fsyncs", "SQL statements")
BUDGETS = {
    single_enqueue: (820, 49, 1, 3, 0),
    round_trip: (1_919, 263, 2, 6, 1.64),
    batched_life_cycle: (52, 1.6, 0.03, 0.09, 0.11),
    batched_life_cycle_with_bytes: (52, 1.6, 0.03, 0.09, 0.11),
    batched_life_cycle_with_options: (81, 1.6, 0.03, 0.09, 0.11),
    round_trip_with_options: (1_952, 263, 2, 6, 1.64),
}


@pytest.mark.parametrize("program", BUDGETS)
def test_the_work_for_each_task_is_within_its_budget(program, tmp_path):
    counts = CountedCluster(tmp_path).count(program)
    print({name: round(counts[name], 3) for name in COUNTS})
    exceeded = {
        name: f"{counts[name]:.4g} against a budget of {budget}"
        for name, budget in zip(COUNTS, BUDGETS[program], strict=True)
        if counts[name] > budget
    }
    assert not exceeded


def test_every_kind_of_work_is_counted_and_the_counts_repeat(tmp_path):
    CountedCluster(tmp_path / "warm-up").count(round_trip)  # This fills the caches of the process.
    first, second = (CountedCluster(tmp_path / run).count(round_trip) for run in "ab")
    assert first == second
    assert all(first[name] > 0 for name in COUNTS)
