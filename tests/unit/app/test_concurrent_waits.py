"""A task with a signal wait among its open waits wakes for whichever event comes first."""

import asyncio
import gc
from contextlib import suppress
from dataclasses import dataclass

import pytest
from tests.support.replays import Calls, retry, run_out

from raftq import App, AsyncClient, CancelRequested, RateLimited, WaitTimeout, current
from raftq.app.durable.drivers.driver import StepDriver
from raftq.codecs import Encrypt


@pytest.fixture(params=["plain", "encrypted"])
def app(request):
    return App(codecs=[Encrypt([Encrypt.new_key()])] if request.param == "encrypted" else [])


@pytest.fixture
def testing(app):
    with app.testing() as testing:
        yield testing


def pass_time(testing, *durations):
    testing.run_pending()
    for duration in durations:
        testing.advance(duration)
        testing.run_pending()


async def race(**work):
    tasks = {asyncio.create_task(coroutine): name for name, coroutine in work.items()}
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    await asyncio.gather(*pending, return_exceptions=True)
    return tasks[done.pop()]


@pytest.mark.parametrize("kind", ["task", "durable"])
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("winner", ["signal", "sleep", "join"])
def test_earliest_event_wins_a_race_of_waits(app, testing, caplog, kind, order, winner):
    child = app.task(name="child")(lambda: None).options(delay="1m" if winner == "join" else "9d")

    @getattr(app, kind)
    async def task():
        run = current()
        jobs = await run.aspawn("start", app.group([child.s(), child.s()]))
        waits = [("sleep", run.asleep("sleep", "1h")), ("join", run.ajoin("join", jobs))]
        first = await race(**dict([*waits, ("signal", run.await_signal("go"))][::order]))
        await run.asleep("replay", 0)
        return first

    job = task.enqueue()
    testing.run_pending()
    if winner == "signal":
        job.signal("go")
    assert (run_out(testing, job), job.result()) == ("done", winner)
    gc.collect()  # asyncio then logs the exceptions that nothing has retrieved.
    assert caplog.messages == []


def test_timeout_of_a_listener_keeps_running_during_a_loop_of_sleeps(app, testing):
    @app.durable
    async def task():
        listener, hours = asyncio.create_task(current().await_signal("stop", timeout="150m")), 0
        while not listener.done():
            hours += 1
            await current().asleep(f"hour {hours}", "1h")
        assert isinstance(listener.exception(), WaitTimeout)
        return hours

    job = task.enqueue()
    pass_time(testing, *["30m"] * 5)
    assert [step.name for step in job.steps().steps] == ["hour 1", "hour 2", "signal:stop"]
    pass_time(testing, "30m")
    assert job.result() == 3
    gc.collect()  # One run has not read the listener's timeout, which asyncio must not log later.


def test_cancelled_sleep_starts_anew_when_it_is_called_again(app, testing, caplog):
    @app.durable
    async def task():
        run = current()
        while await race(ping=run.await_signal("ping"), quiet=run.asleep("quiet", "1h")) == "ping":
            pass

    job = task.enqueue()
    pass_time(testing, "40m")
    job.signal("ping")
    pass_time(testing, "40m")
    assert job.status().state == "scheduled"
    pass_time(testing, "20m")
    assert (job.status().state, caplog.messages) == ("done", [])


def test_two_sleeps_add_up_with_a_warning(app, testing, caplog):
    @app.durable
    async def task():
        await asyncio.gather(current().asleep("a", "1h"), current().asleep("b", "1h"))

    job = task.enqueue()
    pass_time(testing, "1h")
    assert (job.status().wait.step, caplog.messages) == ("b", ["waits_in_sequence"])


def test_listener_does_not_take_the_cancellation_request(app, testing):
    calls = Calls()

    @app.durable
    async def task():
        listener = asyncio.create_task(current().await_signal("stop"))
        await calls.astep(current(), "work")
        try:
            await asyncio.gather(current().asleep("pause", "1d"))
        except CancelRequested:
            listener.cancel()
            await calls.astep(current(), "clean up")
            raise

    job = task.enqueue()
    testing.run_pending()
    job.cancel(grace="1h")
    testing.run_pending()
    assert (job.status().state, calls) == ("cancelled", ["work", "clean up"])


def test_awaited_branch_that_waited_first_takes_the_cancellation_request(app, testing):
    @app.durable
    async def task():
        async with asyncio.TaskGroup() as group:
            group.create_task(current().asleep("hold", "1d"))
            await current().astep("ask", int)
            await current().await_signal("paid")

    job = task.enqueue()
    testing.run_pending()
    job.cancel(grace="1h")
    assert [step.name for step in job.steps().steps if step.is_cancel_request] == ["hold"]


def test_listener_that_stops_the_run_during_io_is_reported(app, testing, caplog):
    @app.durable
    async def task():
        listener = asyncio.create_task(current().await_signal("go"))
        while not listener.done():
            await asyncio.to_thread(int)

    task.enqueue()
    assert testing.run_one().suspended_at == "signal:go"
    assert caplog.messages == ["suspended_in_background"]


def test_suspension_leaves_a_loop_alone_that_awaits_no_operation(app, testing):
    finished = []

    async def pump():
        for number in range(3):
            await asyncio.wait([asyncio.create_task(asyncio.sleep(0))])
            finished.append(number)

    @app.durable
    async def task():
        await asyncio.wait([asyncio.create_task(current().asleep("pause", "1h"))])
        await asyncio.create_task(pump())

    task.enqueue()
    assert (testing.run_one().suspended_at, finished) == ("pause", [0, 1, 2])


def test_retry_after_a_timeout_restarts_the_other_waits_too(app, testing):
    @app.durable
    async def task():
        await asyncio.gather(*[current().await_signal(name, timeout="1h") for name in "abc"])

    job = task.enqueue()
    assert run_out(testing, job) == "dead"
    testing.advance("1m")
    for name in "abc":
        job.signal(name)
    assert run_out(testing, retry(testing, job)) == "done"


def with_signals(task, count):
    job = task.enqueue()
    for number in range(count):
        job.signal("n", number)
    return job


def test_signals_that_have_arrived_share_a_run_and_restart_its_time_limit(app, testing):
    deadlines = []

    @app.durable(timeout="1h")
    def task():
        for number in range(50):
            assert current().wait_signal("n", type=int).value == number
            deadlines.append(current().deadline)

    with_signals(task, 50)
    assert len(testing.run_pending()) == 2
    assert deadlines == sorted(set(deadlines))


@pytest.mark.parametrize("other", ["sleep", "backoff"])
def test_listener_receives_signals_that_have_arrived_next_to_another_wait(app, testing, other):
    async def listen():
        for number in range(10):
            assert (await current().await_signal("n")).value == number

    @app.durable
    async def task():
        run = current()
        await run.asleep("begin", 0)
        poll = run.options(max_attempts=9, backoff="1h").astep
        slow = run.asleep("slow", "1h") if other == "sleep" else poll("slow", int, "not yet")
        return await race(slow=slow, listener=listen())

    job = with_signals(task, 10)
    assert (len(testing.run_pending()), job.result()) == (2, "listener")


@pytest.mark.parametrize("iterations", range(4))
def test_timer_that_interrupts_the_receipt_of_a_signal_does_not_lose_it(
    app, testing, monkeypatch, iterations
):
    end_wait, timeouts = AsyncClient.end_wait, []

    async def expire_during_request(client, item):
        step = await end_wait(client, item)
        timeouts[-1].reschedule(0)
        for _ in range(iterations):
            await asyncio.sleep(0)
        return step

    monkeypatch.setattr(AsyncClient, "end_wait", expire_during_request)

    async def listen():
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                timeouts.append(timeout)
                return (await current().await_signal("n")).value
        return await current().astep("give up", str, "lost")

    @app.durable
    async def task():
        await current().asleep("begin", 0)
        return (await asyncio.gather(current().asleep("other", 1), listen()))[1]

    job = with_signals(task, 1)
    assert (run_out(testing, job), job.result()) == ("done", 0)


def test_task_frees_its_slot_if_the_cluster_has_no_memory_to_end_a_wait(app, testing, monkeypatch):
    async def reject(_client, _item):
        monkeypatch.setattr(StepDriver, "_check_may_retry", lambda *_: pytest.fail("it is retried"))
        raise RateLimited("the node is short of memory")

    monkeypatch.setattr(AsyncClient, "end_wait", reject)
    task = app.durable(name="task")(lambda: [current().wait_signal("n").value for _ in range(3)])
    job = with_signals(task, 3)
    assert (len(testing.run_pending()), job.result()) == (4, [0, 1, 2])


def test_coroutine_that_a_thread_runs_is_no_background_listener(app, testing, caplog):
    async def bridge(coroutine):
        """Like Django's `async_to_sync`, it adds no callback to the asyncio task."""
        task = asyncio.create_task(coroutine)
        while not task.done():
            await asyncio.sleep(0)
        return task.result()

    app.task(name="task")(lambda: asyncio.run(bridge(current().await_signal("go")))).enqueue()
    assert (testing.run_one().suspended_at, caplog.messages) == ("signal:go", [])


@dataclass
class Decision:
    by: str
    ok: bool


def test_wait_shows_the_type_that_it_expects(app, testing):
    job = app.durable(name="task")(lambda: current().wait_signal("go", type=Decision)).enqueue()
    testing.run_pending()
    assert "Decision(by: str, ok: bool)" in repr(job.steps())


def test_step_that_polls_reports_the_cancellation_that_it_ignores(app, testing, caplog):
    @app.durable
    def task():
        current().options(max_attempts=9, backoff="1m").step("poll", int, "not yet")

    job = task.enqueue()
    testing.run_pending()
    assert caplog.messages == []
    job.cancel(grace="1h")
    pass_time(testing, "2m")
    assert caplog.messages == ["cancel_not_delivered"]
