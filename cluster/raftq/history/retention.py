"""Removes records by age and by size, in small steps between the writes."""

import sqlite3
from collections.abc import Iterator, Mapping
from typing import Final

from raftq.history.database import MEASURED_COLUMNS
from raftq.history.messages import HistoryStatus
from raftq.history.statistics import KEPT_MS
from raftq.history.writer import TASK_BYTES
from raftq.protocol import limits

_ROWS_PER_STEP: Final = 1_000
_UNFINISHED_KEPT_MS: Final = 400 * limits.DAY_MS
"""The age at which a row goes although it still waits for an outcome, which a gap may hide."""
_SMALL_SHARE: Final = 0.05
"""A kind of task with less of the total size is never trimmed in order to keep results."""
_TIME_COLUMNS: Final = {
    "attempts": "at",
    "statistics": "at",
    "errors": "last",
    "members": "enqueued",
}


def remove_old(
    db: sqlite3.Connection, now_ms: int, default_ms: int, history_ms: Mapping[str, int]
) -> Iterator[None]:
    """Remove what has passed its retention, and yield after each step.

    A task stays at least until its result TTL ends, unless its queue has no history at all.
    """
    for kind, queue in db.execute("SELECT kind, queue FROM kinds").fetchall():
        kept_ms = history_ms.get(queue, default_ms)
        (last,) = db.execute(
            "SELECT max(last_sequence) FROM minutes WHERE at <= ?", (now_ms - kept_ms,)
        ).fetchone()
        is_old = f"finished <= {now_ms - kept_ms} AND result_until <= {now_ms}" if kept_ms else "1"
        after = 0
        while last and after < last and (end := _step_end(db, kind, after)):
            _remove_tasks(db, kind, f"sequence BETWEEN {after + 1} AND {end} AND {is_old}")
            after = end
            yield
    has_no_task = "NOT EXISTS (SELECT 1 FROM tasks WHERE tasks.id = old.id)"
    newer_ticks = "SELECT 1 FROM ticks WHERE schedule = old.schedule AND sequence > old.sequence"
    very_old_ms = now_ms - _UNFINISHED_KEPT_MS
    for table, is_old in {
        "attempts": f"at < {now_ms - default_ms} AND {has_no_task}",
        "erasures": f"at < {now_ms - max([default_ms, *history_ms.values()])}",
        "ticks": f"(at < {very_old_ms} OR state != '' AND EXISTS ({newer_ticks} LIMIT 1 "
        f"OFFSET {limits.SCHEDULE_RUNS_KEPT - 1})) AND {has_no_task}",
    }.items():
        for window in _windows(db, table):
            db.execute(f"DELETE FROM {table} AS old WHERE {window} AND {is_old}")
            yield
    for window in _windows(db, "members"):
        db.execute(
            f"DELETE FROM members WHERE workflow IN (SELECT workflow FROM members AS first WHERE "
            f"{window} AND workflow = sequence AND NOT EXISTS (SELECT 1 FROM members AS other "
            f"WHERE workflow = first.workflow AND (state = '' AND enqueued > {very_old_ms} OR "
            "EXISTS (SELECT 1 FROM tasks WHERE sequence = other.sequence))))"
        )
        yield
    selections = [("results", f"ends <= {now_ms}")] + [
        (table, f"step = {step} AND at < {now_ms - kept_ms}")
        for table in ("statistics", "errors")
        for step, kept_ms in KEPT_MS.items()
    ]
    for table, is_old in selections:
        some = f"SELECT rowid FROM {table} WHERE {is_old} LIMIT {_ROWS_PER_STEP}"
        while db.execute(f"DELETE FROM {table} WHERE rowid IN ({some})").rowcount:
            yield
    db.execute("DELETE FROM kinds WHERE NOT EXISTS (SELECT 1 FROM tasks WHERE kind = kinds.kind)")
    db.execute(
        "DELETE FROM minutes WHERE last_sequence < "
        "(SELECT ifnull(min(sequence), 1 << 62) FROM tasks)"
    )


def _windows(db: sqlite3.Connection, table: str) -> Iterator[str]:
    """Yield SQL conditions that cover a table in steps."""
    after = 0
    some = f"SELECT rowid AS number FROM {table} WHERE rowid > ? ORDER BY rowid LIMIT ?"
    while end := db.execute(
        f"SELECT max(number) FROM ({some})", (after, _ROWS_PER_STEP)
    ).fetchone()[0]:
        yield f"rowid BETWEEN {after + 1} AND {end}"
        after = end


def _step_end(db: sqlite3.Connection, kind: int, after: int, count: int = _ROWS_PER_STEP) -> int:
    """Return the last sequence number of the next tasks of a kind, or 0 if there are none."""
    some = "SELECT sequence FROM tasks WHERE kind = ? AND sequence > ? ORDER BY sequence LIMIT ?"
    (end,) = db.execute(f"SELECT max(sequence) FROM ({some})", (kind, after, count)).fetchone()
    return end or 0


def _remove_tasks(db: sqlite3.Connection, kind: int, condition: str) -> tuple[int, int]:
    """Remove tasks, and return their latest finish time and the latest end of a result TTL."""
    selected = f"FROM tasks WHERE kind = {kind} AND {condition}"
    size, finished_ms, until_ms = db.execute(
        f"SELECT sum({TASK_BYTES}), max(finished), max(result_until) {selected}"
    ).fetchone()
    if size is None:
        return 0, 0
    db.execute(f"DELETE FROM attempts WHERE id IN (SELECT id {selected})")
    db.execute(f"DELETE {selected}")
    db.execute("UPDATE kinds SET bytes = bytes - ? WHERE kind = ?", (size, kind))
    return finished_ms, until_ms


def trim(db: sqlite3.Connection, status: HistoryStatus, now_ms: int) -> bool:
    """Remove the oldest rows of whatever takes the most space. Return False if nothing is left.

    A busy task therefore cannot displace the records of a nightly job, or the failures. Among the
    large kinds of task, those whose oldest result TTL has ended go first.
    """
    kinds = db.execute(
        "SELECT bytes, kind, (SELECT result_until FROM tasks WHERE kind = kinds.kind "
        "ORDER BY sequence LIMIT 1) AS until FROM kinds WHERE until NOTNULL "
        "ORDER BY bytes DESC LIMIT 20"
    ).fetchall()
    tables = db.execute("SELECT bytes, name, 0 FROM usage WHERE bytes > 0").fetchall()
    users = sorted([*kinds, *tables], key=lambda each: each[0], reverse=True)
    if not users:
        return False
    small = _SMALL_SHARE * sum(each[0] for each in users)
    without_results = (x for x in users if x[0] >= small and x[1] != "results" and x[2] <= now_ms)
    size, user, _ = next(without_results, users[0])
    count = _ROWS_PER_STEP if size > 16 * limits.MIB else _ROWS_PER_STEP // 20
    if user in MEASURED_COLUMNS:
        oldest = f"rowid IN (SELECT rowid FROM {user} ORDER BY rowid LIMIT {count})"
        if user == "members":
            oldest = f"workflow IN (SELECT workflow FROM members WHERE {oldest})"
        live = f"SELECT 1 FROM results WHERE {oldest} AND ends > {now_ms} AND value NOTNULL"
        is_cut = user == "results" and db.execute(live).fetchone() is not None
        if column := _TIME_COLUMNS.get(user):
            (at_ms,) = db.execute(f"SELECT max({column}) FROM {user} WHERE {oldest}").fetchone()
            status.trimmed_until_ms = max(status.trimmed_until_ms, at_ms or 0)
        if not db.execute(f"DELETE FROM {user} WHERE {oldest}").rowcount:
            db.execute("UPDATE usage SET bytes = 0 WHERE name = ?", (user,))  # It was damaged.
    else:
        selection = f"sequence <= {_step_end(db, user, 0, count)}"
        finished_ms, until_ms = _remove_tasks(db, user, f"{selection} AND result_until <= {now_ms}")
        if not finished_ms:
            finished_ms, until_ms = _remove_tasks(db, user, selection)
        status.trimmed_until_ms = max(status.trimmed_until_ms, finished_ms)
        is_cut = until_ms > now_ms
    if is_cut:
        status.results_cut_at_ms = now_ms
    return True
