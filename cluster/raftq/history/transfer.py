"""Copies the rows that a range of log entries wrote from one history into another.

Merging is idempotent and never replaces a newer row, so an interrupted copy can start again, and
the receiver can keep recording new entries in the meantime.
"""

import sqlite3
from collections.abc import Iterator
from heapq import merge
from itertools import starmap
from operator import itemgetter
from typing import Any, Final

from msgspec import structs

from raftq.history import blocks, erasure, feeds, statistics, timelines, workflows
from raftq.history.database import ROW_BYTES
from raftq.history.messages import GetPage, RowPage, WorkflowMember
from raftq.history.task_rows import TASK_COLUMNS, StoredTask
from raftq.history.writer import Writer
from raftq.protocol import limits

_WRITTEN: Final = "idx > :after AND idx <= :through"
_CHANGED: Final = "idx > :after AND created <= :through"
_SOURCES: Final = {
    "erasures": "* FROM erasures WHERE idx > :after",
    "attempts": f"* FROM attempts WHERE {_CHANGED}",
    "members": f"* FROM members WHERE {_CHANGED}",
    "ticks": f"* FROM ticks WHERE {_CHANGED}",
    "tasks": f"{TASK_COLUMNS} FROM tasks CROSS JOIN kinds USING (kind) WHERE {_WRITTEN}",
    "results": f"* FROM results WHERE {_WRITTEN}",
    "statistics": "* FROM statistics WHERE 1",
    "errors": "* FROM errors WHERE 1",
    "feeds": f"* FROM feeds WHERE {_CHANGED}",
    "timelines": f"* FROM timelines WHERE {_WRITTEN}",
}
"""The tables in the order of a copy. Tasks copy their outcomes to earlier tables."""
_PAGE_BYTES: Final = 512 * limits.KIB
_WINDOW: Final = 50_000


def read_page(db: sqlite3.Connection, request: GetPage, through: int) -> RowPage:
    """Read the next rows. A cursor is the position of a table, and the last row that was read."""
    position, last = request.cursor
    table = list(_SOURCES)[position]
    bounds = {"after": request.after, "through": request.through}
    (first,) = db.execute(f"SELECT min(rowid) FROM {table} WHERE rowid > ?", (last,)).fetchone()
    (highest,) = db.execute(f"SELECT max(rowid) FROM {table}").fetchone()
    if table == "tasks":
        first = min(filter(None, [first, blocks.first_above(db, last)]), default=None)
    if table == "tasks" and first is not None:
        lowest, highest = db.execute(
            "SELECT min(first_sequence), max(last_sequence) FROM minutes "
            "WHERE last_idx > :after AND first_idx <= :through",
            bounds,
        ).fetchone()
        first = lowest and max(first, lowest)
    is_unwanted = table == "timelines" and not request.with_timelines
    if first is None or first > highest or is_unwanted:
        next_table = (position + 1, 0) if position + 1 < len(_SOURCES) else None
        return RowPage(table, [], through, next_table)
    rows: list[list[Any]] = []
    size, last = 0, first + _WINDOW
    source: Iterator[Any] = db.execute(
        f"SELECT {table}.rowid, {_SOURCES[table]} AND {table}.rowid BETWEEN :first AND :last "
        f"ORDER BY {table}.rowid",
        {**bounds, "first": first, "last": last},
    )
    if table == "tasks":
        packed = blocks.ascending(db, first, last, range(request.after + 1, request.through + 1))
        unpacked = ((task.sequence, *structs.astuple(task)) for task in packed)
        source = merge(source, unpacked, key=itemgetter(0))
    for rowid, *row in source:
        rows.append(row)
        size += ROW_BYTES + sum([len(value) for value in row if isinstance(value, str | bytes)])
        if size >= _PAGE_BYTES:
            last = rowid
            break
    return RowPage(table, rows, through, (position, last))


def merge_page(db: sqlite3.Connection, writer: Writer, page: RowPage) -> None:
    """Merge rows. The history must already have reached `page.through`.

    Otherwise it would count again what the peer's statistics include. Of two rows of statistics the
    larger one wins, so the attempts that end while the page is on its way can be missing.
    """
    match page.table:
        case "erasures":
            for task_id, index, at_ms in page.rows:
                if not writer.is_erased(task_id, index - 1):
                    writer.erase(task_id, index, at_ms)
        case "attempts":
            for row in page.rows:
                task_id, _, _, created, _, at_ms, number = row[:7]
                is_report = number is None  # A worker may send its log after the erasure.
                is_late = is_report and writer.is_about_erased(task_id, at_ms)
                if not is_late and not writer.is_erased(task_id, created):
                    writer.merge_attempt(row)
                    writer.apply_reported_errors(writer.sequences_of(task_id))
        case "members":
            for sequence, id_, created, index, number, *fields, parents in page.rows:
                member = WorkflowMember(sequence, id_, *fields, workflows.decode_parents(parents))  # type: ignore[call-arg]
                workflows.add_member(db, member, created, index, number)
        case "tasks":
            _merge_tasks(db, writer, page.rows)
        case "ticks":
            for row in page.rows:  # The peer may lack an erasure.
                row[-1] = "" if writer.is_erased(row[1], row[2]) else row[-1]
            _merge_larger(db, page, "idx", {"sequence": 0, "idx": 3})
        case "results":
            _merge_larger(db, page, "idx", {"key": 0, "idx": 1})
        case "statistics":
            statistics.merge_rows(db, page.rows)
        case "errors":
            page = structs.replace(page, rows=[*_without_erased_errors(writer, page.rows)])
            key = {"step": 0, "at": 1, "name": 2, "queue": 3, "error_group": 4, "count": 5}
            _merge_larger(db, page, "count", key)
        case "feeds":
            for feed_row in map(feeds.FeedRow._make, page.rows):
                if not writer.is_erased(feed_row.id, feed_row.created - 1):
                    feeds.merge(db, feed_row)
        case "timelines":
            for row in page.rows:
                if not writer.is_erased(row[0], row[3] - 1):
                    blocks.unpack(db, row[0])
                    db.execute(timelines.INSERT_ROW, row)
        case _:
            raise ValueError(f"unknown table {page.table!r}")
    if page.table in ("members", "ticks") and page.rows:
        for row in page.rows:
            blocks.unpack(db, row[1])
        writer.copy_outcomes([row[0] for row in page.rows])


def _without_erased_errors(writer: Writer, rows: list[list[Any]]) -> Iterator[list[Any]]:
    """Yield a peer's error groups without the messages of tasks that were erased here.

    The peer may lack the erasure, or be of a version that kept groups named after such a message.
    """
    for row in rows:
        _step, _at, _name, _queue, group, _count, _first_ms, last_ms, task_id, *_ = row
        if not writer.is_about_erased(task_id, last_ms):
            yield row
        elif not erasure.quotes_message(group):  # A group named after the message is dropped.
            yield [*row[:-1], ""]  # Keep the count, but clear `last_error`.


def _merge_larger(
    db: sqlite3.Connection, page: RowPage, by: str, positions: dict[str, int]
) -> None:
    """Store each row unless one with the same key is at least as large in the column `by`."""
    same = " AND ".join(f"{column} {'>=' if column == by else '='} ?" for column in positions)
    if page.rows:
        values = ", ".join("?" * len(page.rows[0]))
        db.executemany(
            f"INSERT OR REPLACE INTO {page.table} SELECT {values} "
            f"WHERE NOT EXISTS (SELECT 1 FROM {page.table} WHERE {same})",
            [(*row, *(row[at] for at in positions.values())) for row in page.rows],
        )


def _merge_tasks(db: sqlite3.Connection, writer: Writer, rows: list[list[Any]]) -> None:
    added: list[StoredTask] = []
    sequences = [row[3] for row in rows] or [0]
    packed = blocks.sequences_between(db, min(sequences), max(sequences))
    for task in starmap(StoredTask, rows):
        sequence, index = task.sequence, task.idx
        is_known = db.execute("SELECT 1 FROM tasks WHERE sequence = ?", (sequence,)).fetchone()
        if is_known or sequence in packed or writer.is_erased(task.id, index - 1):
            continue
        status = task.status() if task.state == "cancelled" else None
        if status and status.cause and writer.is_erased(status.cause.id, index - 1):
            task.details, task.crc = erasure.without_cause(status, task.result)
        writer.add_to_minute(task.finished, index, sequence, sequence)
        added.append(task)
    if added:
        writer.add_rows(added)
        writer.apply_reported_errors(task.sequence for task in added)
