"""An `on_failure` callback runs only while its workflow is failed, however that is retried."""

from uuid import uuid4

import pytest

from raftq import App, DoNotRetry, FailedTask, current
from raftq.core.commands import task_end


class Shop:
    """A workflow that dies at first. After a retry, a signal decides whether it succeeds."""

    def __init__(self):
        self.app, self.effects, self.is_repaired = App(), [], False
        self.callback_id = uuid4()

        @self.app.task
        def pack() -> None:
            if not self.is_repaired or not current().wait_signal("packed").value:
                raise DoNotRetry("the warehouse is down")

        @self.app.task
        def ship(_: None) -> None:
            self.effects.append("ship")

        @self.app.task
        def prepare() -> None: ...

        @self.app.task(queue="refunds")
        def refund(failure: FailedTask, approval: bool = False) -> None:
            if approval:
                current().sleep("approval", "1m")
            self.effects.append(f"refund of a {failure.state} task")

        self.pack, self.ship, self.prepare, self.refund = pack, ship, prepare, refund

    def enqueue(self, approval=False, **options):
        callback = self.refund.options(id=self.callback_id, **options).s(approval=approval)
        self.job = (self.pack.s() | self.ship.s()).on_failure(callback).enqueue()

    def retry(self):
        self.is_repaired = True
        self.testing.client().retry(self.job.flow_ids[0])

    def finish_packing(self, succeeds):
        self.app.job(self.job.flow_ids[0]).signal("packed", succeeds)

    def run(self):
        for _ in range(2):
            self.testing.run_pending(fail_fast=False)
            self.testing.advance("5m")


@pytest.fixture(params=["blocking cluster", "cluster before entry version 8"])
def shop(request, monkeypatch):
    shop = Shop()
    if request.param != "blocking cluster":
        monkeypatch.setattr(task_end, "must_wait_again", lambda child, parent: False)
    with shop.app.testing() as shop.testing:
        yield shop


def fail_before_the_trigger_runs(shop):
    shop.enqueue()
    shop.testing.run_one(queue="default")


def fail_and_enqueue_the_callback(shop, **options):
    shop.enqueue(**options or {"delay": "1m"})
    shop.testing.run_pending(fail_fast=False)


STAGES = {
    "not enqueued": fail_before_the_trigger_runs,
    "enqueued": fail_and_enqueue_the_callback,
    "suspended": lambda shop: fail_and_enqueue_the_callback(shop, approval=True),
    "with a parent of its own": lambda shop: fail_and_enqueue_the_callback(
        shop, delay="1m", depends_on=[shop.prepare.enqueue()]
    ),
}


@pytest.mark.parametrize("succeeds", [True, False])
@pytest.mark.parametrize("stage", STAGES)
def test_a_callback_waits_for_the_outcome_of_its_retried_workflow(shop, stage, succeeds):
    STAGES[stage](shop)
    shop.retry()
    shop.run()
    assert shop.effects == []
    shop.finish_packing(succeeds)
    shop.run()
    assert shop.effects == ["ship" if succeeds else "refund of a cancelled task"]
    if succeeds and stage != "not enqueued":
        assert shop.app.job(shop.callback_id).status().state == "cancelled"


def test_a_callback_that_has_finished_does_not_run_again(shop):
    shop.enqueue()
    shop.run()
    shop.retry()
    shop.finish_packing(False)
    shop.run()
    assert shop.effects == ["refund of a cancelled task"]


@pytest.mark.parametrize("options", [{}, {"debounce": "1m"}])
def test_a_callback_without_results_receives_no_failure(shop, options):
    @shop.app.task(**options)
    def alert(text: str) -> None:
        shop.effects.append(text)

    shop.pack.s().on_failure(alert.s("help").without_results()).enqueue()
    shop.run()
    assert shop.effects == ["help"]
