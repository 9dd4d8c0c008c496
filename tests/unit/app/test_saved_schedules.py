"""Schedules that an App saves, lists and deletes at run time."""

from base64 import b64encode
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from raftq import App, Conflict, InvalidArguments, InvalidRequest, InvalidTask, Secret, current
from raftq.app.application.schedules import left_over
from raftq.app.errors import UndecodableValue
from raftq.codecs import Encrypt, Offload
from raftq.protocol import limits
from raftq.protocol.wire.envelope import call_text

START = datetime(2027, 3, 1, tzinfo=UTC)
OLD_KEY, NEW_KEY = (b64encode(bytes(range(start, start + 32))).decode() for start in (0, 32))


def report(customer: int, since: date | None = None, password: Secret[str] = "") -> str:
    return f"{customer} {since!r} {current().scheduled_at:%H:%M}"


@pytest.fixture(params=["plain", "encrypted"])
def app(request):
    return App(codecs=[Encrypt(OLD_KEY)] if request.param == "encrypted" else [])


@pytest.fixture
def task(app):
    return app.task(queue="reports", priority=1, fair_key="c{customer}", delay="9d")(report)


@pytest.fixture
def testing(app):
    with app.testing(START) as session:
        yield session


def hourly(app, name="c1"):
    return app.schedule(every="1h", name=name)


def stored(app, name="c1"):
    return app.saved_schedule(name).status.schedule


def results_after(testing, duration):
    testing.advance(duration)
    return [run.result for run in testing.run_pending()]


def test_each_customer_gets_its_arguments_at_its_local_time_until_deleted(app, task, testing):
    app.schedule("0 9 * * *", timezone="Asia/Tokyo", name="c2").save(task, 2)
    berlin = app.schedule("0 9 * * *", timezone=ZoneInfo("Europe/Berlin"), name="c1")
    berlin.save(task, 1, since=date(2026, 1, 2))
    first, second = app.saved_schedules()
    assert (first.name, first.cron, first.timezone) == ("c1", "0 9 * * *", "Europe/Berlin")
    assert first.arguments() == {"customer": 1, "since": date(2026, 1, 2), "password": ""}
    assert [saved.name for saved in app.saved_schedules("c2")] == [second.name]
    assert results_after(testing, "9h") == ["1 datetime.date(2026, 1, 2) 08:00"]
    assert [app.delete_schedule("c1"), app.delete_schedule("c1")] == [True, False]
    assert app.saved_schedule("c1") is None
    assert results_after(testing, "24h") == ["2 None 00:00"]


def test_only_new_timing_moves_the_next_tick(app, task, testing):
    assert hourly(app).save(task, 1)
    testing.advance("50m")
    assert not hourly(app).save(task, 1)
    assert hourly(app).save(task, 2)
    assert results_after(testing, "20m") == ["2 None 01:00"]
    assert app.schedule(every="2h", name="c1").save(task, 2)
    saved = app.saved_schedule("c1")
    assert (saved.every, saved.next_at) == (timedelta(hours=2), START + timedelta(minutes=190))


def test_a_change_does_not_resume(app, task, testing):
    app.schedule(every="1h", name="c1", paused=True).save(task, 1)
    assert not hourly(app).save(task, 1)
    assert app.schedule("30 * * * *", name="c1").save(task, 2)
    assert app.saved_schedule("c1").paused
    assert results_after(testing, "2h") == []
    assert app.schedule("30 * * * *", name="c1", paused=False).save(task, 2)
    assert results_after(testing, "1h") == ["2 None 02:30"]


def test_options_of_the_task_and_of_the_call_apply(app, task, testing):
    options = task.options(queue="vip", max_attempts=2, timeout="7s", backoff="3s")
    hourly(app).save(options.options(headers={"tenant": "acme"}), 1, password="hunter22")
    schedule = stored(app)
    assert (schedule.queue, schedule.priority, schedule.attempts_max) == ("vip", 1, 2)
    assert schedule.options.fair_key == "c1"
    call = app.read(app.decode(schedule.payload))
    assert (call.timeout_ms, call.has_backoff, call.headers["tenant"]) == (7_000, True, "acme")
    assert "hunter22" not in call_text(app.decode(schedule.payload))


@pytest.mark.parametrize(
    "options",
    [
        {"id": "x"},
        {"delay": "1m"},
        {"at": START},
        {"expires_at": START},
        {"depends_on": "x"},
        {"confirm_within": "1m"},
        {"debounce": "1s", "delay": 0},
        {"headers": {"tenant": 1}},
        {"unique_key": "{password}"},
    ],
)
def test_options_that_cannot_apply_to_every_tick_are_rejected(app, task, testing, options):
    call = task.options(**options)
    with pytest.raises((InvalidRequest, InvalidTask)):
        hourly(app).save(call, 1)


def test_invalid_input_changes_nothing(app, task, testing):
    hourly(app).save(task, 1)
    for error, attempt in [
        (InvalidArguments, lambda: hourly(app).save(task, "one")),
        (InvalidArguments, lambda: hourly(app).save(task)),
        (InvalidTask, lambda: app.schedule("@daily", paused=True, args=[1])(task)),
        (InvalidTask, lambda: hourly(app).save(task.s(1))),
        (InvalidRequest, lambda: hourly(app, None).save(task, 1)),
        (InvalidRequest, lambda: app.schedule("@daily", name="c1", args=[2]).save(task, 1)),
        (InvalidRequest, lambda: app.schedule("@daily", name="c1", timezone="X").save(task, 1)),
        (InvalidRequest, lambda: app.saved_schedule(None)),
    ]:
        with pytest.raises(error):
            attempt()
    assert results_after(testing, "1h") == ["1 None 01:00"]


def test_registration_neither_changes_nor_reports_saved_schedules(app, task, testing):
    hourly(app).save(task, 1)
    app.schedule("@daily", args=[0])(task)
    assert app.sync_schedules() == ["report"]
    assert app.access.run(lambda client: left_over(client, [], {"reports"})) == ["report"]
    assert [saved.name for saved in app.saved_schedules()] == ["c1"]


@pytest.mark.parametrize("name", [None, "report"])
def test_a_name_cannot_be_both_declared_and_saved(app, task, testing, name):
    hourly(app, "report").save(task, 1)
    app.schedule("@daily", name=name, args=[0])(task)
    with pytest.raises(Conflict, match="saved at run time"):
        app.sync_schedules()
    assert app.delete_schedule("report")
    with pytest.raises(Conflict, match="declared"):
        hourly(app, "report").save(task, 1)
    assert app.sync_schedules() == ["report"]
    with pytest.raises(Conflict, match="declared"):
        app.delete_schedule("report")


def test_schedules_of_other_programs_are_not_listed_replaced_or_deleted(app, task, testing):
    other = App()
    other.access = app.access
    hourly(other, "theirs").save(other.task(name="bill", queue="billing")(report), 1)
    testing.client().set_schedule("raw", "reports", b"x", every="1h")
    assert app.saved_schedules() == []
    for name in ("theirs", "raw"):
        with pytest.raises(Conflict):
            hourly(app, name).save(task, 1)
        with pytest.raises(Conflict):
            app.delete_schedule(name)


def test_a_full_cluster_still_accepts_changes(app, task, testing, monkeypatch):
    monkeypatch.setattr(limits, "SCHEDULES_MAX", 1)
    hourly(app).save(task, 1)
    with pytest.raises(InvalidRequest, match="schedules already"):
        hourly(app, "c2").save(task, 2)
    assert hourly(app).save(task, 2)


def test_saving_again_encrypts_with_the_new_key():
    old, both, new = (
        App(codecs=[Encrypt(keys)]) for keys in (OLD_KEY, [NEW_KEY, OLD_KEY], NEW_KEY)
    )
    with old.testing():
        hourly(old).save(old.task(report), 1, password="hunter22")
        before = stored(old)
    assert b"hunter22" not in before.payload
    with pytest.raises(UndecodableValue):
        new.decode(before.payload)
    with both.testing() as testing:
        testing.client().put_schedule("c1", before)
        assert hourly(both).save(both.task(report), 1, password="hunter22")
        assert b"hunter22" in new.decode(stored(both).payload)


def test_arguments_are_never_offloaded(tmp_path):
    app = App(codecs=[Offload(tmp_path, above=1_024)])
    task = app.task(report)
    with app.testing():
        hourly(app).save(task, 1, password="x" * 5_000)
        assert b"x" * 5_000 in stored(app).payload
        with pytest.raises(InvalidRequest, match="at most"):
            hourly(app).save(task, 1, password="x" * 70_000)
