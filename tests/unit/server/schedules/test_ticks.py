"""First ticks, and the decisions on due ticks."""

from datetime import UTC, datetime
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import MissedRuns
from raftq.protocol.options import Schedule, TaskOptions
from raftq.server.schedules.ticks import MISSED_AFTER_MS, TickDecision, decide_ticks, first_tick

NOON = 1_795_348_800_000
"""2026-11-22T12:00 UTC."""
MINUTE = limits.MINUTE_MS


def every(every_ms: int, missed: MissedRuns = MissedRuns.ONE) -> Schedule:
    return Schedule("q", b"", every_ms=every_ms, missed=missed)


def minutely(missed: MissedRuns) -> Schedule:
    return Schedule("q", b"", cron="* * * * *", missed=missed)


def runs(decisions: list[TickDecision]) -> list[int]:
    return [each.tick_at_ms for each in decisions if each.runs]


def skipped(decisions: list[TickDecision]) -> int:
    return sum(each.skipped + (not each.runs) for each in decisions)


# ---------------------------------------------------------------- the first tick


def test_first_tick_of_an_interval_is_one_interval_from_now() -> None:
    assert first_tick(every(90_000), NOON + 7) == NOON + 90_007


def test_first_tick_of_a_cron_is_its_next_time() -> None:
    schedule = Schedule("q", b"", cron="30 8 * * *", timezone="Europe/Berlin")
    assert first_tick(schedule, NOON) == NOON + 19 * limits.HOUR_MS + 30 * MINUTE


@pytest.mark.parametrize(
    ("schedule", "wrong"),
    [
        (Schedule("q", b""), "either cron"),
        (Schedule("q", b"", cron="* * * * *", every_ms=1_000), "either cron"),
        (Schedule("q", b"", cron="x"), "cron: 'x'"),
        (Schedule("q", b"", cron="* * * * *", timezone="Mars"), "timezone: 'Mars'"),
        (Schedule("q", b"", every_ms=1_000, timezone="Mars"), "timezone: 'Mars'"),
        (
            Schedule("q", bytes(limits.SCHEDULE_PAYLOAD_BYTES_MAX + 1), every_ms=1_000),
            "payload: 65537 bytes",
        ),
        (
            Schedule("q", b"", every_ms=1_000, options=TaskOptions(depends_on=[bytes(16)])),
            "cannot depend",
        ),
        (
            Schedule("q", b"", every_ms=1_000, options=TaskOptions(expires_at_ms=NOON)),
            "use expires_after_ms",
        ),
        (
            Schedule("q", b"", every_ms=1_000, options=TaskOptions(confirm_within_ms=1_000)),
            "cannot require confirmation",
        ),
    ],
)
def test_invalid_schedule_is_rejected_with_the_reason(schedule: Schedule, wrong: str) -> None:
    with pytest.raises(InvalidRequest) as rejected:
        first_tick(schedule, NOON)
    assert wrong in rejected.value.message


def test_largest_payload_is_accepted() -> None:
    schedule = Schedule("q", bytes(limits.SCHEDULE_PAYLOAD_BYTES_MAX), every_ms=1_000)
    assert first_tick(schedule, NOON)


# ---------------------------------------------------------------- in time


@pytest.mark.parametrize("missed", MissedRuns)
def test_tick_processed_in_time_runs_and_leads_to_the_next(missed: MissedRuns) -> None:
    assert decide_ticks(minutely(missed), NOON, NOON + 20, 10) == [
        TickDecision(NOON, NOON + MINUTE, runs=True)
    ]


def test_ticks_are_missed_as_soon_as_the_oldest_is_older_than_a_minute() -> None:
    decisions = decide_ticks(every(1_000), NOON, NOON + MISSED_AFTER_MS + 1, 100)
    assert runs(decisions) == [NOON + MISSED_AFTER_MS]
    assert skipped(decisions) == MISSED_AFTER_MS // 1_000


@pytest.mark.parametrize("missed", MissedRuns)
def test_no_tick_is_skipped_while_the_oldest_is_not_missed(missed: MissedRuns) -> None:
    decisions = decide_ticks(every(1_000, missed), NOON, NOON + MISSED_AFTER_MS, 100)
    assert runs(decisions) == list(range(NOON, NOON + MISSED_AFTER_MS + 1, 1_000))
    assert skipped(decisions) == 0


def test_interval_keeps_its_phase_however_late_it_is_processed() -> None:
    assert decide_ticks(every(60_000), NOON + 7, NOON + 59_000, 10)[-1].next_at_ms == NOON + 60_007


def test_schedule_whose_calendar_ends_waits_for_nothing() -> None:
    last = int(datetime(9900, 1, 1, tzinfo=UTC).timestamp()) * 1_000
    assert decide_ticks(minutely(MissedRuns.ONE), last, last, 10) == [
        TickDecision(last, 0, runs=True)
    ]


def test_tick_that_no_longer_matches_leads_to_one_that_does() -> None:
    # The rules of its time zone changed since it was computed.
    odd = NOON + 17_000
    assert decide_ticks(minutely(MissedRuns.ONE), odd, odd, 10) == [
        TickDecision(odd, NOON + MINUTE, runs=True)
    ]


# ---------------------------------------------------------------- missed


def test_policy_skip_drops_missed_ticks_but_runs_a_fresh_one() -> None:
    now = NOON + 60 * MINUTE + 5_000
    decisions = decide_ticks(minutely(MissedRuns.SKIP), NOON, now, 10)
    assert runs(decisions) == [NOON + 60 * MINUTE]
    assert skipped(decisions) == 60


def test_policy_skip_drops_all_ticks_if_none_is_fresh() -> None:
    schedule = Schedule("q", b"", cron="0 * * * *", missed=MissedRuns.SKIP)
    decisions = decide_ticks(schedule, NOON, NOON + 150 * MINUTE, 10)
    assert decisions == [TickDecision(NOON, NOON + 180 * MINUTE, runs=False, skipped=2)]


@pytest.mark.parametrize(
    "schedule", [minutely(MissedRuns.ONE), every(MINUTE, MissedRuns.ONE)], ids=["cron", "interval"]
)
def test_policy_one_runs_the_newest_missed_tick(schedule: Schedule) -> None:
    decisions = decide_ticks(schedule, NOON, NOON + 90 * MINUTE + 30_000, 10)
    assert decisions == [
        TickDecision(NOON, NOON + 90 * MINUTE, runs=False, skipped=89),
        TickDecision(NOON + 90 * MINUTE, NOON + 91 * MINUTE, runs=True),
    ]


def test_policy_one_runs_a_single_missed_tick() -> None:
    schedule = Schedule("q", b"", cron="0 12 * * *")
    decisions = decide_ticks(schedule, NOON, NOON + 5 * limits.HOUR_MS, 10)
    assert decisions == [TickDecision(NOON, NOON + limits.DAY_MS, runs=True)]


def test_policy_all_runs_every_missed_tick() -> None:
    decisions = decide_ticks(minutely(MissedRuns.ALL), NOON, NOON + 90 * MINUTE, 1_000)
    assert runs(decisions) == [NOON + minute * MINUTE for minute in range(91)]
    assert skipped(decisions) == 0


@pytest.mark.parametrize(
    "schedule", [minutely(MissedRuns.ALL), every(MINUTE, MissedRuns.ALL)], ids=["cron", "interval"]
)
def test_policy_all_runs_only_the_newest_ticks_up_to_the_limit(schedule: Schedule) -> None:
    late = limits.MISSED_RUNS_MAX + 50
    decisions = decide_ticks(schedule, NOON, NOON + late * MINUTE, 2_000)
    assert len(runs(decisions)) == limits.MISSED_RUNS_MAX
    assert runs(decisions)[-1] == NOON + late * MINUTE
    assert skipped(decisions) == 51


def test_policy_all_runs_exactly_as_many_missed_ticks_as_the_limit() -> None:
    late = limits.MISSED_RUNS_MAX - 1
    decisions = decide_ticks(minutely(MissedRuns.ALL), NOON, NOON + late * MINUTE, 2_000)
    assert (len(runs(decisions)), skipped(decisions)) == (limits.MISSED_RUNS_MAX, 0)


def test_skipped_ticks_of_a_long_downtime_are_counted_for_an_interval() -> None:
    decisions = decide_ticks(every(1_000, MissedRuns.SKIP), NOON, NOON + 30 * limits.DAY_MS, 10)
    assert skipped(decisions) == 30 * limits.DAY_MS // 1_000
    assert runs(decisions) == [NOON + 30 * limits.DAY_MS]


@given(
    st.sampled_from(MissedRuns),
    st.sampled_from(["* * * * *", "*/7 3-14 * * *", "30 2 * * 0", None]),
    st.integers(0, 40 * limits.DAY_MS),
    st.integers(1, 50),
)
def test_decisions_form_a_chain_that_ends_after_now_or_at_the_bound(
    missed: MissedRuns, cron: str | None, late_ms: int, count_max: int
) -> None:
    schedule = Schedule("q", b"", cron=cron, missed=missed, timezone="Europe/Berlin")
    if cron is None:
        schedule = every(12_345, missed)
    tick = first_tick(schedule, NOON)
    now = tick + late_ms
    decisions = decide_ticks(schedule, tick, now, count_max)
    assert decisions[0].tick_at_ms == tick
    assert all(one.next_at_ms == other.tick_at_ms for one, other in pairwise(decisions))
    assert all(each.tick_at_ms <= now and each.next_at_ms > each.tick_at_ms for each in decisions)
    assert decisions[-1].next_at_ms > now or len(decisions) == count_max
