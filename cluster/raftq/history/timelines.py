"""Stores the events of timelines, and reads them with a task's children and its parent.

A row has the events that one log entry added to one task. The children and their parent are also
members of a workflow, whose rows supply their names and states. A *round* is the part of a task's
life since its last `run.again`, and a *spawn* is an event that started children.
"""

import sqlite3
from contextlib import closing
from itertools import chain
from typing import Any, Final, TypeGuard
from zlib import crc32

import msgspec
from msgspec import structs

from raftq.history.database import scope_condition
from raftq.history.messages import StoredRecord, TimelineEvents, encode
from raftq.history.workflows import decode_parents, starter_among
from raftq.protocol import limits
from raftq.protocol.history import RecordCall
from raftq.protocol.steps import NEEDS_PREFIX
from raftq.protocol.timeline import ChildrenStarted, Relative, RunEnded, TimelineEvent

decode_events: Final = msgspec.msgpack.Decoder(list[TimelineEvent]).decode
INSERT_ROW: Final = "INSERT OR IGNORE INTO timelines VALUES (?, ?, ?, ?, ?, ?)"
_EARLIER_ROWS: Final = (
    "SELECT events FROM timelines WHERE (id, sequence) = (?, ?) AND idx < ? ORDER BY idx DESC"
)
_ROWS_PER_PRUNING: Final = 256
_ROWS_PER_INSERT: Final = 16


def begins_round(event: TimelineEvent) -> TypeGuard[RunEnded]:
    return type(event) is RunEnded and event.end == "again"


def _needs_code(event: TimelineEvent) -> bool:
    return type(event) is RunEnded and event.wait.startswith(NEEDS_PREFIX)


def add(db: sqlite3.Connection, changes: list[TimelineEvents], index: int, at_ms: int) -> None:
    """Add the rows of an entry. They share statements, which the table's trigger makes costly."""
    rows = [
        (change.task_id, change.sequence, change.queue, index, at_ms, encode(change.events))
        for change in changes
        if not (_needs_code(change.events[0]) and _continues_wait(db, change, index))
    ]
    for start in range(0, len(rows), _ROWS_PER_INSERT):
        part = rows[start : start + _ROWS_PER_INSERT]
        db.execute(INSERT_ROW + ", (?, ?, ?, ?, ?, ?)" * (len(part) - 1), [*chain(*part)])
    for task_id, sequence, _, _, _, stored in rows:
        if not crc32(stored) % _ROWS_PER_PRUNING:  # The checksum saves a counter for each task.
            _prune(db, task_id, sequence)


def _continues_wait(db: sqlite3.Connection, change: TimelineEvents, index: int) -> bool:
    """Workers may leave a task to newer code every minute for days, which is all one wait."""
    key = change.task_id, change.sequence, index
    latest = db.execute(f"{_EARLIER_ROWS} LIMIT 1", key).fetchone()
    return len(change.events) == 1 and bool(latest) and _needs_code(decode_events(latest[0])[-1])


def drop_before(db: sqlite3.Connection, task_id: bytes, sequence: int, index: int) -> None:
    """Remove the rows before a new round, so that an endless task stays small."""
    key = task_id, sequence, index
    db.execute("DELETE FROM timelines WHERE (id, sequence) = (?, ?) AND idx < ?", key)


def _prune(db: sqlite3.Connection, task_id: bytes, sequence: int) -> None:
    """Delete a task's oldest rows beyond the event limit, unless they start children or a round.

    One event more than the limit stays, from which a read knows that earlier ones are missing.
    """
    newer_event_count = 0
    excess_rowids: list[tuple[int]] = []
    for rowid, encoded in db.execute(
        "SELECT rowid, events FROM timelines WHERE (id, sequence) = (?, ?) ORDER BY idx DESC",
        (task_id, sequence),
    ):
        events = decode_events(encoded)
        prunable = [x for x in events if not isinstance(x, ChildrenStarted) and not begins_round(x)]
        if newer_event_count > limits.TIMELINE_EVENTS_MAX and len(prunable) == len(events):
            excess_rowids.append((rowid,))
        newer_event_count += len(prunable)
    db.executemany("DELETE FROM timelines WHERE rowid = ?", excess_rowids)


def run_ms_before_waits(db: sqlite3.Connection, task_id: bytes, sequence: int, index: int) -> int:
    """Add up the earlier runs, each ended by a wait, of the attempt that ends at a log index."""
    total_ms = 0
    with closing(db.execute(_EARLIER_ROWS, (task_id, sequence, index))) as rows:
        for event in (x for (stored,) in rows for x in reversed(decode_events(stored))):
            if not isinstance(event, RunEnded) or event.end == "requeued":
                continue
            if not event.wait:  # This is the end of the previous attempt or round.
                break
            total_ms += max(event.ended_at_ms - event.began_at_ms, 0)
    return total_ms


def with_timeline(db: sqlite3.Connection, call: RecordCall, record: StoredRecord) -> StoredRecord:
    """Add the events, children and parent of the newest task with an id, within `call.scope`."""
    (sequence,) = db.execute(
        "SELECT max(sequence) FROM (SELECT max(sequence) AS sequence FROM timelines WHERE id = ? "
        "UNION ALL SELECT max(sequence) FROM members WHERE id = ?)",
        (call.task_id, call.task_id),
    ).fetchone()
    if sequence is None:
        return record
    events, spawns, is_cut = _events(db, call.task_id, sequence)
    children: list[Relative] = []
    missing = 0  # A child is missing if it has no row or is over the limit, not if out of scope.
    for spawn in spawns:
        sequences = spawn.sequences[: limits.CHILDREN_COUNTED_MAX - len(children)]
        children += _relatives(db, sequences, call.scope, spawn.step)
        (known,) = db.execute(f"SELECT count(*) FROM members WHERE {_among(sequences)}").fetchone()
        missing += len(spawn.sequences) - known
    row = db.execute("SELECT parents FROM members WHERE sequence = ?", (sequence,)).fetchone()
    parent_sequence = row and starter_among(decode_parents(row[0]))
    parents = _relatives(db, [parent_sequence], call.scope) if parent_sequence else []
    return structs.replace(
        record,
        timeline_sequence=sequence,
        events=events,
        children=children,
        started_by=parents[0] if parents else None,
        is_cut=is_cut,
        missing_children=missing,
    )


def _events(
    db: sqlite3.Connection, task_id: bytes, sequence: int
) -> tuple[list[TimelineEvent], list[ChildrenStarted], bool]:
    """Return the current round's newest events, its spawns, and whether the limit cut events."""
    events: list[TimelineEvent] = []
    spawns: list[ChildrenStarted] = []
    is_cut = False
    for (stored,) in db.execute(
        "SELECT events FROM timelines WHERE (id, sequence) = (?, ?) ORDER BY idx DESC",
        (task_id, sequence),
    ):
        for event in reversed(decode_events(stored)):
            if isinstance(event, ChildrenStarted):
                spawns.append(event)
            elif len(events) < limits.TIMELINE_EVENTS_MAX or begins_round(event):
                events.append(event)
            else:
                is_cut = True
            if begins_round(event):  # Any older rows are past rounds, copied from another node.
                return events[::-1], spawns[::-1], is_cut
    return events[::-1], spawns[::-1], is_cut


def _among(sequences: list[int]) -> str:
    return f"sequence IN ({', '.join(map(str, sequences))})"


def _relatives(
    db: sqlite3.Connection, sequences: list[int], scope: list[str], step: str = ""
) -> list[Relative]:
    """Return members of workflows. The state is empty if only the state machine can know it."""
    condition, queues = scope_condition(scope)
    rows: list[Any] = db.execute(
        "SELECT members.id, name, queue, state, members.enqueued, finished, "
        f"ifnull(substr(call, 1, {limits.LISTED_CALL_CHARACTERS_MAX}), '') "
        f"FROM members LEFT JOIN tasks USING (sequence) WHERE {condition} "
        f"AND {_among(sequences)} ORDER BY sequence",
        queues,
    ).fetchall()
    return [Relative(*row, step) for row in rows]  # type: ignore[call-arg]
