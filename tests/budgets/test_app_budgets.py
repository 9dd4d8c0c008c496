"""The Python calls of an App's caller and worker stay within a budget.

They use threads, so they run against a real node. A timer or a partial read can add calls to one
operation, so the test takes the cheapest of many. See `test_cluster_budgets` for changing a budget.
"""

import asyncio
from contextlib import closing

import pytest
from tests.support.benchmarks.declared_task import OPTIONS, Mail, send
from tests.support.benchmarks.python_calls import counting_calls

from raftq import App
from raftq.local_cluster import LocalCluster
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.loop.settings import WorkerSettings, plan_queues

ENQUEUE_CALLS_MAX = {"plain": 79, "options and a model": 125}
ROUND_TRIP_CALLS_MAX = {"plain": 355, "options and a model": 440}
ARGUMENT = "x" * 256


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        yield cluster.addresses


def length(data: str) -> int:
    return len(data)


TASKS = {
    "plain": (length, {}, ARGUMENT),
    "options and a model": (send, OPTIONS, Mail(text=ARGUMENT)),
}


def fewest_calls(operation, calls_so_far):
    counts = []
    for _ in range(100):
        before = calls_so_far()
        operation()
        counts.append(calls_so_far() - before)
    print(f"{min(counts)} calls")
    return min(counts)


@pytest.mark.parametrize("kind", TASKS)
def test_a_blocking_enqueue_is_within_its_budget(addresses, kind):
    function, options, argument = TASKS[kind]
    with counting_calls() as calls_so_far, closing(App(addresses, timeout=60)) as app:
        task = app.task(queue="unserved", **options)(function)
        calls = fewest_calls(lambda: task.enqueue(argument), calls_so_far)
    assert 10 < calls <= ENQUEUE_CALLS_MAX[kind]


@pytest.mark.parametrize("kind", TASKS)
def test_a_round_trip_through_a_worker_is_within_its_budget(addresses, kind):
    function, options, argument = TASKS[kind]
    app = App(addresses, timeout=60)
    task = app.task(queue="served", **options)(function)

    def round_trip():
        assert task.enqueue(argument).result(timeout=60) == len(ARGUMENT)

    async def measure(calls_so_far):
        settings = WorkerSettings(target=f"{__name__}:app")
        async with app.new_async_client("worker") as client:
            app_worker = AppWorker(app, client, settings, plan_queues(app, settings))
            running = asyncio.create_task(app_worker.run())
            try:
                return await asyncio.to_thread(fewest_calls, round_trip, calls_so_far)
            finally:
                app_worker.worker.stop()
                await running

    with counting_calls() as calls_so_far:
        assert 10 < asyncio.run(measure(calls_so_far)) <= ROUND_TRIP_CALLS_MAX[kind]
