"""A blocking wait in an async task fails if it blocks the task that it needs, and only then."""

import asyncio
import time
from contextlib import suppress

import pytest
from tests.support.real_nodes.clusters import wait_until

from raftq import App, Jobs, ResultTimeout, TaskFailed, current
from raftq.app.jobs import feeds
from raftq.worker import InProcessWorker


@pytest.fixture
def app(cluster, client):
    with App(cluster.addresses) as made:

        @made.task(name="on_loop")
        async def on_loop(seconds=0.0):
            current().emit("began")
            await asyncio.sleep(seconds)
            return 5

        @made.task(name="in_thread")
        def in_thread(seconds=0.0):
            time.sleep(seconds)
            return 5

        @made.task(name="elsewhere", queue="elsewhere")
        async def elsewhere():
            await asyncio.sleep(1.5)
            return 5

        @made.batch(name="in_batch", queue="batches", size=2, wait="100ms")
        async def in_batch(items: list[int]) -> list[int]:
            return items

        yield made


def outcome(app, wait):
    """Call `wait` with the tasks in an async task, and return that one's result."""

    @app.task(max_attempts=1)
    async def parent():
        result = wait(app.tasks)
        return await result if asyncio.iscoroutine(result) else result

    with InProcessWorker(app, ["default", "batches"]):
        try:
            return parent.enqueue().result("60s")
        finally:
            assert app.tasks["on_loop"].enqueue().result("60s") == 5


async def wait_for_started(tasks):
    child = tasks["on_loop"].enqueue(1.0)
    await anext(child.afeed())
    return child.result()


DEADLOCKS = {
    "result": lambda tasks: tasks["on_loop"].enqueue().result(),
    "result with a timeout": lambda tasks: tasks["on_loop"].enqueue().result("1h"),
    "task that has started": wait_for_started,
    "more tasks than slots": lambda tasks: Jobs(
        tasks["on_loop"].enqueue() for _ in range(40)
    ).results(),
    "as_completed": lambda tasks: list(
        current().app.as_completed([tasks["on_loop"].enqueue(), tasks["in_thread"].enqueue()])
    ),
    "chain": lambda tasks: (tasks["on_loop"].s() | tasks["in_thread"].s()).enqueue().result(),
    "batch": lambda tasks: [tasks["in_batch"].enqueue(n) for n in range(2)][1].result(),
    "feed": lambda tasks: list(tasks["on_loop"].enqueue().feed()),
}


@pytest.mark.parametrize("wait", DEADLOCKS.values(), ids=DEADLOCKS)
def test_wait_for_a_task_of_the_same_loop_fails_with_advice(app, wait, monkeypatch):
    monkeypatch.setattr(feeds, "EARLIER_ITEMS_SECONDS", 1.0)
    with pytest.raises(TaskFailed, match="aresult"):
        outcome(app, wait)


async def poll(tasks):
    child = tasks["on_loop"].enqueue(0.5)
    while True:
        with suppress(ResultTimeout):
            return child.result(timeout=0.1)
        await asyncio.sleep(0.1)


async def read_finished(tasks):
    child = tasks["on_loop"].enqueue()
    await tasks["on_loop"].job(child.id).aresult()
    return child.result()


def take_first(tasks):
    jobs = [tasks["on_loop"].enqueue(), tasks["in_thread"].enqueue(1.5)]
    return next(iter(current().app.as_completed(jobs))).result()


def pass_callback(tasks):
    first = tasks["in_thread"].s().on_success(tasks["on_loop"].s())
    return (first | tasks["in_thread"].s(1.5).without_results()).enqueue().result()


WAITS_THAT_END = {
    "thread": lambda tasks: tasks["in_thread"].enqueue(1.5).result(),
    "in a thread": lambda tasks: asyncio.to_thread(tasks["on_loop"].enqueue(1.5).result),
    "polling": poll,
    "finished": read_finished,
    "first of several": take_first,
    "callback in a chain": pass_callback,
}


@pytest.mark.parametrize("wait", WAITS_THAT_END.values(), ids=WAITS_THAT_END)
def test_wait_that_can_end_returns_the_result(app, wait):
    assert outcome(app, wait) == 5


def test_wait_for_an_async_task_of_another_worker_returns_the_result(app):
    with InProcessWorker(app, "elsewhere"):
        assert outcome(app, lambda tasks: tasks["elsewhere"].enqueue().result()) == 5


def test_outcome_of_a_task_that_has_just_finished_is_sent_before_the_loop_blocks(app):
    finishing = []

    @app.task
    async def notify():
        await asyncio.to_thread(wait_until, lambda: finishing)
        finishing[0].set()  # The waiter runs before the outcome would be passed on.
        return 5

    async def wait(_tasks):
        child = await notify.aenqueue()
        finishing.append(asyncio.Event())
        await finishing[0].wait()
        return child.result()

    assert outcome(app, wait) == 5
