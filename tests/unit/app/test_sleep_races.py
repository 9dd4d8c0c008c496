"""A sleep that races a step causes a warning, and one that only runs beside a step does not."""

import asyncio
from contextlib import suppress

import pytest

from raftq import App, current


def start(duration):
    run = current()
    work = asyncio.create_task(run.astep("work", asyncio.sleep, 0.005))
    return work, asyncio.create_task(run.asleep("timer", duration))


async def race(duration):
    work, timer = start(duration)
    await asyncio.wait([work, timer], return_when=asyncio.FIRST_COMPLETED)
    return timer


async def race_and_cancel(duration):
    (await race(duration)).cancel()
    await current().asleep("later", "1s")


async def race_and_await(duration):
    await (await race(duration))


async def watchdog(duration):
    work, timer = start(duration)
    await work
    timer.cancel()


async def first_completed(duration):
    await next(iter(asyncio.as_completed(start(duration))))


async def gather(duration):
    await asyncio.gather(*start(duration))


async def wait_for_all(duration):
    await asyncio.wait(start(duration))


async def failed_group(duration):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(current().asleep("timer", duration))
            group.create_task(current().astep("work", int, "no number"))


async def failed_gather(duration):
    run = current()
    try:
        await asyncio.gather(run.astep("work", int, "no number"), run.asleep("timer", duration))
    except ValueError:
        await run.astep("undo", asyncio.sleep, 0.005)


async def race_with_a_signal(duration):
    work, timer = start(duration)

    async def ask():
        await work
        await current().await_signal("answer")

    await asyncio.wait([asyncio.create_task(ask()), timer], return_when=asyncio.FIRST_COMPLETED)
    timer.cancel()


@pytest.mark.parametrize("kind", ["durable", "task"])
@pytest.mark.parametrize(
    ("body", "duration", "warnings"),
    [
        (race, "2m", 1),
        (race_and_cancel, "2m", 1),
        (race_and_await, "1ms", 1),
        (watchdog, "1ms", 1),
        (first_completed, "1ms", 1),
        (race_and_await, "2m", 0),
        (watchdog, "2m", 0),
        (gather, "1ms", 0),
        (wait_for_all, "1ms", 0),
        (failed_group, "1ms", 0),
        (failed_gather, "1ms", 0),
        (race_with_a_signal, "2m", 0),
    ],
)
def test_only_a_race_causes_a_warning(kind, body, duration, warnings, caplog):
    app = App()

    @getattr(app, kind)
    async def order():
        await body(duration)

    with app.testing() as testing:
        job = order.enqueue()
        job.signal("answer")
        testing.run_pending()
        testing.advance("2m")
        testing.run_pending()
        assert job.status().state == "done"
    assert caplog.messages.count("sleep_races_step") == warnings
