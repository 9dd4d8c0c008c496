"""Concurrent operations replay in their recorded order, so that every race ends as it first did."""

import asyncio
import logging
from contextlib import suppress

import pytest
from tests.support.replays import Calls, Down, retry, run_out

from raftq import (
    App,
    DoNotRetry,
    InvalidStep,
    ReceivedSignal,
    RetryLater,
    TaskFailed,
    WaitTimeout,
    current,
)
from raftq.app.durable.ordering import stalls
from raftq.app.durable.run import asyncio_internals


@pytest.fixture
def app():
    return App(backoff=0)


@pytest.fixture(params=["asyncio", "opaque loop"])
def testing(request, app, monkeypatch):
    if request.param == "opaque loop":  # The ready callbacks of uvloop cannot be inspected.
        monkeypatch.setattr(asyncio_internals, "deque", set)
    with app.testing() as testing:
        yield testing


@pytest.fixture(params=["task", "durable"])
def declare(request, app):
    return getattr(app, request.param)


async def forever():
    await asyncio.Event().wait()


def test_race_has_the_same_winner_in_a_replay(testing, declare):
    winners = []

    @declare
    async def task():
        run, is_decided = current(), asyncio.Event()
        slow = asyncio.create_task(run.astep("slow", is_decided.wait))
        quick = asyncio.create_task(run.astep("quick", int))
        done, _ = await asyncio.wait([slow, quick], return_when=asyncio.FIRST_COMPLETED)
        winners.append(done == {quick})
        is_decided.set()
        await slow
        await run.asleep("replay", 0)

    run_out(testing, task.enqueue())
    assert winners == [True, True]


def test_concurrent_waits_receive_one_signal_each(testing, declare):
    booked = []

    async def book(name, sleeps):
        if sleeps:
            await current().asleep("grace", "1m")
        paid = await current().await_signal("paid")
        await current().astep(name, booked.append, paid.value)

    @declare
    async def task():
        await asyncio.gather(book("balance", True), book("deposit", False))

    job = task.enqueue()
    for number in (1, 2):
        job.signal("paid", number)
    assert (run_out(testing, job), sorted(booked)) == ("done", [1, 2])


def test_concurrent_unnamed_waits_for_one_signal_warn(app, testing, caplog):
    @app.task
    async def task():
        await asyncio.gather(*[current().await_signal("paid") for _ in "ab"])

    task.enqueue()
    with caplog.at_level(logging.WARNING):
        testing.run_one()
    assert caplog.messages == ["concurrent_signal_waits"]


async def in_group(*work):
    async with asyncio.TaskGroup() as group:
        for each in work:
            group.create_task(each)


@pytest.mark.parametrize("together", [asyncio.gather, in_group])
def test_busy_sibling_does_not_record_a_failure_that_escapes(testing, declare, together):
    calls = Calls(bad=1)

    async def busy():
        for number in range(5):
            await calls.astep(current(), f"good {number}")

    @declare
    async def task():
        await together(busy(), calls.astep(current(), "bad"))

    assert (run_out(testing, task.enqueue()), calls.count("bad")) == ("done", 2)


def test_task_group_replays_its_failure_and_its_cancellation(testing, declare):
    calls = Calls(bad=1)

    async def slow():
        calls.append("slow")
        await forever()

    @declare
    async def task():
        run = current()
        try:
            await in_group(run.astep("slow", slow), calls.astep(run, "bad"))
        except* Down:
            await calls.astep(run, "undo")
        await run.asleep("replay", 0)

    assert (run_out(testing, task.enqueue()), calls) == ("done", ["slow", "bad", "undo"])


def test_step_that_was_cancelled_after_its_commit_does_not_run_again(testing, declare):
    calls = Calls()

    @declare
    async def task():
        run = current()
        winner, loser = (asyncio.create_task(calls.astep(run, name)) for name in "ab")
        await winner
        loser.cancel()
        await asyncio.wait([loser])
        await calls.astep(run, "b")
        await run.asleep("replay", 0)

    assert (run_out(testing, task.enqueue()), calls) == ("done", ["a", "b"])


def test_cancellation_that_overtook_an_outcome_does_so_in_a_replay(testing, declare):
    orders = []

    @declare
    async def task():
        run, order = current(), []

        async def branch(name, function):
            with suppress(asyncio.CancelledError):
                await run.astep(name, function)
            order.append(name)
            if name == "winner":
                loser.cancel()

        loser = asyncio.create_task(branch("loser", forever))
        await asyncio.gather(branch("winner", answer), branch("bystander", answer), loser)
        orders.append(order)
        await run.asleep("replay", 0)

    async def answer():
        pass

    assert run_out(testing, task.enqueue()) == "done"
    assert orders == [["winner", "loser", "bystander"]] * 2


@pytest.mark.parametrize("expired", [1, 2, 3])
def test_task_group_replays_the_timeouts_that_expired_together(testing, declare, expired):
    counts = []

    @declare
    async def task():
        run, timeouts = current(), []

        async def branch(name):
            async with asyncio.timeout(None) as timeout:
                timeouts.insert(0 if counts else len(timeouts), timeout)
                await run.astep(name, forever)

        try:
            async with asyncio.TaskGroup() as group:
                for name in "abc":
                    group.create_task(branch(name))
                await asyncio.sleep(0)
                for timeout in timeouts if counts else timeouts[:expired]:
                    timeout.reschedule(0)
        except ExceptionGroup as errors:
            counts.append(len(errors.exceptions))
        await run.asleep("replay", 0)

    assert (run_out(testing, task.enqueue()), counts) == ("done", [expired] * 2)


def test_inner_handler_of_a_failed_future_keeps_the_failure_around_it(app, testing):
    calls = Calls(ship=1, refund=1)

    async def refund():
        await asyncio.to_thread(calls.do, "refund")

    async def undo():
        try:
            await current().astep("refund", refund)
        except Down:
            raise RetryLater from None

    @app.durable
    async def task():
        try:
            await calls.astep(current(), "ship")
        except Down:
            await undo()

    assert (run_out(testing, task.enqueue()), calls) == ("done", ["ship", "refund", "refund"])


def test_retry_forgets_the_cancellations_that_a_failure_caused_but_not_a_timeout(app, testing):
    calls = Calls(bad=1)

    async def slow_to_stop():
        try:
            await forever()
        finally:
            await asyncio.sleep(0.01)

    @app.task
    async def task():
        run = current()
        try:
            await asyncio.create_task(
                in_group(run.astep("victim", slow_to_stop), calls.astep(run, "bad"))
            )
        finally:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout:

                    async def expire():
                        timeout.reschedule(asyncio.get_running_loop().time() + 0.01)
                        await forever()

                    await run.astep("timed", expire)
            await calls.astep(run, "fallback")

    job = task.enqueue()
    testing.run_one()
    replayed = {each.name: each.is_replayed for each in job.steps().failures}
    assert replayed == {"bad": False, "victim": False, "timed": True}


def test_timeout_that_escapes_from_a_handler_is_retried(app, testing):
    limits = [None, 0.01]

    async def clean_up():
        async with asyncio.timeout(limits.pop()):
            await current().astep("slow", forever if limits else int)

    @app.task(max_attempts=2)
    async def task():
        try:
            raise Down
        except Down:
            try:
                await clean_up()
            finally:
                await current().astep("last", int)

    job = task.enqueue()
    testing.run_one()
    assert [each.is_replayed for each in job.steps().failures] == [False]
    assert run_out(testing, job) == "done"


def test_retry_later_after_a_timeout_keeps_the_failure_around_it(testing, declare):
    calls = Calls(ship=1, refund=1)

    async def undo():
        try:
            await calls.astep(current(), "refund")
        except Down:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.01):
                    await current().astep("alert", forever)
            raise RetryLater from None

    @declare
    async def task():
        try:
            await calls.astep(current(), "ship")
        except Down:
            await undo()

    assert (run_out(testing, task.enqueue()), calls) == ("done", ["ship", "refund", "refund"])


def test_retry_later_in_an_awaited_task_keeps_the_failure_around_it(testing, declare):
    calls = Calls(ship=1, refund=1)

    async def undo():
        try:
            await calls.astep(current(), "refund")
        except Down:
            raise RetryLater from None

    @declare
    async def task():
        try:
            await calls.astep(current(), "ship")
        except Down:
            await asyncio.create_task(undo())

    assert (run_out(testing, task.enqueue()), calls) == ("done", ["ship", "refund", "refund"])


def test_step_that_timed_out_times_out_again_without_running(testing, declare):
    calls = Calls()

    async def slow():
        calls.append("slow")
        await forever()

    @declare
    async def task():
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await current().astep("slow", slow)
        await calls.astep(current(), "fallback")
        await current().asleep("replay", 0)

    assert run_out(testing, task.enqueue()) == "done"
    assert calls in (["slow", "fallback"], ["fallback"])  # A busy machine may not get to begin it.


@pytest.mark.parametrize("together", [asyncio.gather, in_group])
def test_timeout_that_escapes_after_a_cleanup_is_retried(app, testing, together):
    limits = [None, 0.01]

    async def slow():
        if limits:
            await forever()

    @app.task(max_attempts=2)
    async def task():
        run = current()
        try:
            async with asyncio.timeout(limits.pop()):
                await together(run.astep("a", slow), run.astep("b", slow))
        finally:
            await run.astep("cleanup", int)

    job = task.enqueue()
    testing.run_one()
    assert [each.is_replayed for each in job.steps().failures] == [False, False]
    assert run_out(testing, job) == "done"


@pytest.mark.parametrize(("kind", "state"), [("durable", "dead"), ("task", "done")])
def test_cancellation_that_is_overdue_is_not_awaited_forever(
    app, testing, monkeypatch, kind, state
):
    monkeypatch.setattr(stalls, "OVERDUE_SECONDS", 0.01)
    limits = [0.01]

    async def slow():
        if limits:
            await forever()

    @getattr(app, kind)
    async def task():
        with suppress(TimeoutError):
            async with asyncio.timeout(limits[0] if limits else None):
                await current().astep("slow", slow)
        limits.clear()
        await current().asleep("replay", 0)

    assert run_out(testing, task.enqueue()) == state


def test_timer_of_a_step_that_finished_in_time_does_not_fire_in_a_stalled_replay(app, testing):
    seen, limits = [], [0.01, None]

    @app.durable
    async def task():
        run, has_timed_out = current(), asyncio.Event()

        async def times_out():
            with suppress(TimeoutError):
                async with asyncio.timeout(0.1):
                    await run.astep("a", forever)
            has_timed_out.set()

        async def finishes():
            async with asyncio.timeout(limits.pop()):
                await run.astep("b", has_timed_out.wait)
            seen.append("finished")

        await asyncio.gather(times_out(), finishes())
        await run.asleep("replay", 0)

    assert (run_out(testing, task.enqueue()), seen) == ("done", ["finished"] * 2)


def test_replay_waits_for_a_call_that_follows_a_timer(testing, declare):
    paths = []

    @declare
    async def task():
        run, is_released = current(), asyncio.Event()
        slow = asyncio.create_task(run.astep("slow", is_released.wait))
        done, _ = await asyncio.wait([slow], timeout=0.02)
        paths.append("in time" if done else await run.astep("warn", str, "late"))
        is_released.set()
        await slow
        await run.asleep("replay", 0)

    assert (run_out(testing, task.enqueue()), paths) == ("done", ["late", "late"])


def test_strict_branch_that_skips_its_step_is_reported(app, testing, monkeypatch):
    monkeypatch.setattr(stalls, "OVERDUE_SECONDS", 0.01)
    names, calls = [["a"], ["a", "b"]], Calls()

    @app.durable
    async def task():
        await asyncio.gather(*[calls.astep(current(), each) for each in names.pop()])
        await current().asleep("replay", 0)
        await calls.astep(current(), "new")

    task.enqueue()
    with pytest.raises(InvalidStep, match="'b'"):
        testing.run_pending()
    assert calls == ["a", "b"]


def test_spinning_coroutine_does_not_hold_up_steps(app, testing):
    @app.durable
    async def task():
        step = asyncio.create_task(current().astep("a", int))
        while not step.done():
            await asyncio.sleep(0)

    assert run_out(testing, task.enqueue()) == "done"


def test_retry_restarts_a_wait_that_escaped_through_a_task_group(testing, declare):
    @declare
    async def task():
        await in_group(current().astep("ask", int), current().await_signal("go", timeout="1m"))

    job = task.enqueue()
    assert run_out(testing, job) == "dead"
    job = retry(testing, job)
    job.signal("go")
    assert run_out(testing, job) == "done"


def test_retry_keeps_a_timeout_whatever_the_error_is_called(app, testing):
    class OwnWaitTimeout(DoNotRetry): ...

    @app.task
    def task():
        with suppress(WaitTimeout):
            current().wait_signal("go", timeout="1m")
        raise OwnWaitTimeout

    job = task.enqueue()
    run_out(testing, job)
    retry(testing, job)
    assert testing.run_one().suspended_at is None


@pytest.mark.parametrize("winner", ["signal", "job", "failed job", "timeout"])
def test_first_returns_the_earliest_event_in_every_run(app, testing, winner):
    seen = []

    @app.task(max_attempts=1)
    def quote(fails: bool) -> int:
        return 7 // (not fails)

    @app.durable
    async def task():
        run = current()
        delay = "1h" if winner in ("signal", "timeout") else 0
        slow = await run.aspawn("slow", quote.options(delay="1h").s(False))
        quick = await run.aspawn("quick", quote.options(delay=delay).s(winner == "failed job"))
        try:
            event = await run.afirst("race", "withdrawn", slow, quick, timeout="1m", type=int)
            seen.append(event.result() if event is quick else event)
        except (WaitTimeout, TaskFailed) as error:
            seen.append(type(error))
        await run.asleep("replay", "2h")

    job = task.enqueue()
    if winner == "signal":
        job.signal("withdrawn", 3)
    run_out(testing, job)
    expected = {
        "signal": ReceivedSignal("withdrawn", 3),
        "job": 7,
        "failed job": TaskFailed,
        "timeout": WaitTimeout,
    }
    assert seen == [expected[winner]] * 2


def test_shutdown_records_neither_the_interruption_nor_a_finally_step(testing, declare):
    calls = Calls()

    async def use():
        calls.append("use")
        if calls.count("use") == 1:
            current().control.is_unwanted = True
            asyncio.current_task().cancel()
            await forever()

    @declare
    async def task():
        try:
            await current().astep("use", use)
        finally:
            await calls.astep(current(), "delete")

    job = task.enqueue()
    assert (run_out(testing, job), calls) == ("done", ["use", "use", "delete"])
    assert job.status().errors == []
