"""The report of `make bench-peers` applies the targets, and publishes neither them nor history."""

import pytest
from tests.peers.measuring import DRAIN, Kind
from tests.peers.plan import TARGET_TABLES, Plan
from tests.peers.record import BASELINE, CURRENT, Record
from tests.peers.tables import DURABLE_DRAMATIQ, page_tables
from tests.peers.targets import ENQUEUE, PLAIN, TARGETS, targets_table

MACHINE = {"processor": "P", "cores": 2, "file_system": "xfs", "python": "3.12", "versions": []}


@pytest.fixture
def record():
    revisions = {"revision": "new", "baseline": "0ld"}
    return Record({**revisions, "seconds": 1.0, "machine": MACHINE})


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


def test_a_published_table_replaces_only_its_earlier_figures_and_machine(record):
    earlier = Record({"machine": {**MACHINE, "processor": "Q"}})
    for table in ("steps", "kinds"):
        earlier.add(table, CURRENT, {PLAIN: 1.0})
    record.add("kinds", CURRENT, {PLAIN: 100.0})
    published = record.published_over(earlier)
    assert published.values("kinds", CURRENT, PLAIN) == [100.0]
    assert published.values("steps", CURRENT, PLAIN) == [1.0]
    blocks = page_tables(published)
    assert "Machine: P, 2 cores" in blocks["kinds"] and "Machine: Q, 2 cores" in blocks["steps"]


def test_a_table_shows_the_versions_of_only_its_own_peers(record):
    record.settings["machine"] = {**MACHINE, "versions": ["Dramatiq 2.0", "NATS 3.0"]}
    record.add("result_ttl", CURRENT, {DRAIN: 900.0})
    block = page_tables(record)["result_ttl"]
    assert "Dramatiq 2.0" in block and "NATS" not in block
