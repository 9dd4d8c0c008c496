"""The memory of a read does not grow with the number of rows that it covers."""

import sqlite3
import tracemalloc
from contextlib import closing

import pytest

from raftq.history import database, workflows
from raftq.history.messages import GetFailures, encode
from raftq.history.process import read
from raftq.protocol import history, limits
from raftq.protocol.limits import HOUR_MS, KIB, MINUTE_MS

NOW_MS = 500_000 * HOUR_MS
HISTOGRAM = encode(dict.fromkeys(range(20), 1))
NUMBERS = (
    "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < :count)"
)
ROWS = {
    "errors": (
        20_000,
        f"{HOUR_MS}, {NOW_MS} - n % 2 * {HOUR_MS}, 'task', 'q', 'group ' || (n / 2), n / 2, "
        "n, n, zeroblob(16), printf('%200d', n)",
    ),
    "statistics": (
        4_000,
        f"iif(n % 2, {HOUR_MS}, {MINUTE_MS}), {NOW_MS}, 'task ' || n, 'q', n, n, :blob, :blob",
    ),
    "members": (20_000, "n, zeroblob(16), 1, 1, 1, 'task', 'q', 1, iif(n % 2, '', 'done'), x'90'"),
    "ticks": (600, "n, zeroblob(16), 1, 1, n % 200, 'q', 1, 'dead', 1, printf('%1000d', n)"),
}


class NoSorting(sqlite3.Connection):
    """Fails a statement that sorts rows, because `tracemalloc` does not see SQLite's memory."""

    def execute(self, sql, parameters=()):
        plan = super().execute(f"EXPLAIN QUERY PLAN {sql}", parameters).fetchall()
        assert "TEMP B-TREE" not in str(plan), sql
        return super().execute(sql, parameters)


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    directory = tmp_path_factory.mktemp("history")
    with closing(database.open_for_writing(directory)) as db:
        for table, (count, values) in ROWS.items():
            insert = f"{NUMBERS} INSERT INTO {table} SELECT {values} FROM numbers"
            db.execute(insert, {"count": count, "blob": HISTOGRAM})
    with closing(sqlite3.connect(directory / database.FILE_NAME, factory=NoSorting)) as db:
        yield db


def read_within(size_bytes, db, request):
    tracemalloc.start()
    try:
        answer = read(db, request, NOW_MS)
        assert tracemalloc.get_traced_memory()[1] < size_bytes
    finally:
        tracemalloc.stop()
    return answer


@pytest.mark.slow
def test_only_the_most_frequent_errors_are_held(db):
    groups = read_within(400 * KIB, db, history.ErrorsCall(history.Span.WEEK)).groups
    assert [(x.group, x.count) for x in groups] == [
        (f"group {n}", 2 * n) for n in range(9_999, 9_799, -1)
    ]
    assert groups[0].last_error.strip() == "19998"


def test_only_the_histograms_of_one_name_are_held(db):
    found = read_within(1_000 * KIB, db, history.StatisticsCall(history.Span.WEEK))
    assert [each.runs for each in found.names] == list(range(3_999, 1_999, -2))
    assert [each.runs for each in found.points] == [sum(range(1, 4_000, 2))]


def test_findings_read_only_the_start_of_each_error(db):
    failures, runs = read_within(900 * KIB, db, GetFailures(NOW_MS, [*map(str, range(200))]))
    assert len(failures) == 2_000 and [len(each) for each in runs] == [3] * 200


def test_the_tasks_of_a_workflow_are_counted_without_holding_them(db, monkeypatch):
    monkeypatch.setattr(workflows, "_UNFINISHED_PER_WORKFLOW_MAX", 1_000)
    found = read_within(200 * KIB, db, history.WorkflowsCall())
    assert found.page.workflows[0].counts == {"done": 10_000, "unknown": 9_000}
    assert len(found.unfinished[0]) == 1_000


def test_the_links_of_a_workflow_are_read_only_up_to_their_limit(db, monkeypatch):
    monkeypatch.setattr(limits, "PARENTS_PER_CALL_MAX", 2_000)
    monkeypatch.setattr(limits, "WORKFLOW_TASKS_SHOWN_MAX", 2_000)
    parents = encode([*range(1, 1_001)])
    db.execute("UPDATE members SET parents = ? WHERE sequence BETWEEN 1001 AND 2000", (parents,))
    found = read_within(1_000 * KIB, db, history.WorkflowCall(bytes(16)))
    db.rollback()
    assert len(found.tasks) == 1_010
