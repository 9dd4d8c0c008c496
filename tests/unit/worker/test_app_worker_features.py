"""A worker logs attempts, discovers queues and waits for upgrades, on a cluster in memory."""

import asyncio
import logging
from contextlib import asynccontextmanager

from tests.support.asyncs import asynchronous, until
from tests.unit.worker.observing import logged

from raftq import App, current
from raftq.protocol.upgrades import nodes_too_old
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.loop.settings import WorkerSettings, plan_queues


@asynccontextmanager
async def working(testing, **options):
    settings = WorkerSettings(target="unused:app", lease_seconds=3_600, **options)
    async with testing.async_client() as client:
        runtime = AppWorker(testing.app, client, settings, plan_queues(testing.app, settings))
        running = asyncio.create_task(runtime.run())
        try:
            yield
        finally:
            runtime.worker.stop()
            await running


async def reaches(job, state):
    await until(lambda: job.status().state == state)


@asynchronous
async def test_suspension_completion_and_unread_signals_are_logged(caplog):
    caplog.set_level(logging.INFO, "raftq")
    app = App()

    @app.durable
    def order() -> None:
        current().wait_signal("paid")

    async with app.testing() as testing, working(testing, log_runs=True):
        job = await order.aenqueue()
        await until(lambda: job.steps().wait)
        for name in ("unexpected", "paid"):
            await job.asignal(name)
        await reaches(job, "done")
    events = ["run_suspended", "run_done", "signals_unread"]
    assert [event for event in caplog.messages if event in events] == events


@asynchronous
async def test_only_the_last_failure_is_logged_as_dead(caplog):
    app = App(backoff=0)

    @app.task(max_attempts=2)
    def fail() -> None:
        raise ValueError(current().attempt)

    async with app.testing() as testing, working(testing):
        await reaches(await fail.aenqueue(), "dead")
    assert logged(caplog, "task_dead", "error") == ["ValueError: 2"]


@asynchronous
async def test_app_that_may_use_any_queue_is_served_on_an_undeclared_one():
    class OpenApp(App):
        uses_any_queue = True

        def claims(self, _queue, task_name):
            return task_name in self.tasks

    app = OpenApp()
    task = app.task(name="work")(lambda: None)
    async with app.testing() as testing:
        job = await task.options(queue="undeclared").aenqueue()
        async with working(testing):
            await reaches(job, "done")


@asynchronous
async def test_task_that_needs_newer_nodes_is_requeued_without_running_again():
    app, calls = App(), []

    @app.task(max_attempts=1)
    async def modern() -> None:
        calls.append(1)
        raise nodes_too_old("a new feature")

    async with app.testing() as testing, working(testing):
        job = await modern.aenqueue()
        await reaches(job, "scheduled")
        testing.advance("1m")
        assert job.status().state != "scheduled"
        await reaches(job, "scheduled")
    assert calls == [1]
