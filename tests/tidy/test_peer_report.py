"""The report of `make bench-peers` applies the targets, and publishes neither them nor history."""

import pytest
from tests.peers.measuring import DRAIN, ONE_CALLER, Kind
from tests.peers.plan import TABLES
from tests.peers.record import BASELINE, CONTROL, CURRENT, ONE_NODE, REVISIONS, Record, column_of
from tests.peers.tables import DURABLE_DRAMATIQ, ENQUEUE, FAILOVER, PLAIN, page_tables, ratio
from tests.peers.targets import TARGETS, is_noisy, targets_table

MACHINE = {"processor": "P", "cores": 2, "file_system": "xfs", "python": "3.15", "versions": []}
OLD, AGAIN = column_of(CURRENT, BASELINE), column_of(CURRENT, CONTROL)


@pytest.fixture
def record():
    return Record({"revision": "new", "revisions": REVISIONS, "machine": MACHINE})


def add_rounds(record, table, row, columns):
    for column, values in columns.items():
        for value in values:
            record.add(table, column, {row: value})


def result(record, row, reference):
    lines = [line.split(" | ") for line in targets_table(record).splitlines() if " | " in line]
    (cells,) = [cells for cells in lines if cells[0].endswith(row) and cells[2] == reference]
    return cells[-1].removesuffix(" |")


@pytest.mark.parametrize(
    ("enqueues", "expected"),
    [([1.0, 1.65], "met"), ([1.7, 1.8], "MISSED"), ([1.0, 1.8], "met; rounds differ")],
)
def test_a_latency_may_be_five_percent_above_the_baseline(record, enqueues, expected):
    add_rounds(record, "single_calls", ENQUEUE, {OLD: [1.6, 1.6], CURRENT: enqueues})
    assert result(record, ENQUEUE, OLD) == expected


@pytest.mark.parametrize(("rate", "expected"), [(96, "met"), (94, "MISSED"), (200, "met")])
def test_a_rate_may_be_five_percent_below_the_baseline(record, rate, expected):
    add_rounds(record, "steps", "async /s", {OLD: [100], CURRENT: [rate]})
    assert result(record, "async /s", OLD) == expected


@pytest.mark.parametrize(("rate", "expected"), [(94, "MISSED"), (104, "met"), (106, "MISSED")])
def test_raftq_must_be_neither_faster_nor_slower_than_itself(record, rate, expected):
    add_rounds(record, "frameworks", DRAIN, {AGAIN: [100], CURRENT: [rate]})
    assert result(record, DRAIN, AGAIN) == expected
    assert is_noisy(record, "frameworks") == (expected == "MISSED")
    assert not is_noisy(record, "steps")


def test_a_rate_needs_its_peer_and_must_reach_a_multiple_of_it(record):
    record.add("result_ttl", CURRENT, {DRAIN: 3_900.0})
    assert result(record, DRAIN, DURABLE_DRAMATIQ) == "not measured"
    record.add("result_ttl", DURABLE_DRAMATIQ, {DRAIN: 1_000.0})
    assert result(record, DRAIN, DURABLE_DRAMATIQ) == "MISSED"


def test_a_kind_of_task_is_compared_with_one_without_options(record):
    costs = {PLAIN: 100.0, f"{Kind.MODEL}: total": 130.0, f"{Kind.NAMES}: total": 120.0}
    record.add("kinds", CURRENT, costs)
    assert result(record, f"{Kind.MODEL}: total", PLAIN) == "MISSED"
    assert result(record, f"{Kind.NAMES}: total", PLAIN) == "met"


def test_a_ratio_pairs_the_figures_of_each_round():
    assert ratio([100, 330, 180], [100, 300, 200]).value == 1
    assert ratio([100, 330], [100, 300, 200]) is None


def test_both_sides_of_every_target_are_measured_in_one_table():
    for target in TARGETS:
        columns = [contender.column for contender in TABLES[target.table].contenders]
        assert {target.column, target.reference} <= set(columns)
        assert len(columns) == len(set(columns))


def test_the_headline_marks_the_winner_of_each_column(record):
    record.add("frameworks", CURRENT, {DRAIN: 900, ONE_CALLER: 100})
    record.add("frameworks", AGAIN, {DRAIN: 950, ONE_CALLER: 100})
    record.add("frameworks", "Other", {DRAIN: 300, ONE_CALLER: 400})
    record.add("failover", CURRENT, dict(zip(FAILOVER.values(), (123, 789), strict=True)))
    headline = page_tables(record)["headline"]
    assert "| **900** | 100 |" in headline and "| Other | 300 | **400** |" in headline
    assert "123 ms" in headline and "789 ms" in headline and "950" not in headline


def test_the_headline_names_only_the_pairs_whose_order_changed(record):
    rates = {ONE_NODE: [500, 250], "Close": [450, 260], "Behind": [400, 200]}
    add_rounds(record, "frameworks", ONE_CALLER, rates)
    headline = page_tables(record)["headline"]
    assert f'"{ONE_NODE}" and "Close"' in headline and '"Behind"' not in headline


def test_a_published_run_omits_the_baseline(record, tmp_path):
    add_rounds(record, "frameworks", DRAIN, {CURRENT: [900.0], OLD: [777.0]})
    record.published_over(Record({})).save(tmp_path / "run.json")
    assert "777" not in (tmp_path / "run.json").read_text()
    assert "900" in page_tables(Record.load(tmp_path / "run.json"))["frameworks"]


def test_a_table_that_lacks_a_peer_is_not_published(record):
    record.add("frameworks", CURRENT, {DRAIN: 900.0})
    record.add("kinds", CURRENT, {PLAIN: 100.0})
    record.problems["frameworks"] = {"Celery + Redis": "redis-server is not installed"}
    record.problems["kinds"] = {OLD: "a node exited"}
    assert record.published_over(Record({})).figures.keys() == {"kinds"}


def test_a_published_table_replaces_only_its_earlier_figures_machine_and_command(record):
    earlier = Record({"machine": {**MACHINE, "processor": "Q"}})
    for table in ("steps", "kinds"):
        earlier.add(table, CURRENT, {PLAIN: 1.0})
    record.settings["flags"] = ["--rounds 9"]
    record.add("kinds", CURRENT, {PLAIN: 100.0})
    published = record.published_over(earlier)
    assert published.values("kinds", CURRENT, PLAIN) == [100.0]
    assert published.values("steps", CURRENT, PLAIN) == [1.0]
    blocks = page_tables(published)
    assert "Machine: P, 2 cores" in blocks["kinds"] and "Machine: Q, 2 cores" in blocks["steps"]
    assert "'--table kinds --rounds 9'" in blocks["kinds"] and "'--table steps'" in blocks["steps"]


def test_a_table_shows_the_versions_of_only_its_own_peers(record):
    record.settings["machine"] = {**MACHINE, "versions": ["Dramatiq 2.0", "NATS 3.0"]}
    record.add("result_ttl", CURRENT, {DRAIN: 900.0})
    block = page_tables(record)["result_ttl"]
    assert "Dramatiq 2.0" in block and "NATS" not in block
