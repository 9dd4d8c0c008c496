"""Finds damage that SQLite does not report when it reads a row.

A changed byte can give a column another type, or hide a row from an index. The first makes every
statement that reads the row fail, and the second makes an answer wrong. A `Checker` therefore reads
the whole file in the background, and pages of rows are checked before they leave or enter it.
"""

import sqlite3
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any, Final

import msgspec

from raftq.history import database
from raftq.history.blocks import StoredBlock
from raftq.history.database import MEASURED_COLUMNS, Damaged, checksum
from raftq.history.feeds import row_checksum
from raftq.history.messages import RowPage
from raftq.history.retention import BLOCKS_PER_STEP, ROWS_PER_STEP, windows
from raftq.history.statistics import decode_histogram
from raftq.history.task_rows import StoredTask
from raftq.history.timelines import decode_events
from raftq.history.workflows import decode_parents
from raftq.protocol import limits
from raftq.protocol.fields import QueueName, TaskId
from raftq.protocol.history import ShownState

_INTERVAL_SECONDS: Final = 24 * 3_600.0
_PAUSE_FACTOR: Final = 9
"""The pause after each step, as a multiple of the time that it took."""
_ROWS_AT_ONCE: Final = 8
"""A row can have several MiB."""
_TYPES: Final[dict[str, Any]] = {"INT": int, "INTEGER": int, "TEXT": str, "BLOB": bytes}
_TYPES_BY_COLUMN: Final[dict[str, Any]] = {
    "id": TaskId,
    "last_task": TaskId,
    "queue": QueueName,
    "content": Any,
}
_NULLABLE: Final = {
    "tasks": "own_id error_group keys error details result",
    "attempts": "number worker began ended how error reported_ms reported_error reported_log",
    "members": "name",
    "results": "value",
}
_STATES: Final = frozenset({"", *ShownState})
_BUCKETS: Final = range(600)
"""These cover all durations of 64 bits."""
_TASK_IS_INDEXED: Final = (
    "kind IN (SELECT kind FROM kinds WHERE kind = old.kind) AND EXISTS (SELECT 1 FROM minutes "
    f"WHERE at = old.finished - old.finished % {limits.MINUTE_MS} "
    "AND old.sequence BETWEEN first_sequence AND last_sequence "
    "AND old.idx BETWEEN first_idx AND last_idx)"
)
"""Searches and copies find a task only through its kind and its minute."""


@cache
def _column_types() -> dict[str, dict[str, Any]]:
    """Return the Python type that each column must have, by table and column name."""
    types: dict[str, dict[str, Any]] = {}
    with closing(database.empty_in_memory()) as db:
        for table, column, declared in db.execute(
            "SELECT tables.name, columns.name, columns.type FROM sqlite_master AS tables, "
            "pragma_table_info(tables.name) AS columns "
            "WHERE tables.type = 'table' AND tables.name != 'sqlite_sequence'"
        ):
            expected = _TYPES_BY_COLUMN.get(column, _TYPES[declared])
            is_nullable = column in _NULLABLE.get(table, "").split()
            types.setdefault(table, {})[column] = expected | None if is_nullable else expected
    return types


def _check_rows(table: str, rows: Sequence[Sequence[Any]], *, is_page: bool) -> None:
    """Check the types, checksums and encoded values of rows."""
    try:
        typed = msgspec.convert(rows, _rows_type(table, is_page), builtin_types=[bytes])
        is_valid = all(_is_valid(table, row) for row in typed)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Damaged(f"a row of {table} is malformed: {error}") from None
    if not is_valid:
        raise Damaged(f"a row of {table} has a wrong checksum or an impossible value")


def _is_valid(table: str, row: Any) -> bool:
    if getattr(row, "state", "") not in _STATES:
        return False
    match table:
        case "tasks":
            return bool(checksum(row.id, row.result, row.details) == row.crc)
        case "results":
            return row.value is None or checksum(row.key.encode(), row.value) == row.crc
        case "feeds":
            return bool(row_checksum(row.id, row.sequence, row.position, row.chunks) == row.crc)
        case "kinds":
            return bool(row.state)
        case "attempts":
            own = (row.number, row.worker, row.began, row.ended, row.how, row.error)
            return own.count(None) in (0, len(own))
        case "members":
            decode_parents(row.parents)
        case "timelines":
            decode_events(row.events)
        case "statistics":
            waits, times = decode_histogram(row.waits), decode_histogram(row.times)
            counts = [*waits.items(), *times.items()]
            return all(bucket in _BUCKETS and count > 0 for bucket, count in counts)
        case _:
            pass
    return True


@cache
def _rows_type(table: str, is_page: bool) -> Any:
    """Return the msgspec type that validates a table's rows, as stored or as sent in a page."""
    types = _column_types()[table]
    if table == "tasks" and is_page:  # In a page, name, queue and state replace the `kind` key.
        joined = _column_types()["kinds"] | types
        types = {name: joined[name] for name in StoredTask.__struct_fields__}
    return list[msgspec.defstruct("Row", list(types.items()), array_like=True)]  # type: ignore[misc]


def check_page(page: RowPage) -> None:
    """Raise `Damaged` for a page that would carry damage to another node or into a backup."""
    if page.table in _column_types():
        _check_rows(page.table, page.rows, is_page=True)


def check_file(db: sqlite3.Connection) -> Iterator[None]:
    """Check the schema, rows, counters and b-trees in steps, and raise an error at any damage."""
    with database.errors_are_damage():
        database.check_schema(db)
        database.read_status(db)
        for table in _column_types():
            yield from _check_table(db, table)
        measured_tables = {name for (name,) in db.execute("SELECT name FROM usage")}
        # `usage` needs a size for each measured table, and no real rowid counter exceeds 2**48.
        bad_rowids = db.execute("SELECT 1 FROM sqlite_sequence WHERE seq NOT BETWEEN 0 AND 1 << 48")
        if measured_tables != set(MEASURED_COLUMNS) or bad_rowids.fetchall():
            raise Damaged("a counter is missing or impossible")
        # `integrity_check` would compare the indexes too, but in one transaction of minutes.
        ((verdict,),) = db.execute("PRAGMA quick_check(1)").fetchall()
        if verdict != "ok":
            raise Damaged(verdict.rpartition("\n")[2])
        yield


def _check_table(db: sqlite3.Connection, table: str) -> Iterator[None]:
    """Check that each row is valid and is in all indexes. Yield after each range of rows."""
    indexed = _index_condition(db, table)
    for window in windows(db, table, BLOCKS_PER_STEP if table == "blocks" else ROWS_PER_STEP):
        cursor = db.execute(f"SELECT *, {indexed} FROM {table} AS old NOT INDEXED WHERE {window}")
        while rows := cursor.fetchmany(_ROWS_AT_ONCE):
            if not all(is_indexed for *_, is_indexed in rows):
                raise Damaged(f"a row of {table} is missing from an index")
            _check_rows(table, rows, is_page=False)
            if table == "blocks":
                for sequence, *_ in rows:
                    StoredBlock(db, sequence)  # Loading verifies its checksum and bounds.
        yield


def _index_condition(db: sqlite3.Connection, table: str) -> str:
    """Return SQL that is true if a lookup through each index finds the row aliased as `old`."""
    conditions = [_TASK_IS_INDEXED if table in ("tasks", "blocks") else "1"]
    for index, is_partial in db.execute(
        "SELECT name, partial FROM pragma_index_list(?)", (table,)
    ).fetchall():
        if index in database.own_names():  # An index that an operator added is not checked.
            rows = db.execute("SELECT name FROM pragma_index_info(?)", (index,))
            columns = [name for (name,) in rows]
            same = " AND ".join(f"{column} = old.{column}" for column in [*columns, "rowid"])
            exists = f"EXISTS (SELECT 1 FROM {table} INDEXED BY {index} WHERE {same})"
            # A partial index omits the rows in which its column is NULL.
            conditions.append(f"({columns[0]} ISNULL OR {exists})" if is_partial else exists)
    return " AND ".join(conditions)


class Checker(threading.Thread):
    """Checks the file on a thread: at the start, once a day, and on request."""

    def __init__(self, directory: Path, on_error: Callable[[Exception], None]) -> None:
        super().__init__(daemon=True)
        self._directory = directory
        self._on_error = on_error
        self._requested, self._stopped = threading.Event(), threading.Event()

    def request(self) -> None:
        self._requested.set()

    def stop(self) -> None:
        """Close the connection, so that the writer's is the last one and removes the WAL."""
        self._stopped.set()
        self._requested.set()
        self.join(1.0)

    def run(self) -> None:
        while not self._stopped.is_set():
            try:
                self._check()
            except Exception as error:
                self._on_error(error)
            if not self._stopped.wait(1.0):
                self._requested.wait(_INTERVAL_SECONDS)
                self._requested.clear()

    def _check(self) -> None:
        with closing(database.open_for_reading(self._directory)) as db:
            began_at = time.thread_time()
            for _ in check_file(db):
                if self._stopped.wait(_PAUSE_FACTOR * (time.thread_time() - began_at)):
                    return
                began_at = time.thread_time()
