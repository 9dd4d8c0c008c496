"""Turns the changes of log entries into rows. One `Writer` serves one transaction."""

import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any, Final

import msgspec

from raftq.history import blocks, call_columns, erasure, feeds, task_rows, timelines, workflows
from raftq.history.database import ROW_BYTES, Damaged, checksum, read_status
from raftq.history.messages import (
    EntryChanges,
    Erasure,
    FailedAttempt,
    FeedChunks,
    OutcomeRow,
    Outcomes,
    Reports,
    Result,
    Shared,
    Tick,
    TimelineEvents,
    WorkflowMember,
)
from raftq.history.statistics import Tally
from raftq.history.task_rows import StoredTask, decode_status
from raftq.presentation.error_groups import error_group, error_message
from raftq.presentation.summaries import CallSummary, summary_of
from raftq.protocol import limits
from raftq.protocol.feeds import FeedChunk
from raftq.protocol.history import AttemptReport

TASK_BYTES: Final = (
    f"{ROW_BYTES} + length(call) + ifnull(length(result), 0) + ifnull(length(details), 0)"
)
"""The estimated size of a task's row, in SQL."""
_LATE_REPORT_MS: Final = 7 * limits.DAY_MS
"""Celery may ack a task before it runs, so its report can arrive long after an erasure."""


class Writer:
    """Writes changes in log order. Call `finish` before the commit.

    Args:
        has_gaps: Whether earlier entries are missing, whose rows may still arrive from a peer.
    """

    def __init__(self, db: sqlite3.Connection, *, has_gaps: bool) -> None:
        self._db = db
        self._has_gaps = has_gaps
        self._tally = Tally(db)
        self._kinds: dict[tuple[str, str, str], int] = {}
        self._growth = Counter[int]()
        self._minutes: dict[int, tuple[int, int, int, int]] = {}
        self._outcomes: defaultdict[tuple[Shared, int], list[OutcomeRow]] = defaultdict(list)
        """The tasks that are not inserted yet, by their shared fields and their second."""
        self._feeds: dict[feeds.FeedKey, list[FeedChunk]] = {}
        self._feeds_at_ms = 0

    def add(self, entry: EntryChanges) -> None:
        index, at_ms = entry.index, entry.at_ms
        if timed := [change for change in entry.changes if type(change) is TimelineEvents]:
            timelines.add(self._db, timed, index, at_ms)
        for change in entry.changes:
            match change:
                case TimelineEvents():
                    self._end_rounds(change, index)
                case Outcomes():
                    for shared, rows in change.groups.items():
                        self._outcomes[shared, at_ms // 1_000] += rows
                case FailedAttempt():
                    self._add_attempt(change, index)
                case WorkflowMember():
                    workflows.add_member(self._db, change, index, index)
                    if change.state == "done":  # Its worker may have reported a failure.
                        blocks.unpack(self._db, change.task_id)
                        self.copy_outcomes([change.sequence])
                case Tick():
                    self._db.execute(
                        "INSERT OR IGNORE INTO ticks (sequence, id, queue, schedule, at, created, "
                        "idx, state, finished, error) VALUES (?, ?, ?, ?, ?, ?, ?, '', 0, '')",
                        (*msgspec.structs.astuple(change), index, index),
                    )
                case Reports():
                    self._insert_tasks()
                    for item in change.items:
                        self._add_report(item, index, at_ms)
                case Result():
                    self._add_result(change, index, at_ms)
                case FeedChunks():
                    self._feeds_at_ms = at_ms
                    for emitted in change.items:
                        key = feeds.FeedKey(emitted.task_id, emitted.sequence, emitted.queue)
                        self._feeds.setdefault(key, []).append(emitted.chunk)
                case Erasure():
                    self.erase(change.task_id, index, at_ms)

    def finish(self) -> None:
        self._insert_feeds()
        self._insert_tasks()
        self._tally.write()
        self._db.executemany(
            "UPDATE kinds SET bytes = bytes + ? WHERE kind = ?",
            [(size, kind) for kind, size in self._growth.items()],
        )
        self._db.executemany(
            "INSERT INTO minutes VALUES (?, ?, ?, ?, ?) ON CONFLICT (at) DO UPDATE SET "
            "first_idx = min(first_idx, excluded.first_idx), "
            "last_idx = max(last_idx, excluded.last_idx), "
            "first_sequence = min(first_sequence, excluded.first_sequence), "
            "last_sequence = max(last_sequence, excluded.last_sequence)",
            [(at_ms, *bounds) for at_ms, bounds in self._minutes.items()],
        )

    def _insert_feeds(self) -> None:
        if self._feeds:
            feeds.add(self._db, self._feeds, self._feeds_at_ms)
            self._feeds = {}

    # ------------------------------------------------------------ tasks

    def kind(self, name: str | None, queue: str, state: str, growth_bytes: int) -> int:
        """Return the number of a kind of task, and add to its size."""
        key = (name or "", queue, state)
        if key not in self._kinds:
            select = "SELECT kind FROM kinds WHERE name = ? AND queue = ? AND state = ?"
            if self._db.execute(select, key).fetchone() is None:
                self._db.execute("INSERT INTO kinds (name, queue, state) VALUES (?, ?, ?)", key)
            (self._kinds[key],) = self._db.execute(select, key).fetchone()
        kind = self._kinds[key]
        self._growth[kind] += growth_bytes
        return kind

    def add_to_minute(self, at_ms: int, index: int, first: int, last: int) -> None:
        minute = at_ms - at_ms % limits.MINUTE_MS
        old = self._minutes.get(minute, (index, index, first, last))
        bounds = min(old[0], index), max(old[1], index), min(old[2], first), max(old[3], last)
        self._minutes[minute] = bounds

    def _add_outcomes(self, shared: Shared, rows: list[OutcomeRow]) -> list[StoredTask]:
        """Count tasks and store them in blocks. Return those that need rows instead."""
        is_done = shared.state == "done"
        new_blocks, rest = blocks.split(self._db, rows) if is_done else ([], rows)
        tasks = _as_rows(shared, rest, _summaries(shared, rest))
        for block in new_blocks:
            tasks += self._add_block(shared, block)
        sequences, at_ms = [row.sequence for row in rows], rows[0].at_ms
        first, last = min(sequences), max(sequences)
        for index in (rows[0].index, rows[-1].index):
            self.add_to_minute(at_ms, index, first, last)
        if is_done:
            counts = self._tally.counts(at_ms, shared.name, shared.queue)
            counts.runs += len(rows)
            counts.add_waits([row.began_at_ms - row.due_at_ms for row in rows])
            # Celery may ack a task before it runs it.
            if foreign := {task.sequence for task in tasks if task.own_id is not None}:
                rows = [row for row in rows if row.sequence not in foreign]
            # Only a task that was due after its enqueue can have been suspended.
            counts.add_times(
                [
                    row.at_ms
                    - row.began_at_ms
                    + (self._earlier_ms(row) if row.due_at_ms > row.enqueued_at_ms else 0)
                    for row in rows
                ]
            )
        return tasks

    def _earlier_ms(self, row: OutcomeRow) -> int:
        return timelines.run_ms_before_waits(self._db, row.id, row.sequence, row.index)

    def _add_block(self, shared: Shared, block: blocks.NewBlock) -> list[StoredTask]:
        """Try to store tasks packed in one block. Return the tasks that need rows: all or none."""
        if block.overlaps_too_many(self._db):
            return _as_rows(shared, block.rows, _summaries(shared, block.rows))
        calls = call_columns.from_payloads(block.calls) if shared.is_call else None
        if calls is None:  # The payloads are not simple calls with the same parameters.
            summaries = _summaries(shared, block.rows)
            # An id from Celery or Dramatiq needs an index, which only rows have.
            if any(own_id is not None for _, own_id, _ in summaries):
                return _as_rows(shared, block.rows, summaries)
            calls = call_columns.from_summaries(summaries)
        kind = self.kind(shared.name, shared.queue, shared.state, growth_bytes=0)
        self._growth[kind] += block.insert(self._db, kind, shared, calls)
        return []

    def add_rows(self, tasks: list[StoredTask]) -> None:
        kinds = [self.kind(task.name, task.queue, task.state, task.size_bytes()) for task in tasks]
        task_rows.insert(self._db, kinds, tasks)
        self.copy_outcomes([task.sequence for task in tasks])

    def _insert_tasks(self) -> None:
        tasks: list[StoredTask] = []
        for (shared, _), rows in self._outcomes.items():
            tasks += self._add_outcomes(shared, rows)
        self._outcomes.clear()
        if tasks:
            self.add_rows(tasks)
            self.apply_reported_errors(task.sequence for task in tasks if task.own_id is not None)

    def copy_outcomes(self, sequences: Sequence[int]) -> None:
        """Copy outcomes to workflow `members` and schedule `ticks`, which may outlive the tasks."""
        db, bounds = self._db, (min(sequences), max(sequences))
        outcome = "FROM tasks JOIN kinds USING (kind) WHERE sequence = :sequence"
        for table, columns, values in (
            # `idx` is the log index of the last change. A task may join a workflow after it ends.
            ("members", "idx, state", "max(idx, created), state"),
            ("ticks", "idx, state, finished, error", "idx, state, finished, ifnull(error, '')"),
        ):
            exists = f"SELECT 1 FROM {table} WHERE sequence BETWEEN ? AND ? LIMIT 1"
            if db.execute(exists, bounds).fetchone():  # One lookup can save an update per task.
                db.executemany(
                    f"UPDATE {table} SET ({columns}) = (SELECT {values} {outcome}) "
                    f"WHERE sequence = :sequence AND EXISTS (SELECT 1 {outcome})",
                    [{"sequence": sequence} for sequence in sequences],
                )

    def apply_reported_errors(self, sequences: Iterable[int]) -> None:
        """Show done tasks as failed if their workers reported an exception."""
        for sequence in sequences:
            for name, queue, error, size in self._db.execute(
                f"SELECT name, kinds.queue, reported_error, {TASK_BYTES} FROM tasks "
                "JOIN kinds USING (kind) JOIN attempts USING (id, token, queue) "
                "WHERE sequence = ? AND state = 'done' AND reported_error != ''",
                (sequence,),
            ).fetchall():
                self.kind(name, queue, "done", -size)
                kind = self.kind(name, queue, "failed", size)
                self._db.execute(
                    "UPDATE tasks SET kind = ?, error = ?, error_group = ? WHERE sequence = ?",
                    (kind, error_message(error), error_group(error), sequence),
                )
                self.copy_outcomes([sequence])

    def erase(self, task_id: bytes, index: int, at_ms: int) -> None:
        self._insert_feeds()
        self._insert_tasks()
        db = self._db
        blocks.unpack(db, task_id)
        db.execute("INSERT OR REPLACE INTO erasures VALUES (?, ?, ?)", (task_id, index, at_ms))
        rows = db.execute(
            f"SELECT sequence, kind, {TASK_BYTES}, details FROM tasks WHERE id = ? AND idx <= ?",
            (task_id, index),  # An erasure from a peer may be older than a reuse of the id.
        ).fetchall()
        for sequence, kind, size, _ in rows:
            self._growth[kind] -= size
            db.execute("DELETE FROM tasks WHERE sequence = ?", (sequence,))
        db.execute("UPDATE ticks SET error = '' WHERE id = ? AND created <= ?", (task_id, index))
        db.execute("DELETE FROM feeds WHERE id = ? AND created <= ?", (task_id, index))
        db.execute("DELETE FROM timelines WHERE id = ? AND idx <= ?", (task_id, index))
        erasure.leave_error_groups(db, task_id)
        db.execute(  # A row without a number is a report, which may have followed the erasure.
            "DELETE FROM attempts WHERE id = ? AND (created <= ? OR number ISNULL AND at < ?)",
            (task_id, index, at_ms + _LATE_REPORT_MS),
        )
        has_failed = any(details and decode_status(details).history for *_, details in rows)
        if has_failed or not rows:
            # The size limit can remove a workflow and keep its tasks.
            is_whole = not self._has_gaps and not read_status(db).trimmed_until_ms
            self._erase_as_cause(task_id, index, is_workflow_known=has_failed and is_whole)
        erasure.request_scrub(db)

    def _erase_as_cause(self, task_id: bytes, index: int, *, is_workflow_known: bool) -> None:
        """Remove the copies of a task's error from the tasks that its failure has cancelled."""
        candidates = (  # If rows of its workflow may be missing, all cancelled tasks are searched.
            "sequence IN (SELECT sequence FROM members WHERE workflow IN "
            "(SELECT workflow FROM members WHERE id = :id))"
            if is_workflow_known
            else "kind IN (SELECT kind FROM kinds WHERE state = 'cancelled')"
        )
        for sequence, kind, id_, crc, details, result in self._db.execute(
            f"SELECT sequence, kind, id, crc, details, result FROM tasks WHERE {candidates} "
            "AND idx <= :index AND instr(details, :id)",
            {"id": task_id, "index": index},
        ).fetchall():
            if checksum(id_, result, details) != crc:  # A new checksum would hide the damage.
                raise Damaged(f"task number {sequence} does not match its checksum")
            status = decode_status(details)
            if status.cause is not None and status.cause.id == task_id:
                new_details, crc = erasure.without_cause(status, result)
                self._growth[kind] += len(new_details) - len(details)
                update = "UPDATE tasks SET details = ?, crc = ? WHERE sequence = ?"
                self._db.execute(update, (new_details, crc, sequence))

    def is_erased(self, task_id: bytes, index: int) -> bool:
        """Return whether a task was erased after a log index."""
        query = "SELECT 1 FROM erasures WHERE id = ? AND idx > ?"
        return self._db.execute(query, (task_id, index)).fetchone() is not None

    def is_about_erased(self, task_id: bytes, at_ms: int) -> bool:
        """Return whether a report from a time is about an erased task, not a reuse of its id."""
        query = "SELECT 1 FROM erasures WHERE id = ? AND at > ?"
        return self._db.execute(query, (task_id, at_ms - _LATE_REPORT_MS)).fetchone() is not None

    # ------------------------------------------------------------ attempts and results

    def _add_attempt(self, failed: FailedAttempt, index: int) -> None:
        attempt, at_ms = failed.attempt, failed.attempt.ended_at_ms
        key = (failed.task_id, failed.token, failed.queue, index, index, at_ms)
        self.merge_attempt((*key, *msgspec.structs.astuple(attempt), None, None, None))
        if attempt.end != "cancelled":
            counts = self._tally.counts(at_ms, failed.name, failed.queue)
            counts.runs += 1
            counts.add_waits([attempt.began_at_ms - failed.due_at_ms])
            task = failed.task_id, failed.sequence
            earlier_ms = timelines.run_ms_before_waits(self._db, *task, index)
            counts.add_times([at_ms - attempt.began_at_ms + earlier_ms])
            self._tally.add_error(
                at_ms, failed.name, failed.queue, failed.task_id, attempt.error, attempt.end
            )

    def _end_rounds(self, change: TimelineEvents, index: int) -> None:
        """Count each `again` of a looping task as a success, and drop the timeline before it."""
        for run in filter(timelines.begins_round, change.events):
            task_key = change.task_id, change.sequence
            earlier_runs_ms = timelines.run_ms_before_waits(self._db, *task_key, index)
            timelines.drop_before(self._db, *task_key, index)
            counts = self._tally.counts(run.ended_at_ms, change.name, change.queue)
            counts.runs += 1
            counts.add_waits([run.began_at_ms - run.due_at_ms])
            counts.add_times([run.ended_at_ms - run.began_at_ms + earlier_runs_ms])

    def _add_report(self, report: AttemptReport, index: int, at_ms: int) -> None:
        key = (report.task_id, report.token, report.queue)
        query = (
            "SELECT 1 FROM attempts WHERE (id, token, queue) = (?, ?, ?) AND reported_log NOTNULL"
        )
        if self.is_about_erased(report.task_id, at_ms) or self._db.execute(query, key).fetchone():
            return
        error = "" if report.run_ms is None else report.error
        self.merge_attempt(
            (*key, index, index, at_ms, *[None] * 6, report.run_ms, error, report.log)
        )
        if report.run_ms is not None:
            self._tally.counts(at_ms, report.name, report.queue).add_times([report.run_ms])
        if error:
            self._tally.add_error(at_ms, report.name, report.queue, report.task_id, error, "failed")
            self.apply_reported_errors(self.sequences_of(report.task_id))

    def sequences_of(self, task_id: bytes) -> list[int]:
        rows = self._db.execute("SELECT sequence FROM tasks WHERE id = ?", (task_id,))
        return [sequence for (sequence,) in rows]

    def merge_attempt(self, row: Sequence[Any]) -> None:
        """Add an attempt, or fill in the columns that it lacks."""
        blocks.unpack(self._db, row[0])
        columns = "number worker began ended how error reported_ms reported_error reported_log"
        missing = ", ".join(f"{name} = ifnull({name}, excluded.{name})" for name in columns.split())
        self._db.execute(
            f"INSERT INTO attempts VALUES ({', '.join('?' * len(row))}) "
            "ON CONFLICT (id, token, queue) DO UPDATE SET "
            f"created = min(created, excluded.created), idx = max(idx, excluded.idx), {missing}",
            row,
        )

    def _add_result(self, result: Result, index: int, at_ms: int) -> None:
        """Store a result, or the fact that it is gone, which a peer with a gap needs to know."""
        key = result.key
        if result.value is not None:
            crc = checksum(key.encode(), result.value)
            row = (key, index, result.ends_at_ms, crc, result.value)
            self._db.execute("INSERT OR REPLACE INTO results VALUES (?, ?, ?, ?, ?)", row)
            return
        update = "UPDATE results SET idx = ?, crc = 0, value = NULL WHERE key = ?"
        if not self._db.execute(update, (index, key)).rowcount and self._has_gaps:
            removal = (key, index, at_ms + limits.DAY_MS)
            self._db.execute("INSERT INTO results VALUES (?, ?, ?, 0, NULL)", removal)


def _summaries(shared: Shared, rows: list[OutcomeRow]) -> list[CallSummary]:
    """Return each task's displayed call. A raw payload shown as `<…>` gets the task's name too."""
    summaries = [summary_of(row.call) if isinstance(row.call, bytes) else row.call for row in rows]
    if shared.is_call or not shared.name:
        return summaries
    return [
        (f"{shared.name} {text}" if text.startswith("<") else text, own_id, names)
        for text, own_id, names in summaries
    ]


def _as_rows(shared: Shared, rows: list[OutcomeRow], calls: list[CallSummary]) -> list[StoredTask]:
    return [*map(task_rows.from_outcome, repeat(shared), rows, calls)]
