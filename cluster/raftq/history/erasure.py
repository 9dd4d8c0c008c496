"""Removes an erased task's text from rows other than its own, and tracks the need for a scrub.

A *scrub* overwrites the deleted bytes in the files. Its row in `notes` is "begun" or "ended", and
each erasure deletes that row. A row of `errors` is a group of similar errors with its latest task.
"""

import re
import sqlite3
from typing import Final

from msgspec import structs

from raftq.history.database import checksum
from raftq.history.messages import encode
from raftq.presentation.error_groups import error_group, error_message
from raftq.protocol.replies import TaskStatus

_WITHOUT_MESSAGE: Final = re.compile(r".*:\d+ in |(?:lease ran out|failed)$")
"""Matches a group that is named after a place in the code, or after how the attempt ended."""
_NEARBY_ATTEMPTS: Final = 1_000
_SCRUB: Final = "scrub"
"""The topic of a note that a scrub writes and an erasure deletes."""


def quotes_message(group: str) -> bool:
    """Return whether the name of a group of errors contains a part of their message."""
    return _WITHOUT_MESSAGE.match(group) is None


def leave_error_groups(db: sqlite3.Connection, task_id: bytes) -> None:
    """Remove a task's text from the groups of errors. Call this before its attempts are deleted.

    A group stores the id and error of its latest task. If its name quotes the erased message,
    another task of the group becomes the latest, or else the group is deleted. A group with a
    different latest task is unchanged, because that task has the same message anyway.
    """
    last_attempt = "SELECT ifnull(max(rowid), 0) FROM attempts WHERE id = ?"
    (last_rowid,) = db.execute(last_attempt, (task_id,)).fetchone()
    # A replacement is searched for only near the task's own last attempt.
    nearby_rowids = (last_rowid - _NEARBY_ATTEMPTS, last_rowid + _NEARBY_ATTEMPTS)
    set_latest = "UPDATE errors SET last_task = ?, last_error = ? WHERE rowid = ?"
    for group_rowid, group, queue, error_count, first_ms, last_ms in db.execute(
        "SELECT rowid, error_group, queue, count, first, last FROM errors WHERE last_task = ?",
        (task_id,),
    ).fetchall():
        if not quotes_message(group):  # Only `last_error` has the task's text, so it is cleared.
            db.execute(set_latest, (task_id, "", group_rowid))
            continue
        other_failures = db.execute(
            "SELECT id, ifnull(error, reported_error), ifnull(how, 'failed') FROM attempts "
            "WHERE rowid BETWEEN ? AND ? AND id != ? AND queue = ? AND at BETWEEN ? AND ? "
            "AND ifnull(error, reported_error) != '' ORDER BY token DESC",
            (*nearby_rowids, task_id, queue, first_ms, last_ms),
        ).fetchall()
        has_other_errors = error_count > 1
        if has_other_errors and (replacement := _first_in_group(other_failures, group)):
            other_id, message = replacement
            db.execute(set_latest, (other_id, message, group_rowid))
        else:
            db.execute("DELETE FROM errors WHERE rowid = ?", (group_rowid,))


def _first_in_group(failures: list[tuple[bytes, str, str]], group: str) -> tuple[bytes, str] | None:
    """Return the task id and message of the first failed attempt in a group of errors, if any."""
    for task_id, error, end in failures:
        if error_group(error, end) == group:
            return task_id, error_message(error)
    return None


def without_cause(status: TaskStatus, result: bytes | None) -> tuple[bytes, int]:
    """Return the details and checksum of a cancelled task, without the error that cancelled it."""
    assert status.cause is not None
    details = encode(structs.replace(status, cause=structs.replace(status.cause, error="")))
    return details, checksum(status.id, result, details)


def request_scrub(db: sqlite3.Connection) -> None:
    db.execute("DELETE FROM notes WHERE topic = ?", (_SCRUB,))


def needs_scrub(db: sqlite3.Connection) -> bool:
    """Return whether a task has been erased since the last complete scrub began."""
    query = (
        "SELECT 1 FROM erasures WHERE NOT EXISTS "
        "(SELECT 1 FROM notes WHERE topic = ? AND content = ?) LIMIT 1"
    )
    return db.execute(query, (_SCRUB, b"ended")).fetchone() is not None


def begin_scrub(db: sqlite3.Connection) -> None:
    """Note the start of a scrub, and delete error groups whose names still quote an erased task."""
    # An erasure by an older version cleared `last_error`, but left the message in the group's name.
    for rowid, group in db.execute(
        "SELECT errors.rowid, error_group FROM errors JOIN erasures ON id = last_task "
        "WHERE last <= erasures.at AND last_error = ''"
    ).fetchall():
        if quotes_message(group):
            db.execute("DELETE FROM errors WHERE rowid = ?", (rowid,))
    request_scrub(db)  # This only deletes the previous note, which the next line replaces.
    db.execute("INSERT INTO notes VALUES (?, ?)", (_SCRUB, b"begun"))


def end_scrub(db: sqlite3.Connection) -> None:
    db.execute("UPDATE notes SET content = ? WHERE topic = ?", (b"ended", _SCRUB))
