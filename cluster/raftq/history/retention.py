"""Removes records by age, in small steps between the writes."""

import sqlite3
from collections.abc import Iterator, Mapping
from typing import Final

from raftq.history.database import Damaged
from raftq.history.statistics import ERRORS_KEPT_MS, KEPT_MS
from raftq.history.workflows import is_only_started
from raftq.history.writer import TASK_BYTES
from raftq.protocol import limits

ROWS_PER_STEP: Final = 1_000
BLOCKS_PER_STEP: Final = 32
_UNFINISHED_KEPT_MS: Final = 400 * limits.DAY_MS
"""The age at which a row without an outcome is removed. The outcome may be in a gap."""


def remove_old(
    db: sqlite3.Connection, now_ms: int, default_ms: int, history_ms: Mapping[str, int]
) -> Iterator[None]:
    """Remove what has passed its retention, and yield after each step.

    A task stays at least until its result TTL ends, unless its queue has no history at all.
    """
    db.create_function("is_only_started", 1, is_only_started, deterministic=True)
    for kind, queue in _kinds(db):
        kept_ms = history_ms.get(queue, default_ms)
        (last,) = db.execute(
            "SELECT max(last_sequence) FROM minutes WHERE at <= ?", (now_ms - kept_ms,)
        ).fetchone()
        is_old = f"finished <= {now_ms - kept_ms} AND result_until <= {now_ms}" if kept_ms else "1"
        after = 0
        while last and after < last and (end := _step_end(db, kind, after)):
            condition = f"sequence BETWEEN {after + 1} AND {end} AND {is_old}"
            remove_tasks(db, kind, condition, condition)
            after = end
            yield
    has_no_task = "NOT EXISTS (SELECT 1 FROM tasks WHERE tasks.id = old.id)"
    newer_ticks = "SELECT 1 FROM ticks WHERE schedule = old.schedule AND sequence > old.sequence"
    very_old_ms = now_ms - _UNFINISHED_KEPT_MS
    for table, is_old in {
        "attempts": f"at < {now_ms - default_ms} AND {has_no_task}",
        "feeds": "ifnull((SELECT result_until FROM tasks WHERE sequence = old.sequence), "
        f"at + {_UNFINISHED_KEPT_MS}) <= {now_ms}",
        "timelines": f"at < {very_old_ms} AND {has_no_task}",
        # Without this, a chain of follow-ups that never ends would keep all of its members.
        "members": f"enqueued < {now_ms - default_ms} AND state != '' AND workflow != sequence "
        f"AND {has_no_task} AND is_only_started(parents)",
        # An offline node can keep results and the errors of schedules beyond the retention.
        "erasures": f"at < {min(very_old_ms, now_ms - max([default_ms, *history_ms.values()]))}",
        "ticks": f"(at < {very_old_ms} OR state != '' AND EXISTS ({newer_ticks} LIMIT 1 "
        f"OFFSET {limits.SCHEDULE_RUNS_KEPT - 1})) AND {has_no_task}",
    }.items():
        for window in windows(db, table):
            db.execute(f"DELETE FROM {table} AS old WHERE {window} AND {is_old}")
            yield
    for window in windows(db, "members"):
        db.execute(
            f"DELETE FROM members WHERE workflow IN (SELECT workflow FROM members AS first WHERE "
            f"{window} AND workflow = sequence AND NOT EXISTS (SELECT 1 FROM members AS other "
            f"WHERE workflow = first.workflow AND (state = '' AND enqueued > {very_old_ms} OR "
            "EXISTS (SELECT 1 FROM tasks WHERE sequence = other.sequence))))"
        )
        yield
    selections = [("results", f"ends <= {now_ms}")] + [
        (table, f"step = {step} AND at < {now_ms - kept_ms}")
        for table, steps in (("statistics", KEPT_MS), ("errors", ERRORS_KEPT_MS))
        for step, kept_ms in steps.items()
    ]
    for table, is_old in selections:
        rows = f"SELECT rowid FROM {table} WHERE {is_old} LIMIT {ROWS_PER_STEP}"
        while db.execute(f"DELETE FROM {table} WHERE rowid IN ({rows})").rowcount:
            yield
    db.execute(
        "DELETE FROM kinds WHERE NOT EXISTS (SELECT 1 FROM tasks WHERE kind = kinds.kind) "
        "AND NOT EXISTS (SELECT 1 FROM blocks WHERE kind = kinds.kind)"
    )
    for window in windows(db, "minutes"):
        db.execute(
            f"DELETE FROM minutes WHERE {window} AND NOT EXISTS "
            "(SELECT 1 FROM tasks WHERE sequence BETWEEN first_sequence AND last_sequence) "
            "AND NOT EXISTS "
            "(SELECT 1 FROM blocks WHERE sequence BETWEEN first_sequence AND last_sequence)"
        )
        yield


def _kinds(db: sqlite3.Connection) -> Iterator[tuple[int, str]]:
    for window in windows(db, "kinds"):
        yield from db.execute(f"SELECT kind, queue FROM kinds WHERE {window}").fetchall()


def windows(db: sqlite3.Connection, table: str, count: int = ROWS_PER_STEP) -> Iterator[str]:
    """Yield `rowid BETWEEN a AND b` conditions that cover a table, `count` rows at a time."""
    after = 0
    next_rowids = f"SELECT rowid AS n FROM {table} WHERE rowid > ? ORDER BY rowid LIMIT {count}"
    while end := db.execute(f"SELECT max(n) FROM ({next_rowids})", (after,)).fetchone()[0]:
        if end <= after:
            raise Damaged(f"the rows of {table} are out of order")
        yield f"rowid BETWEEN {after + 1} AND {end}"
        after = end


def _step_end(db: sqlite3.Connection, kind: int, after: int) -> int:
    """Return the last sequence number of the next tasks of a kind, or 0 if there are none."""
    ends: list[int | None] = []
    for table, count in (("tasks", ROWS_PER_STEP), ("blocks", BLOCKS_PER_STEP)):
        rows = f"SELECT sequence FROM {table} WHERE kind = ? AND sequence > ? ORDER BY sequence"
        ends += db.execute(
            f"SELECT max(sequence) FROM ({rows} LIMIT ?)", (kind, after, count)
        ).fetchone()
    return min(filter(None, ends), default=0)


def remove_tasks(
    db: sqlite3.Connection, kind: int, of_blocks: str, of_rows: str
) -> tuple[int, int, int]:
    """Remove tasks. Return their size, their latest finish and the latest end of a result TTL.

    A block is removed as a whole, if its last task meets the condition `of_blocks`.
    """
    from_blocks = f"FROM blocks WHERE kind = {kind} AND {of_blocks}"
    from_tasks = f"FROM tasks WHERE kind = {kind} AND {of_rows}"
    size, finished_ms, until_ms = db.execute(
        "SELECT sum(bytes), max(finished), max(result_until) FROM "
        f"(SELECT bytes, finished, result_until {from_blocks} "
        f"UNION ALL SELECT {TASK_BYTES}, finished, result_until {from_tasks})"
    ).fetchone()
    if size is None:
        return 0, 0, 0
    db.execute(f"DELETE FROM attempts WHERE id IN (SELECT id {from_tasks})")
    db.execute(f"DELETE FROM feeds WHERE (id, sequence) IN (SELECT id, sequence {from_tasks})")
    db.execute(f"DELETE FROM timelines WHERE (id, sequence) IN (SELECT id, sequence {from_tasks})")
    db.execute(f"DELETE {from_tasks}")
    db.execute(f"DELETE {from_blocks}")
    db.execute("UPDATE kinds SET bytes = bytes - ? WHERE kind = ?", (size, kind))
    return size, finished_ms, until_ms
