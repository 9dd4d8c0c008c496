"""Durations are parsed in their common forms, and ambiguous ones are rejected."""

from datetime import timedelta

import pytest

from raftq.client.arguments.times import Duration, milliseconds, seconds
from raftq.protocol.errors import InvalidRequest


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (0, 0.0),
        (1.5, 1.5),
        ("30", 30.0),
        ("500ms", 0.5),
        ("30s", 30.0),
        (" 5 m ", 300.0),
        ("2h", 7_200.0),
        ("1d", 86_400.0),
        ("1.5s", 1.5),
        *[(text, 5_400) for text in ("1h30m", "1 Hour and 30 minutes", "PT1H30M", "1:30:00")],
        *[(text, 190_800) for text in ("2d 5h", "P2DT5H", "2 days, 5:00:00")],
        *[(text, 300) for text in ("5 min", "PT5M", "5\u00a0MIN", "300 secs")],
        ("1m 5ms", 60.005),
        ("2w", 1_209_600),
        (timedelta(minutes=2), 120.0),
    ],
)
def test_a_duration_is_read_in_its_unit(written: Duration, expected: float) -> None:
    assert seconds(written) == pytest.approx(expected)


@pytest.mark.parametrize(
    "written",
    [
        *(-1, -0.001, float("nan"), float("inf"), timedelta(seconds=-1)),
        *("1M", "P1M", "P", "PT", "1h30", "1:30", "1,5h", "1m 1h", "1h 1h", None),
        *("", "s", "-1s", "1 year", "1e3", "1s\n2", "\u0663s", "1_000", "9" * 400),
    ],
)
def test_invalid_duration_is_rejected_with_an_example(written: Duration) -> None:
    with pytest.raises(InvalidRequest, match="invalid duration"):
        seconds(written)


def test_milliseconds_are_rounded_up_so_that_no_wait_becomes_zero() -> None:
    assert milliseconds(0.0001) == 1
    assert milliseconds("1500ms") == 1_500
    assert milliseconds(0) == 0


@pytest.mark.parametrize("written", ["29ms", "57ms", "115ms", "11417828893ms", "1.1s", "0.29"])
def test_whole_milliseconds_stay_what_they_are(written: str) -> None:
    number = float(written.rstrip("ms"))
    expected = round(number if written.endswith("ms") else number * 1_000)
    assert milliseconds(written) == expected
