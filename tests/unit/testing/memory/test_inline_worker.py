"""The rules of the test's worker that `tests/integration/parity` cannot compare with a real one."""

import asyncio
import signal
import time
from contextlib import asynccontextmanager

import pytest
from tests.support.asyncs import asynchronous

from raftq import App, Hook, InvalidRequest, TimeLimitExceeded, current
from raftq.app.execution.outcomes import RunStopped


class Pool(Hook):
    def __init__(self, error=None):
        self.error, self.events, self.loop = error, [], None

    @asynccontextmanager
    async def working(self, place):
        if self.error is not None:
            raise self.error
        self.loop = asyncio.get_running_loop()
        self.events.append("open")
        yield
        self.events.append("close")

    def failed(self, failure):
        self.events.append("failed")


def app_with(pool):
    app = App(hooks=[pool])

    @app.task
    async def uses_the_loop_of_the_pool() -> bool:
        return asyncio.get_running_loop() is pool.loop

    return app, uses_the_loop_of_the_pool


def test_by_default_nothing_delays_interrupts_or_reports_an_attempt():
    app = App(hooks=[pool := Pool()])

    @app.task(timeout="1ms", rate="1/h")
    def slow() -> None:
        time.sleep(0.03)

    with app.testing() as testing:
        slow.enqueue()
        testing.fail_next(ConnectionError)
        assert [run.state for run in testing.run_pending()] == ["ready", "done"]
    assert pool.events == []


def test_an_async_working_hook_shares_the_loop_of_the_tasks():
    app, task = app_with(pool := Pool())
    with app.testing(realistic=True) as testing:
        task.enqueue()
        assert (testing.run_one().result, pool.events) == (True, ["open"])
    assert pool.events == ["open", "close"]


@asynchronous
async def test_in_an_async_test_the_working_hook_uses_the_loop_of_the_test():
    app, task = app_with(pool := Pool())
    with pytest.raises(InvalidRequest, match="async with"), app.testing(realistic=True):
        pass
    async with app.testing(realistic=True) as testing:
        await task.aenqueue()
        assert (await testing.arun_one()).result
    assert pool.events == ["open", "close"]


def test_a_working_hook_that_raises_ends_testing_mode():
    app, _ = app_with(Pool(ConnectionError("no database")))
    with pytest.raises(ConnectionError, match="no database"), app.testing(realistic=True):
        pass
    assert app.access.is_live


@pytest.mark.parametrize("is_async", [False, True])
def test_run_pending_raises_a_time_limit_as_an_ordinary_exception(is_async):
    def spin() -> None:
        while True:
            pass

    async def wait() -> None:
        await asyncio.Event().wait()

    app = App()
    task = app.task(timeout="10ms", max_attempts=1)(wait if is_async else spin)
    with app.testing(realistic=True) as testing, pytest.raises(TimeLimitExceeded) as raised:
        task.enqueue()
        testing.run_pending()
    assert isinstance(raised.value, Exception)


@pytest.mark.parametrize("crashes_after_steps", [False, True])
def test_a_run_that_stops_without_a_wait_is_requeued(crashes_after_steps):
    app = App()

    @app.task
    def stop() -> None:
        raise RunStopped("the worker is shutting down", None)

    with app.testing() as testing:
        testing.crash_after_every_step(crashes_after_steps)
        job = stop.enqueue()
        assert testing.run_one().state == "ready"
        assert (job.status().attempts, job.status().crashes) == (0, 0)


def test_a_task_sees_its_cancellation_without_being_interrupted():
    app = App()
    seen = []

    @app.task
    def cancel() -> None:
        run = current()
        seen.append(run.is_cancelled)
        app.job(run.task_id).cancel()
        time.sleep(0.03)
        seen.append(run.is_cancelled)

    with app.testing() as testing:
        cancel.enqueue()
        assert (testing.run_one().state, seen) == (None, [False, True])


def test_ctrl_c_in_a_coroutine_ends_the_test_and_uses_no_attempt():
    app = App()

    @app.task
    async def interrupted() -> None:
        signal.raise_signal(signal.SIGINT)
        await asyncio.Event().wait()

    with app.testing() as testing:
        job = interrupted.enqueue()
        with pytest.raises(KeyboardInterrupt):
            testing.run_pending()
        assert (job.status().state, job.status().attempts) == ("ready", 0)
