"""`current().scheduled_at`, the time of a scheduled task's tick."""

from datetime import UTC, datetime, timedelta

import pytest

from raftq import App, RetryLater, current

START = datetime(2027, 1, 1, 0, 30, tzinfo=UTC)
ONE, TWO = START.replace(hour=1, minute=0), START.replace(hour=2, minute=0)


@pytest.fixture
def app():
    return App()


@pytest.fixture
def testing(app):
    with app.testing(START) as testing:
        yield testing


def tick() -> datetime | None:
    return current().scheduled_at


def test_the_tick_is_unchanged_by_jitter_retries_and_replays(app, testing):
    seen = []

    @app.schedule("0 1 * * *", jitter="10m")
    @app.task
    async def report() -> None:
        seen.append(tick())
        if len(seen) == 1:
            raise RetryLater(delay="1h")
        await current().asleep("rest", "1h")

    app.sync_schedules()
    for _ in range(3):
        testing.advance("1h")
        testing.run_pending()
    assert seen == [ONE] * 3


def test_each_item_of_a_batch_has_its_own_tick(app, testing):
    @app.schedule("0 * * * *", args=["feed"], missed="all")
    @app.batch()
    def refresh(feeds: list[str]) -> list[datetime | None]:
        assert tick() == ONE
        return [each.scheduled_at for each in current().batch]

    app.sync_schedules()
    testing.advance("2h")
    assert [run.result for run in testing.run_pending()] == [ONE, TWO]


def test_a_manual_run_has_the_time_of_its_request(app, testing):
    app.schedule("0 1 * * *")(app.task(tick))
    app.sync_schedules()
    testing.advance("5m")
    with testing.client() as client:  # This is what "Run now" sends.
        client.enqueue("default", client.schedule("tick").schedule.payload)
    testing.advance("5m")
    assert testing.run_one().result == START + timedelta(minutes=5)


def test_other_tasks_have_no_tick_even_with_the_headers_of_one(app, testing):
    child = app.task(tick)

    @app.schedule("0 1 * * *")
    @app.task
    def parent() -> None:
        child.enqueue()
        child.options(headers=current().headers).enqueue()

    app.sync_schedules()
    testing.advance("1h")
    assert [run.result for run in testing.run_pending() if run.name == "tick"] == [None, None]
