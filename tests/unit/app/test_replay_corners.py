"""Rare paths of a replay that the oracles do not generate."""

import asyncio
from contextlib import contextmanager, suppress

import pytest
from tests.support.replays import run_out

from raftq import App, Context, Hook, WaitTimeout, current
from raftq.app.context.step_options import StepOptions
from raftq.app.durable.records import step_digests


def test_timeout_of_a_competing_wait_survives_the_removal_of_a_signal():
    app, signals = App(), ["a", "b"]

    @app.durable
    async def task():
        listener = asyncio.create_task(current().await_signal("b", step="listen"))
        await asyncio.sleep(0)
        with suppress(WaitTimeout):
            await current().await_signal(*signals, timeout="1h")
        await listener

    with app.testing() as testing:
        job = task.enqueue()
        testing.run_pending()
        testing.advance("2h")
        testing.run_pending()
        job.signal("b")
        signals.remove("b")
        assert run_out(testing, job) == "done"


def test_step_that_a_hook_calls_while_the_records_are_read_is_not_repeated():
    audits, started = [], []

    async def audit():
        audits.append(1)

    class Audit(Hook):
        @contextmanager
        def running(self, run):
            started.append(asyncio.create_task(run.astep("audit", audit)))
            yield

    app = App(hooks=[Audit()])

    @app.durable(max_attempts=1)
    async def task():
        await started[-1]
        await current().asleep("wait", "1h")

    with app.testing() as testing:
        run_out(testing, task.enqueue())
    assert (len(started), len(audits)) == (2, 1)


@pytest.mark.parametrize(
    ("function", "recorded_name"),
    [
        (current, "raftq.app.context.current"),
        (Context.parent_results, "raftq.app.context.Context.parent_results"),
        (StepOptions.step, "raftq.app.durable.steps.StepOptions.step"),
    ],
)
def test_function_of_raftq_keeps_its_released_name_in_digests(function, recorded_name):
    assert step_digests._name_of(function) == recorded_name
