"""The report of `raftq replay` stays short, and ends although producers continue."""

import asyncio
from contextlib import closing

import pytest

from raftq import App, AsyncClient, current
from raftq.app.deployment_check.replayer import Replayer
from raftq.app.deployment_check.survey import DeploymentSurvey


def surveyed(app):
    async def main():
        with closing(Replayer(app, 30)) as replayer:
            client = await app._access.client()
            survey = DeploymentSurvey(app, client, replayer, ["default"], lambda *_: None)
            await survey.check_tasks({}, lambda _: None)
            return survey

    return asyncio.run(main())


@pytest.mark.parametrize(
    ("ids", "counts"),
    [
        (["ch_3MqAbCxyzLkdIwHu7ix", "ch_xVyRabaSRcQwErTzUi", "ch_01ARZ3NDEKTSV4RRFFQ69G5FAV"], [3]),
        (["sendConfirmation", "sendCancellation"], [1, 1]),
        ([f"{name}@example.org" for name in "abcdefghijklmno"], [1] * 10 + [5]),
    ],
)
def test_ids_in_step_names_do_not_split_a_finding(ids, counts):
    app, verb = App(), "charge"
    order = app.durable(name="order")(lambda key: current().sleep(f"{verb}-{key}", "1d"))
    with app.testing() as testing:
        app.enqueue_many(map(order.draft, ids))
        testing.run_pending()
        verb = "pay"
        assert [group.count for group in surveyed(app).groups.values()] == counts


def test_tasks_that_arrive_meanwhile_are_left_out(monkeypatch):
    app = App()
    mail = app.task(name="mail")(lambda: None)
    read_page, arrivals = AsyncClient.tasks_page, [100, 100]

    async def while_busy(client, **options):
        page = await read_page(client, **options)
        if arrivals:
            await app.aenqueue_many([mail.draft() for _ in range(arrivals.pop())])
        return page

    monkeypatch.setattr(AsyncClient, "tasks_page", while_busy)
    with app.testing():
        app.enqueue_many([mail.draft() for _ in range(150)])
        assert surveyed(app).counts["tasks"] == 150
