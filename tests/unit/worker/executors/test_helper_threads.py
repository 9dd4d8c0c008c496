"""An attempt that fails at its time limit lasts until its threads end, and no other one does."""

import asyncio
import socket
import subprocess
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import pytest
from tests.support.asyncs import asynchronous, until, within
from tests.unit.worker.executors.bench import LONG_GRACE, SHORT_GRACE, TASK_ID, executing

from raftq import App, DoNotRetry, TimeLimitExceeded, current
from raftq.app.durable.drivers import step_calls
from raftq.app.errors import RunFailed, StepTimeout
from raftq.app.execution.outcomes import StillRunning
from raftq.app.execution.run import Run
from raftq.worker.executors import loop_threads

LIMIT = "200ms"


class Blocker:
    """A call that blocks in C until it is released."""

    def __init__(self):
        self._lock = threading.Lock()
        self._lock.acquire()
        self.began = []
        self.ended = []

    def __call__(self):
        self.began.append(threading.current_thread())
        with self._lock:
            self.ended.append(threading.current_thread())

    def release(self):
        if self._lock.locked() and not self.ended:
            self._lock.release()


@pytest.fixture
def blocker():
    made = Blocker()
    yield made
    made.release()


def start(executor, function, timeout=LIMIT):
    """Start a function as a task, and return its attempt and the asyncio task that awaits it."""
    app = App()
    task = app.task(name="work", timeout=timeout)(function)
    run = Run(TASK_ID.bytes, "q", 77, 1, task.payload((), {}, {}, None))
    return run, asyncio.create_task(executor.run(run, app._read(run.payload)))


async def in_own_pool(function):
    pool = ThreadPoolExecutor(1)
    try:
        await asyncio.get_running_loop().run_in_executor(pool, function)
    finally:
        pool.shutdown(wait=False)


async def through_asgiref(function):
    from asgiref.sync import sync_to_async

    await sync_to_async(function)()


async def without_cancelling(function):
    await asyncio.wait([asyncio.create_task(asyncio.to_thread(function))])


ROUTES = {
    "to_thread": asyncio.to_thread,
    "run_in_executor": lambda function: asyncio.get_running_loop().run_in_executor(None, function),
    "own pool": in_own_pool,
    "astep": lambda function: step_calls.acall("step", (function, (), {}), None),
    "astep with a timeout": lambda function: step_calls.acall("step", (function, (), {}), 60),
    "asyncio.wait": without_cancelling,
}
EVERY_ROUTE = [
    *(pytest.param(route, id=name) for name, route in ROUTES.items()),
    pytest.param(through_asgiref, id="sync_to_async", marks=pytest.mark.slow),
]


def waiting_in(route, function, reached=None):
    async def work():
        try:
            await route(function)
        finally:
            if reached is not None:
                reached.append(True)

    return work


async def is_still_pending(attempt, reached):
    await until(lambda: reached)
    return not (await asyncio.wait([attempt], timeout=0.3))[0]


@pytest.mark.parametrize("route", EVERY_ROUTE)
@asynchronous
async def test_failure_waits_for_the_thread(route, blocker):
    async with executing("async") as executor:
        reached = []
        _, attempt = start(executor, waiting_in(route, blocker, reached))
        assert await is_still_pending(attempt, reached)
        blocker.release()
        with pytest.raises(RunFailed, match="time limit") as caught:
            await attempt
    assert not isinstance(caught.value, StillRunning)


@pytest.mark.parametrize("route", [route for route in EVERY_ROUTE if route.id != "asyncio.wait"])
@asynchronous
async def test_thread_that_cannot_be_stopped_is_reported_with_its_traceback(route, blocker):
    async with executing("async", grace=SHORT_GRACE) as executor:
        with pytest.raises(StillRunning, match=r"with self\._lock"):
            await start(executor, waiting_in(route, blocker))[1]


@asynchronous
async def test_def_task_waits_for_the_thread_of_its_timed_step(blocker):
    def work():
        step_calls.call("step", (blocker, (), {}), 60)

    async with executing("thread", grace=2.0) as executor:
        with pytest.raises(StillRunning, match=r"with self\._lock"):
            await start(executor, work)[1]


def spin():
    while True:
        time.sleep(0.01)


def run_program():
    subprocess.run(["sleep", "600"], check=False)


@pytest.mark.parametrize("function", [spin, run_program])
@pytest.mark.parametrize("route", ["to_thread", "astep"])
@asynchronous
async def test_python_code_and_subprocesses_are_stopped_without_a_restart(route, function):
    async with executing("async", grace=1.5) as executor:
        with pytest.raises(RunFailed, match="time limit") as caught:
            await start(executor, waiting_in(ROUTES[route], function))[1]
    assert not isinstance(caught.value, StillRunning)


async def shielded(function):
    await asyncio.shield(asyncio.create_task(asyncio.to_thread(function)))


@pytest.mark.parametrize("route", [without_cancelling, shielded])
@asynchronous
async def test_call_that_is_still_awaited_causes_no_interrupt_and_no_restart(route, caplog):
    stop, finished = threading.Event(), []

    def poll():
        while not stop.is_set():
            time.sleep(0.01)
        finished.append(True)

    async with executing("async", grace=SHORT_GRACE) as executor:
        try:
            with pytest.raises(RunFailed, match="time limit") as caught:
                await start(executor, waiting_in(route, poll))[1]
        finally:
            stop.set()
        await until(lambda: finished)
    assert not isinstance(caught.value, StillRunning)
    assert "thread_outlives_attempt" in caplog.messages


@asynchronous
async def test_own_error_at_the_limit_is_kept_while_a_thread_hangs(blocker):
    async def work():
        try:
            await asyncio.to_thread(blocker)
        except TimeLimitExceeded:
            raise DoNotRetry("the server is gone") from None

    async with executing("async", grace=SHORT_GRACE) as executor:
        with pytest.raises(StillRunning, match="the server is gone") as caught:
            await start(executor, work)[1]
    assert caught.value.is_final


@asynchronous
async def test_attempt_that_catches_its_limit_or_a_step_timeout_does_not_wait(blocker):
    async def catch_limit():
        try:
            await asyncio.to_thread(blocker)
        except TimeLimitExceeded:
            return "placeholder"

    async def fail_at_step_timeout():
        await step_calls.acall("step", (blocker, (), {}), 0.1)

    async with executing("async") as executor:
        assert await within(30, start(executor, catch_limit)[1])
        with pytest.raises(RunFailed, match=StepTimeout.__name__):
            await within(30, start(executor, fail_at_step_timeout, "1h")[1])


@asynchronous
async def test_attempt_does_not_wait_for_a_slow_name_server(blocker, monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: blocker())

    async def work():
        await asyncio.get_running_loop().getaddrinfo("localhost", 80)

    async with executing("async") as executor:
        with pytest.raises(RunFailed, match="time limit"):
            await within(30, start(executor, work)[1])


@asynchronous
async def test_shutdown_does_not_wait_for_threads(blocker):
    async with executing("async") as executor:
        _, running = start(executor, waiting_in(asyncio.to_thread, blocker), "1h")
        await until(lambda: blocker.began)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await within(30, running)
        reached = []
        _, failing = start(executor, waiting_in(asyncio.to_thread, blocker, reached))
        assert await is_still_pending(failing, reached)
        failing.cancel()
        with pytest.raises(StillRunning):  # The failure is recorded, and not replaced by a requeue.
            await within(30, failing)


@asynchronous
async def test_attempt_that_loses_its_lease_keeps_waiting_for_its_thread(blocker):
    async with executing("async") as executor:
        reached = []
        run, attempt = start(executor, waiting_in(asyncio.to_thread, blocker, reached))
        assert await is_still_pending(attempt, reached)
        run.lost.set()
        attempt.cancel()
        assert await is_still_pending(attempt, reached)
        blocker.release()
        with pytest.raises(asyncio.CancelledError):
            await attempt


@pytest.mark.parametrize("route", ["to_thread", "asyncio.wait"])
@asynchronous
async def test_abandoned_calls_do_not_use_up_the_default_executor(route, blocker):
    async def catch_limit():
        try:
            await ROUTES[route](blocker)
        except TimeLimitExceeded:
            return None

    async def healthy():
        await asyncio.get_running_loop().getaddrinfo("localhost", 80)
        return await asyncio.to_thread(lambda: current().name)

    async with executing("async") as executor:
        size = executor.threads._size
        for _ in range(2):
            await asyncio.gather(*[start(executor, catch_limit, "1s")[1] for _ in range(size)])
        assert len(blocker.began) == 2 * size
        assert await within(30, start(executor, healthy, "1h")[1])


@asynchronous
async def test_default_executor_still_limits_the_calls_that_are_awaited(blocker):
    async def work():
        await asyncio.gather(*[asyncio.to_thread(blocker) for _ in range(100)])

    async with executing("async") as executor:
        _, attempt = start(executor, work, "1h")
        await until(lambda: len(blocker.began) >= executor.threads._size)
        await asyncio.sleep(0.2)
        assert len(blocker.began) == executor.threads._size
        blocker.release()
        await attempt
    assert len(blocker.ended) == 100


@asynchronous
async def test_process_gives_up_at_the_bound_of_abandoned_calls(blocker, monkeypatch):
    monkeypatch.setattr(loop_threads, "ABANDONED_MAX", 2)

    async def abandon_one():
        calling = asyncio.create_task(asyncio.to_thread(blocker))
        began = len(blocker.began)
        await until(lambda: len(blocker.began) > began)
        calling.cancel()
        await asyncio.wait([calling])

    async with executing("async", grace=LONG_GRACE) as executor:
        reasons = []
        executor.give_up = reasons.append
        await start(executor, abandon_one, "1h")[1]
        assert not reasons
        await start(executor, abandon_one, "1h")[1]
        await until(lambda: reasons)


@asynchronous
async def test_process_pool_receives_its_call_unchanged():
    async def work():
        with ProcessPoolExecutor(1) as pool:
            assert await asyncio.get_running_loop().run_in_executor(pool, abs, -3) == 3

    async with executing("async") as executor:
        await start(executor, work, "1h")[1]
