"""Dates under freezegun, which replaces `date` and `datetime` with subclasses."""

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any

import pytest
from freezegun import freeze_time
from pydantic import BaseModel

from raftq import App, InvalidArguments, current


@dataclass
class Stay:
    start: datetime
    end: "date | None"


class Booking(BaseModel):
    at: datetime
    days: list[date]


class Moment(datetime):
    pass


def round_trip(annotation, value):
    """Pass a value as an argument, a replayed step's value and a result."""
    app = App()

    def load() -> annotation:
        return value

    @app.durable
    def echo(given: annotation) -> annotation:
        assert given == current().step("load", load) == value
        return value

    with app.testing() as testing:
        testing.crash_after_every_step()
        job = echo.enqueue(value)
        testing.run_pending()
        return job.result()


def test_frozen_dates_are_arguments_step_values_and_results():
    real_datetime, real_date = datetime, date
    with freeze_time("2024-03-01 12:00"):
        aware, naive, today = datetime.now(UTC), datetime.now(), date.today()
        for annotation, value in [
            (real_datetime, aware),
            (real_datetime, naive),
            (real_date, today),
            (Any, aware),
            (datetime, aware),
            (datetime | int | None, naive),
            (dict[date, list[datetime]], {today: [aware, naive]}),
            (Stay, Stay(aware, today)),
            (Booking, Booking(at=aware, days=[today])),
        ]:
            assert round_trip(annotation, value) == value
    assert round_trip(Stay, Stay(aware, today)) == Stay(aware, today)


def test_frozen_dates_in_the_arguments_and_exceptions_of_steps_are_replayed():
    app = App()

    def fail(*dates):
        raise ValueError(*dates)

    @app.durable
    def check() -> None:
        dates = date(2024, 1, 1), datetime(2024, 1, 1, tzinfo=UTC)
        with pytest.raises(ValueError, match="2024") as raised:
            current().step("fail", fail, *dates)
        current().sleep("pause", "1h")
        assert raised.value.args == dates

    with app.testing() as testing:
        job = check.enqueue()
        with freeze_time("2024-03-01"):
            testing.run_pending()
        testing.advance("2h")
        testing.run_pending()
        assert job.status().state == "done"


def test_a_subclass_arrives_as_a_plain_datetime():
    moment = Moment(2024, 3, 1, 1, 2, 3, 4, UTC)
    assert type(round_trip(datetime, moment)) is datetime
    with pytest.raises(InvalidArguments):
        round_trip(Moment, moment)


def test_a_subclass_with_more_precision_is_rejected():
    class Precise(datetime):
        __hash__ = datetime.__hash__

        def __eq__(self, other):
            return self is other

    with pytest.raises(InvalidArguments):
        round_trip(datetime, Precise(2024, 3, 1))


IMPORTED_WHILE_FROZEN = """
import datetime, freezegun

def check():
    values = [datetime.datetime.now(), datetime.date.today()]
    task = App().task(name="untyped")(lambda: values)
    with task.app.testing() as testing:
        due = datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1)
        job = task.options(not_before=due).enqueue()
        assert not testing.run_pending()
        testing.advance("2h")
        testing.run_pending()
        assert job.result() == values, job.result()

with freezegun.freeze_time("2024-03-01"):
    from raftq import App
    check()
check()
"""


def test_raftq_can_be_imported_while_the_clock_is_frozen():
    subprocess.run([sys.executable, "-c", IMPORTED_WHILE_FROZEN], check=True, timeout=60)
