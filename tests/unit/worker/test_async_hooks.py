"""An async `failed` hook is awaited on the task loop, and other async methods cause a warning."""

import asyncio
import time
from contextlib import asynccontextmanager, suppress

import pytest
from tests.support.asyncs import asynchronous, until, within
from tests.unit.worker.fake_queue import FakeQueue
from tests.unit.worker.test_app_worker import working

from raftq import App, Hook
from raftq.worker.loop import failed_hooks


class Alerts(Hook):
    def __init__(self):
        self.calls = []

    @asynccontextmanager
    async def working(self, place):
        self.loop = asyncio.get_running_loop()
        yield

    async def failed(self, failure):
        await asyncio.sleep(0)
        self.calls.append((failure.name, asyncio.get_running_loop() is self.loop))


class Broken(Hook):
    async def failed(self, failure):
        raise ConnectionError("the alerting service is down")


def failing_app(*hooks):
    app = App(hooks=hooks)

    @app.task(queue="q", max_attempts=1)
    def charge():
        raise ValueError("declined")

    return app, charge


@asynchronous
async def test_worker_awaits_each_hook_on_the_loop_of_the_working_hooks(caplog):
    app, charge = failing_app(Broken(), alerts := Alerts())
    async with working(FakeQueue([charge.payload((), {}, {}, None)]), app):
        await until(lambda: alerts.calls)
    assert alerts.calls == [("charge", True)]
    assert "the alerting service is down" in caplog.text


@asynchronous
async def test_hook_that_hangs_does_not_keep_the_worker_from_stopping(monkeypatch, caplog):
    began = []

    class Hanging(Hook):
        async def failed(self, failure):
            began.append(time.monotonic())
            await asyncio.Event().wait()

    async def work():
        async with working(FakeQueue([charge.payload((), {}, {}, None)]), app):
            await until(lambda: began)

    monkeypatch.setattr(failed_hooks, "_CLOSE_SECONDS", 0.1)
    app, charge = failing_app(Hanging())
    await within(30, work())
    await until(lambda: "hook_failed" in caplog.messages)


def test_blocking_test_awaits_the_hook():
    app, charge = failing_app(alerts := Alerts())
    with app.testing(realistic=True) as testing, suppress(ValueError):
        charge.enqueue()
        testing.run_pending()
    assert alerts.calls == [("charge", True)]


@asynchronous
async def test_async_test_awaits_the_hook():
    app, charge = failing_app(alerts := Alerts())
    async with app.testing(realistic=True) as testing:
        await charge.aenqueue()
        await testing.arun_one()
    assert alerts.calls == [("charge", True)]


def test_async_enqueuing_causes_a_warning_but_no_rejection():
    class Tenant(Hook):
        async def enqueuing(self, outgoing): ...

    with pytest.warns(UserWarning, match=r"Tenant\.enqueuing is async def") as warned:
        assert App(hooks=[Tenant()]).hooks
    assert warned[0].filename == __file__
