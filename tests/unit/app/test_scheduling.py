"""Declaring an App's schedules and registering them with the cluster."""

from typing import Any

import pytest
from tests.support.asyncs import asynchronous
from tests.support.fakes.fake_access import FakeAccess

from raftq.app.errors import InvalidTask
from raftq.protocol.commands import SetSchedule
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import MissedRuns, Overlap
from raftq.protocol.options import Schedule, TaskOptions
from raftq.protocol.wire.scheduled_calls import marked
from raftq.worker import App


def made() -> tuple[App, FakeAccess]:
    app = App()
    app.access = access = FakeAccess()
    return app, access


def test_a_schedule_carries_the_options_and_arguments_of_its_task() -> None:
    app, access = made()

    @app.schedule(
        "0 9 * * 1-5",
        tz="Europe/Berlin",
        catch_up="all",
        overlap="skip",
        jitter="30s",
        args=["daily"],
        kwargs={"pages": 3},
    )
    @app.schedule(every="5m", name="often", args=["short"])
    @app.task(queue="reports", priority=1, unique_key="report-{kind}", delay="1h")
    def report(kind: str, pages: int = 1) -> None: ...

    assert app.sync_schedules() == ["often", "report"]
    payload = access.schedules["report"].payload
    assert access.schedules["report"] == Schedule(
        queue="reports",
        payload=payload,
        cron="0 9 * * 1-5",
        timezone="Europe/Berlin",
        missed=MissedRuns.ALL,
        overlap=Overlap.SKIP,
        jitter_ms=30_000,
        priority=1,
        options=TaskOptions(unique_key="report-daily"),
    )
    assert payload == marked("report", report.payload(("daily",), {"pages": 3}, {}))
    invocation = app.read(payload)
    assert (invocation.task, invocation.args, invocation.kwargs) == (
        report, ["daily"], {"pages": 3},
    )  # fmt: skip
    assert access.schedules["often"].every_ms == 300_000


@asynchronous
async def test_an_unchanged_schedule_is_not_sent_again() -> None:
    app, access = made()
    app.schedule(every="1m")(app.task(name="a")(lambda: None))
    assert await app.async_schedules() == ["a"]
    assert await app.async_schedules() == []
    assert [type(each) for each in access.controls] == [SetSchedule]


def test_an_app_sends_cron_expressions_that_older_leaders_accept_once() -> None:
    app, access = made()
    app.schedule("0 9 * * SAT-SUN")(app.task(name="a")(lambda: None))
    assert (app.sync_schedules(), app.sync_schedules()) == (["a"], [])
    assert access.schedules["a"].cron == "0 9 * * SAT-7"


def test_an_app_without_schedules_makes_no_request() -> None:
    app, access = made()
    assert app.sync_schedules() == [] and access.calls == 0


def test_a_paused_schedule_stays_paused_when_it_changes() -> None:
    app, access = made()
    app.schedule(every="1m")(app.task(name="a")(lambda: None))
    access.schedules["a"] = Schedule("default", b"old", every_ms=5_000, paused=True)
    assert app.sync_schedules() == ["a"]
    assert (access.schedules["a"].paused, access.schedules["a"].every_ms) == (True, 60_000)
    assert app.sync_schedules() == []


def test_a_rejected_schedule_is_named_in_the_error() -> None:
    app, access = made()
    app.schedule("99 * * * *")(app.task(name="a")(lambda: None))

    def reject(name: str, schedule: Schedule) -> None:
        raise InvalidRequest("no minute 99")

    access.on_schedule = reject
    with pytest.raises(InvalidRequest, match="schedule 'a': no minute 99"):
        app.sync_schedules()


def plain(number: int = 1) -> None: ...


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({}, "either cron"),
        ({"cron": "* * * * *", "every": "1m"}, "either cron"),
        ({"every": "1m", "catch_up": "some"}, "'some'"),
        ({"every": "1m", "overlap": "maybe"}, "'maybe'"),
        ({"every": "1m", "args": [1, 2]}, "too many positional"),
        ({"every": "1m", "kwargs": {"color": 1}}, "color"),
        ({"every": "1m", "name": "a b"}, "the name of a schedule is 'a b'"),
    ],
)
def test_an_invalid_schedule_is_rejected_at_its_declaration(
    options: dict[str, Any], words: str
) -> None:
    app, _ = made()
    task = app.task(plain)
    with pytest.raises(InvalidTask, match=words):
        app.schedule(**options)(task)
    assert not app.schedules


def test_a_schedule_needs_a_task_and_a_unique_name() -> None:
    app, _ = made()
    function: Any = plain
    with pytest.raises(InvalidTask, match=r"above @app\.task"):
        app.schedule(every="1m")(function)
    task = app.schedule(every="1m")(app.task(plain))
    with pytest.raises(InvalidTask, match="two schedules are named 'plain'"):
        app.schedule(every="2m")(task)
    app.schedule(every="2m", name="other")(task)
    assert list(app.schedules) == ["plain", "other"]
