"""A sharp slowdown is found within minutes, and noise is not."""

from random import Random

import pytest
from msgspec import structs
from tests.support.fakes.counted_attempts import count

from raftq.history.messages import GetSlowdowns
from raftq.history.process import read
from raftq.protocol.limits import HOUR_MS, MINUTE_MS

START_MS = 500_000 * HOUR_MS


@pytest.fixture
def found_in(open_store):
    def found_in(*minutes, seconds=35):
        """Count a list of run times for each minute, and look in the last of those minutes."""
        db = open_store().db
        rows = [(START_MS + n * MINUTE_MS, "send", "q", times) for n, times in enumerate(minutes)]
        count(db, rows)
        return read(db, GetSlowdowns(rows[-1][0] + seconds * 1_000), 0)

    return found_in


@pytest.mark.parametrize(
    "minutes",
    [
        pytest.param([[30] * 600] * 100 + [[1_200] * 25], id="after half a minute"),
        pytest.param([[30] * 20, [1_200] * 10], id="in a new cluster"),
        pytest.param([[30] * 25 + [1_200] * 40, [1_200] * 100], id="within the first minute"),
        pytest.param([[30] * 50_000] * 3 + [[1_200] * 3] * 4, id="with a fallen throughput"),
        pytest.param([[30] * 100] + [[]] * 70 + [[1_200] * 20], id="after a pause"),
        pytest.param([[30] * 100] * 2 + [[1_200] * 100] * 100, id="long after its start"),
        pytest.param([[30] * 95 + [1_200] * 5] * 9 + [[1_200] * 20], id="despite outliers"),
        pytest.param(
            [[30] * 600] * 9 + [[1_200] * 25] * 9 + [[30] * 600] * 9 + [[1_200] * 25] * 5,
            id="for the second time",
        ),
    ],
)
def test_a_sharp_slowdown_is_found(found_in, minutes):
    ((name, queue, slowdown),) = found_in(*minutes)
    assert (name, queue) == ("send", "q")
    assert slowdown[:2] == pytest.approx((30, 1_200), rel=0.05)


def test_a_slowdown_to_minutes_is_found_from_the_attempts_that_began_later(found_in):
    ((_, _, slowdown),) = found_in(*[[30] * 180] * 3, [], *[[90_000] * 5] * 2)
    assert slowdown.latest_ms == pytest.approx(90_000, rel=0.05)


def test_the_old_minutes_of_quick_and_stopped_tasks_are_not_read(open_store):
    db, rows_read = open_store().db, []
    count(db, [(START_MS + n * MINUTE_MS, "quick", "q", [30] * 20) for n in range(100)])
    count(db, [(START_MS + n * MINUTE_MS, "stopped", "q", [900] * 20) for n in range(80)])
    db.row_factory = lambda _, row: rows_read.append(row) or row
    assert read(db, GetSlowdowns(START_MS + 100 * MINUTE_MS), 0) == []
    assert len(rows_read) < 50


def test_the_start_is_reported(found_in):
    ((_, _, slowdown),) = found_in(*[[30] * 50] * 7, *[[1_200] * 50] * 9)
    assert slowdown.began_at_ms == START_MS + 7 * MINUTE_MS


@pytest.mark.parametrize(
    "minutes",
    [
        pytest.param([[1] * 500] * 9 + [[4] * 500] * 3, id="1 ms to 4 ms"),
        pytest.param([[5] * 500] * 9 + [[150] * 500] * 3, id="5 ms to 150 ms"),
        pytest.param([[1_000] * 500] * 9 + [[3_500] * 500] * 3, id="less than fourfold"),
        pytest.param([[30] * 500] * 9 + [[1_200] * 9], id="few slow attempts"),
        pytest.param([[30] * 9, [1_200] * 500], id="few earlier attempts"),
        pytest.param([[1_200] * 50] * 9, id="always slow"),
        pytest.param([[30] * 50] * 9 + [[1_200] * 50] * 3 + [[30] * 50], id="recovered"),
        pytest.param([[30] * 50] * 9 + [[1_200] * 50] + [[]] * 20, id="no longer running"),
        pytest.param([[30] * 50, [30] * 50, [1_200] * 50] * 9, id="regular bursts"),
        pytest.param([[30] * 50] + [[1_200] * 50] * 125, id="two hours ago"),
        pytest.param(([[30] * 100] * 9 + [[1_200] * 100]) * 5, id="every tenth batch"),
        pytest.param(
            [[30] * 50] + ([[1_200] * 50] * 9 + [[30] * 50]) * 3 + [[1_200] * 50],
            id="the first batch was quick",
        ),
        pytest.param(
            [[1_200] * 50] * 60 + [[30] * 50] * 5 + [[1_200] * 50] * 117,
            id="a few quick minutes two hours ago",
        ),
        pytest.param(
            [[30] * 50, [1_200] * 50] + [[30] * 50] * 60 + [[30] * 50, [1_200] * 50] * 5,
            id="alternating batches",
        ),
        pytest.param([[30] * 180, [5_000] * 20, [], []] * 5, id="the tail of each fan-out"),
        pytest.param([[30] * 180, [90_000] * 20], id="slow calls that began with the quick ones"),
        pytest.param([[30] * 180, *[[]] * 9, [600_000] * 20], id="the same, much later"),
    ],
)
def test_other_changes_are_no_finding(found_in, minutes):
    assert found_in(*minutes) == []


def test_a_stall_of_a_few_seconds_is_no_finding(found_in):
    assert found_in(*[[30] * 500] * 9, [1_200] * 20, seconds=2) == []


def test_a_repaired_task_has_not_slowed_down(open_store):
    db = open_store().db
    count(db, [(START_MS, "send", "q", [2] * 500, 500)])
    count(db, [(START_MS + MINUTE_MS, "send", "q", [1_200] * 50)])
    assert read(db, GetSlowdowns(START_MS + 2 * MINUTE_MS), 0) == []


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_the_run_times_of_a_release_are_not_the_usual_ones(open_store, recording, is_upgrade):
    store = open_store()
    recording.finish([1])
    at_ms = store.catch_up(recording).now_ms
    if is_upgrade:
        store.status = structs.replace(store.status, statistics_lost_until_ms=None)
    recording.finish([2])
    db = store.catch_up(recording).db
    count(db, [(at_ms, "send", "q", [30] * 500), (at_ms + MINUTE_MS, "send", "q", [1_200] * 50)])
    assert len(read(db, GetSlowdowns(at_ms + 2 * MINUTE_MS), 0)) == (0 if is_upgrade else 1)
    count(db, [(at_ms + 2 * MINUTE_MS, "send", "q", [9_000] * 50)])
    ((_, _, slowdown),) = read(db, GetSlowdowns(at_ms + 3 * MINUTE_MS), 0)
    assert slowdown.latest_ms == pytest.approx(9_000, rel=0.05)


@pytest.mark.slow
def test_random_run_times_are_no_finding_until_they_rise(open_store):
    db, random = open_store().db, Random(1)
    shapes = {
        "wide": lambda: random.lognormvariate(6, 1),
        "very wide": lambda: random.lognormvariate(6, 2),
        "two kinds": lambda: random.choice([30, 1_200]),
        "outliers": lambda: random.choice([30] * 6 + [1_200]),
    }

    def found_after(minute, factor):
        at_ms = START_MS + minute * MINUTE_MS
        rows = [
            (at_ms, name, f"{rate}-{copy}", [round(factor * draw()) for _ in range(rate)])
            for name, draw in shapes.items()
            for rate in (2, 10, 40)
            for copy in range(3)
        ]
        count(db, rows)
        return read(db, GetSlowdowns(at_ms + 59_000), 0)

    assert [found for minute in range(40) for found in found_after(minute, 1)] == []
    slow = {row[:2] for minute in range(40, 50) for row in found_after(minute, 40)}
    assert len([name for name, _ in slow if name in ("wide", "outliers")]) == 18
