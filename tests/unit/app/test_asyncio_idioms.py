"""Timers, locks and I/O around steps: what a replay repeats, and what it reports.

The tasks run on a virtual clock, on which `asyncio.sleep` also stands for I/O.
"""

import asyncio
from asyncio.tasks import as_completed as original_as_completed
from unittest.mock import patch

import pytest
from tests.support.oracle.virtual_loop import VirtualLoop
from tests.support.replays import Calls, Down

from raftq import App, current


@pytest.fixture(params=["task", "durable"])
def kind(request):
    return request.param


def replayed(body, kind="durable", tasks=1, signals=()):
    """Return what `body` returned in each run that finished it, and the last task's reasons."""
    app, results = App(backoff=0), []

    @getattr(app, kind)
    async def task():
        results.append(await body(current()))
        await current().asleep("replay", "1h")
        await current().await_signal("never")

    async def main():
        async with app.testing() as testing:
            jobs = [await task.aenqueue() for _ in range(tasks)]
            for _ in range(5):
                await asyncio.gather(*[testing.arun_one() for _ in jobs])
                for name in signals:
                    await jobs[0].asignal(name)
                testing.advance("1h")
            assert [(await job.astatus()).wait.signals for job in jobs] == [["never"]] * tasks
            return [reason.rule for reason in (await jobs[-1].awhy()).reasons]

    with (
        asyncio.Runner(loop_factory=VirtualLoop) as runner,
        patch("time.monotonic", runner.get_loop().time),
    ):
        return results, runner.run(main())


def takes(run, name, seconds):
    return run.astep(str(name), asyncio.sleep, seconds, name)


async def fail_after(seconds):
    await asyncio.sleep(seconds)
    raise Down


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("late", [asyncio.sleep, fail_after])
def test_step_that_missed_a_deadline_misses_it_in_every_replay(kind, late, crashes, caplog):
    booked = []

    async def book(count):
        booked.append(count)
        await asyncio.sleep(2)
        if crashes and len(booked) == 1:
            current()._journal.state.abandon_and_raise("the test killed the worker")

    async def ask_slowly(run):
        try:
            await run.astep("slow", late, 2)
        except Down:
            await takes(run, "report", 0)

    async def body(run):
        work = [asyncio.create_task(x) for x in (takes(run, "quick", 0.1), ask_slowly(run))]
        done, _ = await asyncio.wait(work, timeout=1)
        await run.astep("book", book, [len(done)])
        return len(done)

    assert (replayed(body, kind)[0], booked) == ([1, 1], [[1]] * (1 + crashes))
    assert set(caplog.messages) <= {"run_given_back"}


def test_deadline_that_no_operation_follows_is_reported(caplog):
    async def body(run):
        slow = asyncio.create_task(takes(run, "slow", 2))
        await asyncio.wait([slow], timeout=1)
        await slow

    replayed(body)
    assert caplog.messages == ["timeout_not_recorded"]


@pytest.mark.parametrize("collect", [list, set, iter])
def test_finished_tasks_keep_their_order(kind, collect):
    async def body(run):
        tasks = [asyncio.create_task(takes(run, number, 20 - number)) for number in range(20)]
        done, _ = await asyncio.wait(collect(tasks))
        completed = [await x for x in asyncio.as_completed(collect(tasks))]
        return [done.pop().result(), *[task.result() for task in done]], completed

    assert replayed(body, kind)[0] == [([*range(20)], [*range(20)])] * 2


def limited(run):
    async def ask(number):
        async with slots:
            return await takes(run, number, 1 + number / 100)

    slots = asyncio.Semaphore(3)
    return [ask(number) for number in range(12)]


def test_as_completed_starts_its_coroutines_in_order(caplog):
    async def body(run):
        completions = asyncio.as_completed(limited(run))
        return [task.result() async for task in completions]

    assert (replayed(body)[0], caplog.messages) == ([[*range(12)]] * 2, [])


def test_asyncio_is_unchanged_in_steps_and_outside_of_tasks():
    async def is_plain():
        done, _ = await asyncio.wait([asyncio.create_task(asyncio.sleep(0))])
        completions = asyncio.as_completed([])
        return type(done) is set and type(completions) is type(original_as_completed([]))

    assert replayed(lambda run: run.astep("check", is_plain))[0] == [True, True]
    assert asyncio.run(is_plain())


# The remaining programs leave the recorded order or depend on real timers, and must still finish.


def test_tasks_may_share_a_semaphore():
    shared, calls = asyncio.Semaphore(3), Calls()

    async def request():
        calls.append("request")
        await asyncio.sleep(1 / (1 + len(calls) % 7))

    async def branch(run, number):
        for part in "ab":
            async with shared:
                await run.astep(f"{number}{part}", request)

    replayed(lambda run: asyncio.gather(*[branch(run, n) for n in range(3)]), tasks=8)
    assert len(calls) == 8 * 3 * 2


@pytest.mark.parametrize("has_lock", [False, True])
def test_io_may_decide_the_order_of_steps(kind, has_lock, caplog):
    latencies, calls = [0.2, 0.1, 0.1, 0.2], Calls()

    async def branch(run, name, lock):
        await asyncio.sleep(latencies.pop())
        async with lock:
            return await calls.astep(run, name)

    async def body(run):
        await takes(run, "first", 0)
        lock = asyncio.Semaphore(1 if has_lock else 2)
        return await asyncio.gather(branch(run, "a", lock), branch(run, "b", lock))

    results, reasons = replayed(body, kind)
    assert (results, calls) == ([["a", "b"]] * 2, ["b", "a"])
    assert (caplog.messages, "diverged" in reasons) == (["replay_order_lost"] * has_lock, has_lock)


def test_as_completed_may_be_imported_by_name():
    async def body(run):
        return sum([await answer for answer in original_as_completed(limited(run))])

    assert replayed(body)[0] == [66, 66]


def test_request_may_run_while_a_background_wait_is_open():
    async def body(run):
        listener = asyncio.create_task(run.await_signal("go"))
        answer = await asyncio.sleep(1, "answer")
        return answer, (await listener).name

    assert replayed(body, signals=["go"])[0] == [("answer", "go")] * 2


def test_wait_may_poll_io_while_a_step_runs():
    latencies = [0.5, 3.5]

    async def body(run):
        step = asyncio.create_task(takes(run, "step", 2.5))
        request = asyncio.create_task(asyncio.sleep(latencies.pop()))
        while not request.done():
            await asyncio.wait([request], timeout=1)
        return await step

    assert replayed(body)[0] == ["step", "step"]


def test_timeout_may_surround_a_longer_sleep():
    async def body(run):
        async with asyncio.timeout(60):
            await run.asleep("long", "1h")
        return "slept"

    assert replayed(body)[0] == ["slept", "slept"]
