"""Statistics are sorted, compared with the previous period, and added up across groups."""

import asyncio
from random import Random

import pytest
from msgspec import structs
from tests.support.fakes.counted_attempts import count, exact_percentiles

from raftq.core.machine import Machine
from raftq.history import retention, statistics
from raftq.history.database import write_status
from raftq.history.messages import IndexGap
from raftq.history.process import read
from raftq.presentation import statistics as ranking
from raftq.presentation.group_statistics import GroupMissing, merged_statistics
from raftq.protocol.history import SPAN_MS, Coverage, SortedStatisticsCall, Span, StatisticsSort
from raftq.protocol.limits import DAY_MS, HOUR_MS, MINUTE_MS
from raftq.server.history.answers import answer_from_memory

NOW_MS = 500_000 * HOUR_MS + 10 * MINUTE_MS + 5_000
COMPARED = SortedStatisticsCall(compare=True)


@pytest.fixture
def history(open_store):
    stores = []

    def history(rows):
        stores.append(open_store(f"group-{len(stores)}"))
        count(stores[-1].db, rows)
        return stores[-1]

    return history


def ask(store, call=COMPARED):
    return read(store.db, call, NOW_MS)


def reader(store, now_ms=NOW_MS):
    async def read_page(call):
        return read(store.db, call, now_ms)

    return read_page


def merged(readers, call=COMPARED):
    return asyncio.run(merged_statistics(dict(enumerate(readers)), call))


def ago(minutes, name, times_ms, *failures):
    return (NOW_MS - minutes * MINUTE_MS, name, "q", times_ms, *failures)


@pytest.mark.parametrize(
    ("sort", "expected"),
    [
        ("name", "abcd"),
        ("attempts", "bcad"),
        ("per_minute", "bcad"),
        ("failures", "cabd"),
        ("ratio", "acbd"),
        ("wait_p50", "abcd"),
        ("wait_p95", "cabd"),
        ("wait_p99", "bcad"),
        ("run_p50", "abcd"),
        ("run_p95", "cabd"),
        ("run_p99", "bcad"),
        ("change", "bacd"),
    ],
)
def test_every_column_sorts_in_both_directions_with_missing_values_last(history, sort, expected):
    rows = [ago(5, "a", [500] * 4, 2), ago(5, "b", [100] * 98 + [9_000] * 2, 1)]
    rows += [ago(5, "c", [20] * 9 + [2_000], 3), ago(150, "old", [1])]
    rows += [ago(90, name, [ms]) for name, ms in zip("abcd", (500, 10, 9_000, 5), strict=True)]
    store, call = history(rows), structs.replace(COMPARED, sort=StatisticsSort(sort))
    assert "".join(row.name for row in ask(store, call).names) == expected
    is_missing = sort not in ("name", "attempts", "per_minute", "failures")
    backwards = "".join(row.name for row in ask(store, structs.replace(call, reverse=True)).names)
    assert backwards == (expected[2::-1] + "d" if is_missing else expected[::-1])


def test_names_are_sorted_before_the_limit_applies(history):
    rows = [ago(5, f"busy-{n}", [10, 10], 1) for n in range(ranking.NAMES_MAX)]
    store = history([*rows, ago(5, "rare", [5_000])])
    found = ask(store, SortedStatisticsCall(sort=StatisticsSort.RUN_P95))
    assert (found.names[0].name, len(found.names), found.has_more) == ("rare", 1_000, True)
    assert "rare" not in [row.name for row in ask(store).names]


@pytest.mark.parametrize("span", list(Span))
def test_a_steady_task_has_not_changed_after_the_retention_has_run(history, span):
    every_ms = 5_000 if span is Span.HOUR else 10 * MINUTE_MS
    times = range(NOW_MS - 3 * SPAN_MS[span] - 2_500, NOW_MS - every_ms // 2, every_ms)
    store = history([(at_ms, "steady", "q", [30]) for at_ms in times])
    for _ in retention.remove_old(store.db, NOW_MS, DAY_MS, {}):
        pass
    found = ask(store, SortedStatisticsCall(span, compare=True))
    (row,) = found.names
    assert (found.previous.until_ms, found.previous.is_covered) == (found.from_ms, True)
    assert row.previous.runs == SPAN_MS[span] // every_ms > row.runs
    assert (row.rate_change, row.run_change) == (pytest.approx(1, abs=0.002), 1)


def test_new_and_stopped_tasks_are_listed(history):
    store = history([ago(150, "old", [1]), ago(90, "stopped", [30]), ago(5, "new", [30])])
    new, stopped = ask(store).names
    assert (new.previous.runs, new.rate_change, new.run_change) == (0, None, None)
    assert (stopped.runs, stopped.previous.runs, stopped.rate_change) == (0, 1, 0)


@pytest.mark.parametrize(
    ("oldest", "changes"),
    [
        (119, {}),
        (150, {"gaps": [IndexGap(1, 2, NOW_MS - 80 * MINUTE_MS, NOW_MS - 70 * MINUTE_MS)]}),
        (150, {"statistics_lost_until_ms": NOW_MS - 100 * MINUTE_MS}),
    ],
    ids=["young", "gap", "trimmed"],
)
def test_a_part_of_the_previous_period_is_not_compared(history, oldest, changes):
    store = history([ago(oldest, "old", [1]), ago(90, "send", [30]), ago(5, "send", [900] * 9)])
    write_status(store.db, structs.replace(store.status, **changes))
    for found in (ask(store), merged([reader(store), reader(history([]))])):
        assert not found.previous.is_covered and found.previous.notice
        assert [(x.name, x.previous, x.rate_change, x.run_change) for x in found.names] == [
            ("send", None, None, None)
        ]


def test_the_shorter_retention_of_a_release_is_remembered(open_store, recording):
    store, copy = open_store(), open_store("copy")
    recording.finish([1])
    assert store.catch_up(recording).status.statistics_lost_until_ms == 0
    store.status = structs.replace(store.status, statistics_lost_until_ms=None)
    expected = store.status.through_ms - 8 * DAY_MS
    recording.finish([2])
    assert store.catch_up(recording).status.statistics_lost_until_ms == expected
    copy.write(recording.batches[-1])
    copy.fill(copy.status.gaps[0], store)
    assert (copy.status.gaps, copy.status.statistics_lost_until_ms) == ([], expected)


@pytest.mark.slow
def test_statistics_that_the_size_limit_removes_count_as_lost(open_store, recording):
    store = open_store(bytes_max=1)
    recording.finish([1])
    at_ms = store.catch_up(recording).now_ms
    count(store.db, [(at_ms, f"{n:0100}", "q", [1]) for n in range(8_000)])
    for number in (2, 3):
        recording.finish([number])
        store.catch_up(recording)
    assert store.status.statistics_lost_until_ms > at_ms - HOUR_MS


def test_the_percentiles_of_very_unequal_groups_are_those_of_all_attempts(history):
    random = Random(1)
    shapes = [(9_000, 3.5), (900, 7), (150, 11)]
    times = [[round(random.lognormvariate(mu, 0.3)) for _ in range(n)] for n, mu in shapes]
    found = merged([reader(history([ago(5, "send", each)])) for each in times])
    expected = exact_percentiles(ms for each in times for ms in each)
    for row in (*found.names, *found.points):
        assert structs.astuple(row.run) == pytest.approx(expected, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("sort", list(StatisticsSort))
def test_groups_add_up_to_what_one_history_of_all_attempts_returns(history, monkeypatch, sort):
    monkeypatch.setattr(statistics, "_NAMES_PER_PAGE", 4)
    monkeypatch.setattr(ranking, "NAMES_MAX", 7)
    random, parts = Random(sort), [[ago(150, "old", [1])], [], [], []]
    for _ in range(150):
        name = random.choice([None, "é", "Z", *map(str, range(20))])
        times = [random.randrange(5_000) for _ in range(random.randint(1, 4))]
        row = ago(random.randrange(1, 125), name, times, random.randint(0, 1))
        random.choices(parts, [10, 4, 1, 0])[0].append(row)
    call = SortedStatisticsCall(sort=sort, reverse=random.random() < 0.5, compare=True)
    # The second group has not reached the minute that has just begun for the others.
    clocks = [NOW_MS, NOW_MS - 6_000, NOW_MS, NOW_MS]
    found = merged(map(reader, map(history, parts), clocks, strict=False), call)
    assert found == ask(history([row for rows in parts for row in rows]), call)
    assert found.has_more and found.previous.is_covered


def test_a_group_that_fails_after_its_first_page_is_left_out_as_a_whole(history, monkeypatch):
    monkeypatch.setattr(statistics, "_NAMES_PER_PAGE", 1)
    home, extra = (history([ago(5, name, [30]) for name in "abc"]) for _ in range(2))

    async def failing(call):
        if call.after is not None:
            raise GroupMissing("it is down")
        return await reader(extra)(call)

    found = merged([reader(home), failing])
    assert (found.names, found.points) == (ask(home).names, ask(home).points)
    assert (found.coverage.notice, found.coverage.is_available) == ("group 1: it is down", False)
    assert merged([failing]) is None


def test_a_group_without_a_history_does_not_prevent_the_comparison_of_the_others(history):
    store = history([ago(150, "old", [1]), ago(90, "send", [30]), ago(5, "send", [900])])
    off = Coverage("n1", "it is switched off", is_available=False)

    async def switched_off(call):
        return answer_from_memory(Machine(), call, off)

    found = merged([reader(store), switched_off])
    assert (found.names, found.coverage.notice) == (ask(store).names, f"group 1: {off.notice}")
    alone = answer_from_memory(Machine(), COMPARED, off)
    assert (alone.names, alone.previous.is_covered, alone.coverage) == ([], False, off)


def test_a_group_with_a_wrong_clock_is_named(history):
    store = history([ago(5, "send", [30])])
    assert "group 1" in merged([reader(store), reader(store, NOW_MS + HOUR_MS)]).coverage.notice
