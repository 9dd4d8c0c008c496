"""The report of `make bench-peers` applies the targets, and publishes neither them nor history."""

import pytest
from tests.peers.record import BASELINE, CURRENT, Record
from tests.peers.tables import DRAINS, FLOOR, page_tables
from tests.peers.targets import ENQUEUE, targets_table

DRAIN = DRAINS[0]


@pytest.fixture
def record():
    sizes = {"rounds": 3, "seconds": 1.0, "tasks": 1_000, "cores": 2}
    return Record({"revision": "new", "baseline": "0ld", "versions": [], **sizes})


def result(record, label):
    lines = targets_table(record).splitlines()
    return next(line for line in lines if line.startswith(f"| {label}")).split("|")[-2].strip()


@pytest.mark.parametrize(
    ("enqueues", "expected"),
    [([1.0, 1.2], "met"), ([1.7, 1.8], "MISSED"), ([1.0, 1.8], "met; turns differ")],
)
def test_a_latency_is_compared_with_the_floor(record, enqueues, expected):
    record.add("single_calls", CURRENT, {FLOOR: [0.5, 0.5], ENQUEUE: enqueues})
    assert result(record, ENQUEUE) == expected


def test_a_rate_needs_a_baseline_and_must_not_be_below_it(record):
    record.add("frameworks", CURRENT, {DRAIN: 900.0})
    assert result(record, f"no worse: {DRAIN}") == "not measured"
    record.add("frameworks", BASELINE, {DRAIN: 1_000.0})
    assert result(record, f"no worse: {DRAIN}") == "MISSED"


def test_an_absolute_limit_applies_to_the_worst_turn(record):
    record.add("bench", CURRENT, {"backlog: longest stall, catch-up ms": [10.0, 10.0, 60.0]})
    assert result(record, "stall") == "MISSED"


def test_the_page_of_a_saved_run_omits_the_baseline(record, tmp_path):
    record.add("frameworks", CURRENT, {DRAIN: 900.0})
    record.add("frameworks", BASELINE, {DRAIN: 777.0})
    record.save(tmp_path / "run.json")
    block = page_tables(Record.load(tmp_path / "run.json"))["frameworks"]
    assert "900" in block and "777" not in block
