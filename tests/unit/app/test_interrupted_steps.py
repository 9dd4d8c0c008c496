"""The tries that a stopping worker records do not change what unchanged code does."""

import asyncio

import pytest
from tests.support.replays import run_out

from raftq import App, current
from raftq.app.execution.interrupted_steps import record_interrupted_steps


async def shut_down(testing):
    run = current()
    await record_interrupted_steps(testing.async_client(), run._run, 1)
    run._journal.state.abandon_and_raise("the worker stops")


@pytest.mark.parametrize("options", [{}, {"patches": ["fee"]}])
@pytest.mark.parametrize("asks", ["first", "before the timer", "after the timer"])
def test_repeated_shutdowns_keep_the_answer_of_a_patch(options, asks):
    app, answers, shutdowns = App(), [], []

    def ask(place):
        if place == asks:
            answers.append(current().patched("fee"))

    async def pay(paid):
        if len(shutdowns) < 3:
            shutdowns.append(None)
            await shut_down(testing)
        paid.set()

    async def pay_later(paid):
        ask("before the timer")
        await asyncio.sleep(0.01)
        ask("after the timer")
        await current().astep("pay", pay, paid)

    @app.durable(max_attempts=1, **options)
    async def payout():
        ask("first")
        paid = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(current().astep("watch", paid.wait))
            group.create_task(pay_later(paid))

    with app.testing() as testing:
        assert run_out(testing, payout.enqueue()) == "done"
    assert answers == [True] * 4


def test_large_fan_out_records_only_its_latest_steps():
    app, begun = App(), []

    async def pay(number):
        begun.append(f"pay {number}")
        await (shut_down(testing) if len(begun) == 150 else asyncio.Event().wait())

    @app.durable
    async def payroll():
        await asyncio.gather(*[current().astep(f"pay {x}", pay, x) for x in range(150)])

    with app.testing() as testing:
        job = payroll.enqueue()
        testing.run_one()
        assert [failure.name for failure in job.steps().failures] == begun[-100:]
