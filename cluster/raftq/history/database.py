"""The history's tables, and connections to them.

`idx` is the log index that last changed a row, and `created` the one that added it. Times are in
milliseconds of the cluster's wall time.
"""

import os
import sqlite3
from collections.abc import Generator
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Final
from zlib import crc32

import msgspec

from raftq.common.directories import sync_name
from raftq.history.messages import HistoryStatus, encode

FILE_NAME: Final = "history.sqlite"
ROW_BYTES: Final = 120
"""The estimated size of a row and its index entries, without its strings and bytes."""
_PAGE_CACHE_KIB: Final = 8_192
_WRITE_VERSION_OFFSET: Final = 18

_TABLES: Final = """
CREATE TABLE status (content BLOB NOT NULL);
-- Tasks share a few kinds, so one small index serves searches by name, queue and state.
CREATE TABLE kinds (
    kind INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, queue TEXT, state TEXT,
    bytes INT DEFAULT 0, UNIQUE (name, queue, state));
-- Large columns come last, so that a search does not read them.
CREATE TABLE tasks (
    sequence INTEGER PRIMARY KEY, kind INT, id BLOB, idx INT, enqueued INT, finished INT,
    result_until INT, began INT, worker TEXT, token INT, attempts_max INT, is_call INT, crc INT,
    attempts INT DEFAULT 1, own_id TEXT, error_group TEXT, keys TEXT, call TEXT, error TEXT,
    details BLOB, result BLOB);
CREATE INDEX tasks_by_id ON tasks (id);
CREATE INDEX tasks_by_kind ON tasks (kind);
CREATE INDEX tasks_by_own_id ON tasks (own_id) WHERE own_id IS NOT NULL;
-- For each minute, the range of the tasks that finished in it. It replaces an index by time.
CREATE TABLE minutes (
    at INTEGER PRIMARY KEY, first_idx INT, last_idx INT, first_sequence INT, last_sequence INT);
-- The state machine supplies `number` to `error`, and the worker the `reported_` columns.
CREATE TABLE attempts (
    id BLOB, token INT, queue TEXT, created INT, idx INT, at INT,
    number INT, worker TEXT, began INT, ended INT, how TEXT, error TEXT,
    reported_ms INT, reported_error TEXT, reported_log TEXT, UNIQUE (id, token, queue));
CREATE TABLE members (
    sequence INTEGER PRIMARY KEY, id BLOB, created INT, idx INT, workflow INT, name TEXT,
    queue TEXT, enqueued INT, state TEXT, parents BLOB);
CREATE INDEX members_by_id ON members (id);
CREATE INDEX members_by_workflow ON members (workflow);
CREATE TABLE ticks (
    sequence INTEGER PRIMARY KEY, id BLOB, created INT, idx INT, schedule TEXT, queue TEXT,
    at INT, state TEXT, finished INT, error TEXT);
CREATE INDEX ticks_by_id ON ticks (id);
CREATE INDEX ticks_by_schedule ON ticks (schedule);
CREATE TABLE results (key TEXT UNIQUE, idx INT, ends INT, crc INT, value BLOB);
CREATE INDEX results_by_end ON results (ends);
CREATE TABLE erasures (id BLOB UNIQUE, idx INT, at INT);
CREATE TABLE statistics (
    step INT, at INT, name TEXT, queue TEXT, runs INT, failures INT, waits BLOB, times BLOB,
    UNIQUE (step, at, name, queue));
CREATE TABLE errors (
    step INT, at INT, name TEXT, queue TEXT, error_group TEXT, count INT, first INT, last INT,
    last_task BLOB, last_error TEXT, UNIQUE (step, at, name, queue, error_group));
CREATE TABLE notes (topic TEXT, content BLOB);
CREATE INDEX notes_by_topic ON notes (topic);
CREATE TABLE usage (name TEXT PRIMARY KEY, bytes INT);
"""
_ADDED_IN_FORMAT_2: Final = """
-- Many tasks in one row; see `blocks.py`. `sequence`, `idx`, `finished` and `result_until` are the
-- largest values of its tasks.
CREATE TABLE blocks (
    sequence INTEGER PRIMARY KEY, first INT, last_id BLOB, first_id BLOB, idx INT, first_idx INT,
    finished INT, first_finished INT, count INT, kind INT, result_until INT, attempts_max INT,
    is_call INT, bytes INT, crc INT, ids BLOB, searched BLOB, others BLOB);
CREATE INDEX blocks_by_first ON blocks (first);
CREATE INDEX blocks_by_id ON blocks (last_id, first_id);
CREATE INDEX blocks_by_kind ON blocks (kind);
"""
_ADDED_IN_FORMAT_3: Final = """
-- Consecutive entries of the feed of a task; see `feeds.py`.
CREATE TABLE feeds (
    id BLOB, sequence INT, queue TEXT, position INT, total_bytes INT, created INT, idx INT, at INT,
    crc INT, chunks BLOB, UNIQUE (id, sequence, position));
"""
_ADDED_IN_FORMAT_4: Final = """
-- What one entry added to the timeline of a task; see `timelines.py`.
CREATE TABLE timelines (
    id BLOB, sequence INT, queue TEXT, idx INT, at INT, events BLOB, UNIQUE (id, sequence, idx));
"""
_ADDED_IN_FORMAT_5: Final = "ALTER TABLE blocks ADD COLUMN overrides BLOB DEFAULT x'';"
_MIGRATIONS: Final = (
    _TABLES,
    _ADDED_IN_FORMAT_2,
    _ADDED_IN_FORMAT_3,
    _ADDED_IN_FORMAT_4,
    _ADDED_IN_FORMAT_5,
)
"""The statements that lead to each format, from an empty file."""
FORMAT_VERSION: Final = len(_MIGRATIONS)
MEASURED_COLUMNS: Final = {
    "attempts": ("error", "reported_error", "reported_log"),
    "results": ("key", "value"),
    "statistics": ("waits", "times"),
    "errors": ("error_group", "last_error"),
    "members": ("name", "parents"),
    "feeds": ("queue", "chunks"),
    "timelines": ("queue", "events"),
}
"""Triggers keep the sizes of these tables in `usage`. Tasks are counted by kind, at less cost."""


class Damaged(sqlite3.DatabaseError):
    """The contents of the file are wrong in a way that SQLite itself does not report."""


class NewerFormat(Exception):
    """A newer version of raftq wrote the file."""


def is_damage(error: BaseException) -> bool:
    """Return whether an error means that the file's contents are wrong, not that I/O failed."""
    if isinstance(error, sqlite3.OperationalError):
        return str(error).startswith("Could not decode to UTF-8")
    return type(error) in (sqlite3.DatabaseError, Damaged)


@contextmanager
def errors_are_damage() -> Generator[None]:
    """Raise `Damaged` for SQL errors, from statements that cannot fail on an intact file."""
    try:
        yield
    except UnicodeDecodeError as error:  # SQLite's message quotes the damaged bytes.
        raise Damaged(error.object.decode(errors="replace")) from None
    except (sqlite3.OperationalError, sqlite3.DataError) as error:
        code = getattr(error, "sqlite_errorcode", None)
        if code in (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_TOOBIG):
            raise Damaged(str(error)) from None
        raise


def open_for_writing(directory: Path) -> sqlite3.Connection:
    """Open, create or migrate the database.

    Commits are not synced. After a power loss the node replays its log, and it syncs the history
    before a snapshot replaces that log.
    """
    directory.mkdir(mode=0o700, exist_ok=True)
    sync_name(directory)  # SQLite syncs only its own directory.
    db = sqlite3.connect(directory / FILE_NAME, isolation_level=None)
    try:
        with errors_are_damage():
            is_new = not _schema(db)
            is_outdated = _has_older_format(db)
            if not is_new and not is_outdated:
                check_schema(db)
        db.executescript(
            "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL;"
            "PRAGMA synchronous = NORMAL; PRAGMA secure_delete = FAST;"
            "PRAGMA recursive_triggers = ON; PRAGMA journal_size_limit = 8388608;"
            f"PRAGMA temp_store = MEMORY; PRAGMA cache_size = -{_PAGE_CACHE_KIB};"
        )
        if is_new:
            _upgrade(db, 0)
        elif is_outdated:
            _upgrade(db, pragma(db, "user_version"))
    except BaseException as error:
        db.close()
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_READONLY:
            _check_write_version(directory / FILE_NAME)
        raise
    return db


def pragma(db: sqlite3.Connection, name: str) -> int:
    value: int = db.execute(f"PRAGMA {name}").fetchone()[0]
    return value


def _schema(db: sqlite3.Connection) -> set[tuple[str, str, str, str | None]]:
    return {*db.execute("SELECT name, type, tbl_name, sql FROM sqlite_master")}


def empty_in_memory(version: int = FORMAT_VERSION) -> sqlite3.Connection:
    db = sqlite3.connect(":memory:", isolation_level=None)
    _upgrade(db, 0, version)
    return db


@cache
def _own_schema(version: int = FORMAT_VERSION) -> set[tuple[str, str, str, str | None]]:
    with closing(empty_in_memory(version)) as db:
        return _schema(db)


def own_names() -> set[str]:
    """Return the names of the tables, indexes and triggers, without any that an operator added."""
    return {name for name, *_ in _own_schema()}


def _has_older_format(db: sqlite3.Connection) -> bool:
    version = pragma(db, "user_version")
    names = own_names()
    schema = {entry for entry in _schema(db) if entry[0] in names}
    return 1 <= version < FORMAT_VERSION and schema == _own_schema(version)


def check_schema(db: sqlite3.Connection) -> None:
    """Raise `NewerFormat` or `Damaged` unless the file has the current format.

    Every new format changes the schema, so a higher version with the same schema means damage.
    """
    schema, version = _schema(db), pragma(db, "user_version")
    if version > FORMAT_VERSION and schema != _own_schema():
        raise NewerFormat(f"a newer version of raftq wrote it in format {version}")
    if version != FORMAT_VERSION or not schema >= _own_schema():  # Extra objects are allowed.
        raise Damaged("its schema or its format number has changed")


def _check_write_version(path: Path) -> None:
    """Raise `Damaged` if the header's write version exceeds 2, which makes the file read-only.

    No connection may be open, because closing the file releases this process's locks on it.
    """
    with path.open("rb") as file:
        if file.read(_WRITE_VERSION_OFFSET + 1)[_WRITE_VERSION_OFFSET:] > b"\x02":
            raise Damaged("its header forbids writing")


def row_bytes(table: str, row: str) -> str:
    """Return SQL for the estimated size of a row of a measured table."""
    lengths = (f" + ifnull(length({row}.{column}), 0)" for column in MEASURED_COLUMNS[table])
    return "".join([f"{ROW_BYTES}", *lengths])


def _upgrade(db: sqlite3.Connection, version: int, target: int = FORMAT_VERSION) -> None:
    """Upgrade a file from format `version`, which is 0 if it is empty, in one transaction."""
    script: list[str] = []
    for migration in _MIGRATIONS[version:target]:
        measured = [table for table in MEASURED_COLUMNS if f"CREATE TABLE {table} (" in migration]
        script += [migration, *map(_usage_triggers, measured)]
    if version == 0:
        status = encode(HistoryStatus(history_id=os.urandom(8).hex()))
        script.append(f"INSERT INTO status VALUES (x'{status.hex()}');")
    db.executescript(f"BEGIN; {' '.join(script)} PRAGMA user_version = {target}; COMMIT;")


def _usage_triggers(table: str) -> str:
    """Return the SQL for the triggers that keep a table's size up to date in `usage`."""
    new, old = row_bytes(table, "new"), row_bytes(table, "old")
    changes = {"INSERT": f"+ {new}", "DELETE": f"- ({old})", "UPDATE": f"+ {new} - ({old})"}
    triggers = [
        f"CREATE TRIGGER {table}_{event} AFTER {event} ON {table} BEGIN "
        f"UPDATE usage SET bytes = bytes {change} WHERE name = '{table}'; END;"
        for event, change in changes.items()
    ]
    return " ".join([f"INSERT INTO usage VALUES ('{table}', 0);", *triggers])


def open_for_reading(directory: Path) -> sqlite3.Connection:
    db = sqlite3.connect(directory / FILE_NAME, isolation_level=None)
    db.executescript("PRAGMA query_only = ON; PRAGMA temp_store = MEMORY;")
    return db


def set_aside(directory: Path) -> None:
    """Rename a damaged database, replacing the previous such one."""
    for suffix in ("-wal", "-shm"):
        (directory / f"{FILE_NAME}{suffix}").unlink(missing_ok=True)
    (directory / FILE_NAME).replace(directory / "damaged.sqlite")


def read_status(db: sqlite3.Connection) -> HistoryStatus:
    copies = [content for (content,) in db.execute("SELECT content FROM status")]
    if len(set(copies)) != 1:
        raise Damaged("the status is missing, or its copies differ")
    try:
        return msgspec.msgpack.decode(copies[0], type=HistoryStatus)
    except (msgspec.DecodeError, TypeError, UnicodeDecodeError) as error:
        raise Damaged(f"the status is malformed: {error}") from None


def write_status(db: sqlite3.Connection, status: HistoryStatus) -> None:
    """Store two copies, because a wrong `through` would make the history skip all new entries."""
    if db.execute("UPDATE status SET content = ?", (encode(status),)).rowcount == 1:
        db.execute("INSERT INTO status SELECT content FROM status")


def checksum(key: bytes, *parts: bytes | None) -> int:
    value = crc32(key)
    for part in parts:
        if part:
            value = crc32(part, value)
    return value


def scope_condition(scope: list[str], queue: str | None = None) -> tuple[str, list[str]]:
    """Return an SQL condition on the column `queue`, with its parameters."""
    patterns = " OR ".join(["queue GLOB ?"] * len(scope)) or "1"
    if queue is None:
        return f"({patterns})", scope
    return f"({patterns}) AND queue = ?", [*scope, queue]
