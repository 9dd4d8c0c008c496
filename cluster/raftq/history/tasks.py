"""Finds finished tasks: by id, and by a search."""

import sqlite3
import time
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import islice, starmap
from operator import attrgetter
from typing import Final
from uuid import UUID

from msgspec import structs

from raftq.history import blocks
from raftq.history.blocks import Selection
from raftq.history.database import Damaged, checksum, scope_condition
from raftq.history.messages import GetOutcome, GetResults, ReportedLoss, StoredRecord, StoredResult
from raftq.history.prefilter import text_condition
from raftq.history.task_rows import TASK_COLUMNS, StoredTask
from raftq.history.workflows import NEWEST, workflow_of
from raftq.protocol import limits
from raftq.protocol.history import (
    AttemptRecord,
    Coverage,
    RecordCall,
    SearchCall,
    SearchPage,
    ShownState,
    TaskSummary,
)
from raftq.protocol.options import TaskFilter
from raftq.protocol.replies import TaskStatus
from raftq.protocol.search.criteria import keys_of, matches_fields
from raftq.protocol.search.query import NAMES_SEPARATOR, TextQuery
from raftq.protocol.wire import lost_data

_FROM: Final = "FROM tasks CROSS JOIN kinds USING (kind)"
_SEARCH_SECONDS: Final = 0.5
_WINDOW: Final = 50_000
"""The sequence numbers that one statement of a search covers."""
_INDEXED_KINDS_MAX: Final = 200
_CANDIDATES_MAX: Final = 1_000
"""The rows that one statement returns for the exact check of a search's text."""
_LOSS_REPORTS_MAX: Final = 100
"""The newest reports of a task from which its notices about lost data are read."""


_by_sequence: Final = attrgetter("sequence")


def outcome(db: sqlite3.Connection, request: GetOutcome) -> TaskStatus | None:
    _, status, until_ms = _finished(db, request.task_id) or (None, None, 0)
    if status is None or until_ms <= request.now_ms:
        return None
    latest = status.feed_latest if request.with_feed_latest else []
    return structs.replace(
        status, steps=[], failed_steps=[], divergence="", feed_latest=latest, code=None
    )


def _finished(db: sqlite3.Connection, task_id: bytes) -> tuple[TaskSummary, TaskStatus, int] | None:
    """Return the newest task with an id, its status and the end of its result TTL."""
    select = f"SELECT {TASK_COLUMNS} {_FROM} WHERE id = ? ORDER BY sequence DESC LIMIT 1"
    rows = [*starmap(StoredTask, db.execute(select, (task_id,))), *blocks.with_id(db, task_id)]
    if not rows:
        return None
    row = max(rows, key=_by_sequence)
    if checksum(task_id, row.result, row.details) != row.crc:
        raise Damaged(f"the row of task {UUID(bytes=task_id)} does not match its checksum")
    status = row.status()
    errors = [attempt.error for attempt in status.history if attempt.error]
    status = structs.replace(status, result=row.result, errors=errors)
    return _summary(row), status, row.result_until


def _summary(row: StoredTask) -> TaskSummary:
    try:
        state = ShownState(row.state)
    except ValueError as error:
        raise Damaged(str(error)) from None
    return TaskSummary(
        *(row.id, row.sequence, row.name or None, row.queue, state, row.call, row.attempts),
        *(row.enqueued, row.began or None, row.finished, row.worker or None),
        *(row.error or "", row.own_id),
    )


def record(db: sqlite3.Connection, call: RecordCall) -> StoredRecord:
    """Read a task's record. The caller checks that the token may see the task."""
    task, status, _ = _finished(db, call.task_id) or (None, None, 0)
    attempts: list[AttemptRecord] = []
    reported: tuple[int | None, str, str] = (None, "", "")
    for token, queue, number, worker, began, ended, how, error, *report in db.execute(
        "SELECT token, queue, number, worker, began, ended, how, error, reported_ms, "
        "ifnull(reported_error, ''), ifnull(reported_log, '') FROM attempts WHERE id = ? "
        f"AND (number NOTNULL OR token = ?) ORDER BY token DESC LIMIT {limits.ATTEMPTS_MAX_LIMIT}",
        (call.task_id, status and status.token),
    ):
        _, lines = lost_data.split(report[2])
        if number is not None:
            attempts.append(AttemptRecord(number, worker, began, ended, how, error, lines))
        elif status is not None and (token, queue) == (status.token, status.queue):
            reported = (report[0], report[1], lines)
    attempts.reverse()
    if task is not None and task.state in (ShownState.DONE, ShownState.FAILED):
        (run_ms, error, log), began = reported, task.started_at_ms or 0
        ended = task.finished_at_ms if run_ms is None else began + run_ms
        worker = task.worker or ""
        attempts.append(AttemptRecord(task.attempts, worker, began, ended, task.state, error, log))
    schedule = db.execute("SELECT schedule FROM ticks WHERE id = ?", (call.task_id,)).fetchone()
    workflow = workflow_of(db, call.task_id, call.scope)
    losses = _losses(db, call.task_id)
    return StoredRecord(
        task, status, attempts, workflow, schedule and schedule[0], lost_data=losses
    )


def _losses(db: sqlite3.Connection, task_id: bytes) -> list[ReportedLoss]:
    """Return the distinct notices of all runs, even those that ended in a wait, oldest first."""
    rows = db.execute(
        "SELECT queue, at, reported_log FROM attempts WHERE id = ? AND reported_log GLOB ? "
        f"ORDER BY token DESC LIMIT {_LOSS_REPORTS_MAX}",
        (task_id, f"{lost_data.PREFIX}*"),
    ).fetchall()
    latest = {
        (queue, notice): ReportedLoss(queue, notice, at_ms)
        for queue, at_ms, log in reversed(rows)
        for notice in lost_data.split(log)[0]
    }
    return list(latest.values())


def results(db: sqlite3.Connection, request: GetResults) -> list[StoredResult]:
    stored: list[StoredResult] = []
    bytes_left = limits.LEASE_REPLY_BYTES_MAX
    for key in request.keys:
        row = db.execute("SELECT idx, value, ends, crc FROM results WHERE key = ?", (key,))
        index, value, ends_at_ms, crc = row.fetchone() or (0, None, 0, 0)
        if value is not None and checksum(key.encode(), value) != crc:
            raise Damaged(f"the result {key!r} does not match its checksum")
        stored.append(StoredResult(index, value, ends_at_ms))
        bytes_left -= len(value or b"")
        if bytes_left < 0:
            break
    return stored


def search(db: sqlite3.Connection, call: SearchCall) -> SearchPage:
    """Search windows of sequence numbers, downwards, until the page is full or time is up."""
    before, query = call.before or NEWEST, TextQuery(call.text)
    if call.more is not None and (call.more.signal is not None or call.more.is_waiting):
        return SearchPage([], None, Coverage())
    if (by_id := _search_by_id(db, call, query, before)) or call.task_ids:
        return _page(by_id, call.count_max)
    selection = _selection(db, call)
    condition, parameters = _condition(call, selection)
    of_blocks = _block_selection(call, selection)
    prefilter, needles = text_condition(db, query)
    lowest, highest = db.execute(
        "SELECT min(first_sequence), max(last_sequence) FROM minutes WHERE at > ? AND at <= ?",
        (call.since_ms - limits.MINUTE_MS, call.until_ms or NEWEST),
    ).fetchone()
    if highest and call.until_ms:
        highest = _last_enqueued_by(db, call.until_ms, highest)
    before = min(before, (highest or 0) + 1)
    matches: list[TaskSummary] = []
    ends_at = time.monotonic() + _SEARCH_SECONDS
    while len(matches) <= call.count_max:
        (top,) = db.execute(
            "SELECT max(sequence) FROM tasks WHERE sequence < ?", (before,)
        ).fetchone()
        top = max(top or 0, blocks.last_below(db, before))
        if not top or top < lowest:
            break
        # Matches are returned early, because the next ones may be far away.
        if time.monotonic() >= ends_at - (0.8 * _SEARCH_SECONDS if matches else 0):
            return SearchPage(matches, before, Coverage())
        before = max(top - _WINDOW, lowest)
        missing = call.count_max + 1 - len(matches)
        limit = _CANDIDATES_MAX if query.terms or call.more else missing
        packed = [*islice(blocks.descending(db, before, top, of_blocks, query), limit)]
        if len(packed) == limit:
            before = packed[-1].sequence
        rows = db.execute(
            f"SELECT sequence, call, name, keys, error, worker {_FROM} "
            f"WHERE sequence BETWEEN ? AND ? AND {condition} AND {prefilter} "
            "ORDER BY sequence DESC LIMIT ?",
            (before, top, *parameters, *needles, limit),
        ).fetchall()
        if len(rows) == limit:
            before = rows[-1][0]
        candidates = [row[0] for row in rows if not query.terms or query.may_match(*row[1:])]
        in_rows = db.execute(
            f"SELECT {_searched_columns(call)} {_FROM} "
            f"WHERE sequence IN ({', '.join(map(str, candidates))}) ORDER BY sequence DESC"
        ).fetchall()
        in_blocks = [row for row in packed if row.sequence >= before]
        merged = merge(starmap(StoredTask, in_rows), in_blocks, key=_by_sequence, reverse=True)
        matches += islice(_matching(merged, query, call.more), missing)
    return _page(matches, call.count_max)


def _searched_columns(call: SearchCall) -> str:
    """Return `TASK_COLUMNS` with NULL in place of the large ones that a search does not need."""
    return TASK_COLUMNS.replace("details, result", "details, NULL" if call.more else "NULL, NULL")


def _matching(
    rows: Iterable[StoredTask], query: TextQuery, criteria: TaskFilter | None
) -> Iterator[TaskSummary]:
    """Yield the summaries of the rows that match both the search text and the filter."""
    for row in rows:
        keys, _, names = (row.keys or "").partition(NAMES_SEPARATOR)
        if _matches_filter(row, criteria) and query.matches(task := _summary(row), names, keys):
            yield task


def _block_selection(call: SearchCall, selection: Selection) -> Selection:
    """Narrow a search's SQL for `blocks`, which pack tasks that succeeded at the first attempt."""
    criteria = call.more or TaskFilter()
    if call.error_group is not None or criteria.error_contains is not None:
        return selection._replace(condition="0", parameters=())  # No such task has an error.
    # A block stores its tasks' keys and any non-default priority in `overrides`.
    keys = [key.encode() for key in keys_of(criteria) if key]
    condition = selection.condition + " AND instr(overrides, ?)" * len(keys)
    if criteria.priority not in (None, limits.PRIORITY_DEFAULT):
        condition += " AND length(overrides)"
    return selection._replace(condition=condition, parameters=[*selection.parameters, *keys])


def _matches_filter(row: StoredTask, criteria: TaskFilter | None) -> bool:
    """Return whether a task's priority, enqueue time, keys and latest error match a filter."""
    if criteria is None:
        return True
    status = row.status()
    # A "failed" task was acked, but its worker reported an exception, which only the row has.
    error = status.history[-1].error if status.history and row.state != "failed" else row.error
    return matches_fields(
        criteria,
        priority=status.priority,
        enqueued_at_ms=row.enqueued,
        options=status.options,
        latest_error=error or None,
    )


def _last_enqueued_by(db: sqlite3.Connection, until_ms: int, highest: int) -> int:
    """Return a sequence number above which no task can have finished by a time.

    `highest` is the bound for the whole minute, in which a million tasks may have finished. Enqueue
    times grow with the sequence number, so this bisects that minute's tasks by them.
    """
    (low,) = db.execute(
        "SELECT ifnull(max(last_sequence), 0) FROM minutes WHERE at <= ?",
        (until_ms - limits.MINUTE_MS,),
    ).fetchone()
    high = highest
    while low < high:
        middle = (low + high + 1) // 2
        row = db.execute(
            "SELECT min(enqueued, finished), sequence FROM tasks WHERE sequence BETWEEN ? AND ? "
            "ORDER BY sequence LIMIT 1",
            (middle, high),
        ).fetchone()
        if packed := next(blocks.ascending(db, middle, high if row is None else row[1]), None):
            row = (min(packed.enqueued, packed.finished), packed.sequence)
        if row is not None and row[0] > until_ms + limits.MINUTE_MS:
            return highest  # The cluster's time was set back, so the times do not grow.
        if row is None or row[0] > until_ms:
            high = middle - 1
        else:
            low = middle
    return high


def _page(matches: list[TaskSummary], count_max: int) -> SearchPage:
    next_before = matches[count_max - 1].sequence if len(matches) > count_max else None
    return SearchPage(matches[:count_max], next_before, Coverage())


def _search_by_id(
    db: sqlite3.Connection, call: SearchCall, query: TextQuery, before: int
) -> list[TaskSummary]:
    """Return the tasks with a search's ids, or whose raftq, Celery or Dramatiq id is its text."""
    if not call.text and not call.task_ids:
        return []
    ids = {*call.task_ids} if query.task_id is None else {query.task_id}
    selection = _selection(db, call, may_use_index=False)
    condition, parameters = _condition(call, selection)
    rows = db.execute(
        f"SELECT {_searched_columns(call)} {_FROM} "
        f"WHERE sequence IN (SELECT sequence FROM tasks WHERE id IN ({', '.join('?' * len(ids))}) "
        f"UNION SELECT sequence FROM tasks WHERE own_id = ?) AND sequence < ? AND {condition} "
        "ORDER BY sequence DESC LIMIT ?",
        (*ids, query.own_id or None, before, *parameters, _CANDIDATES_MAX + 1),
    )
    tasks = [*starmap(StoredTask, rows)]
    if call.error_group is None:
        tasks += [
            row
            for task_id in ids
            for row in blocks.with_id(db, task_id, selection.condition, selection.parameters)
            if row.sequence < before and selection.since_ms <= row.finished <= selection.until_ms
        ]
    matches = [_summary(row) for row in tasks if _matches_filter(row, call.more)]
    return sorted(matches, key=_by_sequence, reverse=True)


def _selection(
    db: sqlite3.Connection, call: SearchCall, *, may_use_index: bool = True
) -> Selection:
    scope, queues = scope_condition(call.scope, call.queue)
    states = f"state IN ({', '.join('?' * len(call.states))})" if call.states else "1"
    of_kind = f"name = ifnull(?, name) AND {scope} AND {states}"
    parameters: list[object] = [call.name, *queues, *map(str, call.states)]
    kinds = db.execute(
        f"SELECT kind FROM kinds WHERE {of_kind} LIMIT {_INDEXED_KINDS_MAX + 1}", parameters
    ).fetchall()
    is_narrow = bool(call.name or call.states or queues) and len(kinds) <= _INDEXED_KINDS_MAX
    if is_narrow and may_use_index:
        of_kind += f" AND kind IN ({', '.join(str(kind) for (kind,) in kinds)})"
    return Selection(of_kind, parameters, call.since_ms, call.until_ms or NEWEST)


def _condition(call: SearchCall, selection: Selection) -> tuple[str, list[object]]:
    """Return the condition of a search on `tasks` and `kinds`, without its text."""
    condition = f"{selection.condition} AND finished BETWEEN ? AND ?"
    parameters = [*selection.parameters, selection.since_ms, selection.until_ms]
    if call.more is not None and any(keys_of(call.more)):
        condition += " AND details IS NOT NULL"
    if call.error_group is None:
        return condition, parameters
    return f"{condition} AND error_group = ?", [*parameters, call.error_group]
