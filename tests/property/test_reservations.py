"""A call with a limit key and an override starts although other calls keep both limits full.

Each test also checks the other side: the reservations that achieve this leave the others running.
"""

from itertools import product

import pytest
from tests.support.state_machine.contests import HOUR_MS, Contest, limit_of

from raftq.cli.output.queue_limits_text import _limit_key
from raftq.core.limiting.reservations import Reservations
from raftq.core.queries.memory import _limiter_bytes
from raftq.protocol.commands import Cancel, SetQueue, SetTimeBack
from raftq.protocol.options import KeyLimit, QueueChanges, Rate
from raftq.protocol.task_limits import (
    NO_LIMIT,
    SetOverride,
)

KINDS = ("concurrency", "rate", "tenant concurrency", "tenant rate")
FAST_MS, SLOW_MS = 100, 3_030


class TwoLimits(Contest):
    """The limit key and the override each have one limit."""

    def __init__(self, key_kind="concurrency", override_kind="concurrency", intervals_ms=(0, 0)):
        super().__init__()
        key_ms, override_ms = intervals_ms
        limit, override = limit_of(key_kind, key_ms), limit_of(override_kind, override_ms)
        self.declare(*((NO_LIMIT, limit) if "tenant" in key_kind else (limit, NO_LIMIT)))
        self.apply(SetOverride("a", "f", override, "t" if "tenant" in override_kind else None))

    def start_rivals(self, key_ms, override_ms, offset_ms=37, **key_options):
        """Fill both limits, so that they never open at the same moment by chance."""
        self.stream("key", key_ms, **key_options)
        self.run(offset_ms)
        self.stream("override", override_ms)
        self.run(1)


@pytest.mark.parametrize("intervals_ms", [(FAST_MS, SLOW_MS), (SLOW_MS, FAST_MS)], ids=str)
@pytest.mark.parametrize(("key_kind", "override_kind"), [*product(KINDS, KINDS)])
def test_call_starts_and_the_faster_limit_keeps_its_pace(key_kind, override_kind, intervals_ms):
    contest = TwoLimits(key_kind, override_kind, intervals_ms)
    if key_kind == override_kind == "tenant rate" and intervals_ms[0] == SLOW_MS:
        contest.declare(KeyLimit(rate=Rate(1, SLOW_MS, 1)), KeyLimit(1))  # It would be raised.
    contest.start_rivals(*intervals_ms)
    contest.stream("both", 10)
    contest.run(8 * SLOW_MS)

    fast, slow = ("key", "override") if intervals_ms[0] == FAST_MS else ("override", "key")
    assert contest.longest_gap_ms("both") <= 3 * SLOW_MS
    assert contest.longest_gap_ms(slow) <= 3 * SLOW_MS
    assert contest.longest_gap_ms(fast) <= 3 * FAST_MS
    assert len(contest.started[fast]) >= 0.9 * 8 * SLOW_MS / FAST_MS


@pytest.mark.parametrize("offset_ms", [1, 300, 500, 600, 999])
@pytest.mark.parametrize(("key_kind", "override_kind"), [*product(KINDS, KINDS)])
def test_call_starts_if_both_limits_have_the_same_pace(key_kind, override_kind, offset_ms):
    contest = TwoLimits(key_kind, override_kind, (1_000, 1_000))
    contest.start_rivals(1_000, 1_000, offset_ms)
    contest.stream("both", 10)
    contest.run(20_000)

    assert contest.longest_gap_ms("both") <= 7_000
    assert max(contest.longest_gap_ms("key"), contest.longest_gap_ms("override")) <= 4_000


def test_override_keeps_its_rate_while_a_long_task_has_the_slot_of_the_limit_key():
    contest = TwoLimits("concurrency", "rate", (0, FAST_MS))
    durations = iter([150, 150, HOUR_MS])
    contest.start_rivals(lambda: next(durations, HOUR_MS), 10)
    contest.stream("both", 10)
    contest.run(60_000)

    assert len(contest.started["key"]) == 3
    assert contest.longest_gap_ms("override") <= 3 * FAST_MS


def test_nothing_is_reserved_if_no_other_call_needs_the_override():
    contest = TwoLimits("concurrency", "rate", (0, SLOW_MS))
    contest.stream("key", 700)
    contest.stream("both", 10)
    contest.run(20 * SLOW_MS)

    assert contest.longest_gap_ms("key") == 710
    assert contest.longest_gap_ms("both") <= SLOW_MS + 700


@pytest.mark.parametrize("key_ms", [30, SLOW_MS])
def test_tenant_whose_slot_another_task_fills_gets_its_share_of_an_override(key_ms):
    contest = TwoLimits("tenant concurrency", "rate", (0, FAST_MS))
    contest.stream("key", key_ms)
    for tenant in "uvwxyz":
        contest.stream(f"other {tenant}", 10, fair_key=tenant)
    contest.stream("both", 10)
    contest.run(8 * SLOW_MS)

    assert contest.longest_gap_ms("both") <= 3 * max(key_ms, 7 * FAST_MS)
    for tenant in "uvwxyz":
        assert contest.longest_gap_ms(f"other {tenant}") <= 12 * FAST_MS
        assert len(contest.started["both"]) <= len(contest.started[f"other {tenant}"]) + 1


@pytest.mark.parametrize("intervals_ms", [*product([70, 230, SLOW_MS], repeat=3)][1:-1], ids=str)
def test_call_starts_if_the_total_and_the_tenant_of_its_key_are_full_too(intervals_ms):
    total_ms, tenant_ms, override_ms = intervals_ms
    contest = TwoLimits("rate", "rate", (total_ms, override_ms))
    contest.declare(limit_of("rate", total_ms), KeyLimit(1))
    contest.start_rivals(tenant_ms, 10)
    contest.stream("key of another tenant", 10, fair_key="u")
    contest.stream("both", 10)
    contest.run(12 * max(intervals_ms))

    for label in contest.started.keys() | {"both"}:
        assert contest.longest_gap_ms(label) <= 7 * max(intervals_ms), label


@pytest.mark.parametrize("option", ["fair_key", "limit_key"])
def test_call_behind_a_long_task_does_not_delay_the_reservations_of_others(option):
    contest = TwoLimits(
        "tenant concurrency" if option == "fair_key" else "concurrency", "rate", (0, 90)
    )
    contest.declare(KeyLimit(1), NO_LIMIT, "slow")
    durations = iter([150])
    contest.stream("key of the long task", lambda: next(durations, HOUR_MS), **{option: "slow"})
    contest.start_rivals(530, 10)
    contest.stream("both, behind the long task", 10, **{option: "slow"})
    contest.stream("both", 10)
    contest.run(20_000)

    assert contest.longest_gap_ms("both") <= 2_000


@pytest.mark.parametrize("key_ms", [170, SLOW_MS])
def test_many_overtaken_calls_start_and_leave_the_override_to_others_in_between(key_ms):
    contest = TwoLimits("tenant concurrency", "rate", (0, FAST_MS))
    tenants = [f"t{number}" for number in range(10)]
    for tenant in tenants:
        contest.stream(f"key {tenant}", key_ms, fair_key=tenant)
        contest.run(7)
    contest.stream("override", 10)
    for tenant in tenants:
        contest.stream(f"both {tenant}", 10, fair_key=tenant)
    contest.run(12 * key_ms + 5_000)

    assert all(contest.started[f"both {tenant}"] for tenant in tenants)
    assert max(contest.longest_gap_ms(f"key {x}") for x in tenants) <= key_ms + 2 * FAST_MS
    assert contest.longest_gap_ms("override") <= 2 * len(tenants) * FAST_MS


def test_call_starts_although_the_backlog_of_its_key_is_in_another_queue():
    contest = TwoLimits()
    contest.start_rivals(SLOW_MS, FAST_MS, queue="b")
    contest.stream("both", 10)
    contest.run(8 * SLOW_MS)

    assert max(contest.longest_gap_ms("both"), contest.longest_gap_ms("key")) <= 3 * SLOW_MS


@pytest.mark.parametrize("ageing_ms", [0, 5_000])
def test_call_of_a_lower_priority_reserves_nothing_until_it_has_aged(ageing_ms):
    contest = TwoLimits()
    contest.apply(SetQueue("a", QueueChanges(ageing_ms=ageing_ms)))
    contest.start_rivals(530, FAST_MS)
    contest.stream("both", 10, priority=6)
    contest.run(5_000)
    assert (contest.longest_gap_ms("key"), contest.longest_gap_ms("override")) == (530, FAST_MS)

    contest.run(5_000)
    assert bool(contest.started["both"]) == bool(ageing_ms)


def reserved_contest(**key_options):
    """Return a contest in which the slot of the key is reserved for long, and the waiting calls."""
    contest, durations = TwoLimits(), iter([FAST_MS] * 40)
    contest.start_rivals(SLOW_MS, lambda: next(durations, HOUR_MS), **key_options)
    ids = contest.stream("both", 10)
    contest.run(2 * SLOW_MS + FAST_MS)
    assert len(contest.started["key"]) == 2 and not contest.started["both"]
    return contest, ids


def test_reservation_ends_on_time_if_the_other_limit_stays_full():
    contest, _ = reserved_contest()
    contest.run(10 * SLOW_MS)

    assert contest.longest_gap_ms("key") <= 2 * SLOW_MS + 1
    assert len(contest.started["key"]) == 12


def test_reservation_keeps_its_remaining_time_when_the_clock_is_set_back():
    contest, _ = reserved_contest()
    remaining_ms = contest.machine.next_wall_due_at_ms() - contest.wall_at_ms
    contest.apply(SetTimeBack(contest.wall_at_ms - HOUR_MS))
    contest.wall_at_ms -= HOUR_MS

    assert contest.machine.next_wall_due_at_ms() - contest.wall_at_ms == remaining_ms


@pytest.mark.parametrize("change", ["cancel", "remove the override"])
def test_reservation_ends_at_once_if_it_is_no_longer_needed(change):
    contest, ids = reserved_contest()
    contest.apply(Cancel(ids) if change == "cancel" else SetOverride("a", "f", NO_LIMIT))
    contest.run(20)

    assert len(contest.started["key"]) == 3


def test_pausing_a_queue_ends_its_reservation_and_prevents_another():
    contest, _ = reserved_contest(queue="b")
    contest.apply(SetQueue("a", QueueChanges(paused=True)))
    contest.run(3 * SLOW_MS + 1)

    assert len(contest.started["key"]) == 6


def test_queue_shows_until_when_a_limit_is_reserved():
    contest, _ = reserved_contest()
    shown = contest.machine.queue_limits("a")
    (use,), (override,) = shown.limits, shown.overrides

    assert (use.leased, use.reserved_until_ms) == (0, contest.machine.next_wall_due_at_ms())
    assert override.reserved_until_ms is None
    assert "0 of 1 leased, 1 reserved for up to" in _limit_key(use).text


def test_memory_estimate_counts_an_overtaken_call_until_it_leaves():
    contest, ids = reserved_contest()
    table = contest.machine._table
    with_record = _limiter_bytes(table)
    contest.apply(Cancel(ids))

    assert with_record > _limiter_bytes(table) and not table.limiter.reservations.waitlists


def test_why_names_the_reservation():
    contest, _ = reserved_contest()
    waiting = [x for x in contest.tasks() if x.name == "g" and x.state == "blocked"]

    (reason,) = contest.machine.why(waiting[0].id).reasons
    assert reason.rule == "limit_key" and "reserved" in reason.text


def test_stream_starves_without_reservations(monkeypatch):
    monkeypatch.setattr(Reservations, "claim_against", lambda *_: None)
    contest = TwoLimits()
    contest.start_rivals(SLOW_MS, FAST_MS)
    contest.stream("both", 10)
    contest.run(8 * SLOW_MS)

    assert not contest.started["both"]
