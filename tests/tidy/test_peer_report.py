"""The report of `make bench-peers` applies the targets, and publishes neither them nor history."""

import pytest
from tests.peers.measuring import DRAIN, Kind
from tests.peers.plan import TARGET_TABLES, Plan
from tests.peers.record import BASELINE, CURRENT, Record
from tests.peers.tables import DURABLE_DRAMATIQ, page_tables
from tests.peers.targets import ENQUEUE, PLAIN, TARGETS, targets_table


@pytest.fixture
def record():
    revisions = {"revision": "new", "baseline": "0ld"}
    return Record({**revisions, "versions": [], "seconds": 1.0, "processor": "P"})


def result(record, label):
    lines = targets_table(record).splitlines()
    return next(line for line in lines if line.startswith(f"| {label}")).split("|")[-2].strip()


@pytest.mark.parametrize(
    ("enqueues", "expected"),
    [([1.0, 1.2], "met"), ([1.7, 1.8], "MISSED"), ([1.0, 1.8], "met; turns differ")],
)
def test_a_latency_is_compared_with_the_baseline(record, enqueues, expected):
    record.add("single_calls", BASELINE, {ENQUEUE: [1.6, 1.6]})
    record.add("single_calls", CURRENT, {ENQUEUE: enqueues})
    assert result(record, ENQUEUE) == expected


def test_a_rate_needs_its_peer_and_must_reach_a_multiple_of_it(record):
    record.add("result_ttl", CURRENT, {DRAIN: 3_900.0})
    assert result(record, "backlog") == "not measured"
    record.add("result_ttl", DURABLE_DRAMATIQ, {DRAIN: 1_000.0})
    assert result(record, "backlog") == "MISSED"


def test_a_kind_of_task_is_compared_with_one_without_options(record):
    costs = {PLAIN: 100.0, f"{Kind.MODEL}: total": 130.0, f"{Kind.NAMES}: total": 120.0}
    record.add("kinds", CURRENT, costs)
    assert (result(record, Kind.MODEL), result(record, Kind.NAMES)) == ("MISSED", "met")


def test_both_sides_of_every_target_are_measured_in_alternating_order():
    turns = [(turn.table, turn.column) for turn in Plan({}, 2, 1) if turn.table in TARGET_TABLES]
    assert turns == turns[::-1]
    for target in TARGETS:
        assert {(target.table, target.column), (target.table, target.reference)} <= set(turns)


def test_a_published_run_omits_the_baseline(record, tmp_path):
    record.add("frameworks", CURRENT, {DRAIN: 900.0})
    record.add("frameworks", BASELINE, {DRAIN: 777.0})
    record.published_over(Record({})).save(tmp_path / "run.json")
    block = page_tables(Record.load(tmp_path / "run.json"))["frameworks"]
    assert "900" in block and "777" not in block


@pytest.mark.parametrize(("processor", "tables"), [("P", {"steps", "kinds"}), ("Q", {"kinds"})])
def test_earlier_tables_are_kept_only_from_the_same_processor(record, processor, tables):
    record.add("kinds", CURRENT, {PLAIN: 100.0})
    earlier = Record({"processor": processor}, {"steps": {}, "kinds": {CURRENT: {PLAIN: [1.0]}}})
    published = record.published_over(earlier)
    assert published.figures.keys() == tables
    assert published.values("kinds", CURRENT, PLAIN) == [100.0]
