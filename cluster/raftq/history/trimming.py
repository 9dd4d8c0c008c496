"""Keeps the history within its size limit, at the expense of whatever takes the most space.

Rows belong to *categories*: the tasks in one state, or another table. A *round* removes an eighth
of the largest category. Within the category, rows belong to *owners*, such as a task name and then
a queue, and the largest owners lose their oldest rows until they are level with the next ones.
This is max-min fairness at each level, so frequent tasks never displace rare ones.

A round consists of small steps, and advances only while the history is over its limit. The
`_Steps` generators yield after each step and return the bytes removed; `goal` is the bytes to
remove. A *kind* is a task name with a queue and a state.
"""

import re
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Container, Generator, Mapping
from typing import Any, Final, NamedTuple, TypeAlias

from raftq.history.database import MEASURED_COLUMNS, ROW_BYTES, row_bytes
from raftq.history.messages import HistoryStatus
from raftq.history.retention import ROWS_PER_STEP, remove_tasks
from raftq.history.writer import TASK_BYTES
from raftq.protocol import limits

_Owner: TypeAlias = tuple[Any, ...]
_Steps: TypeAlias = Generator[None, None, int]
"""Yields after each step, and returns the number of bytes that it has removed."""

_ROUNDS_PER_CATEGORY: Final = 8
_STEP_BYTES: Final = limits.MIB
_KINDS_PER_ROUND_MAX: Final = 10_000
_SAMPLE_BYTES: Final = 2 * limits.MIB
"""How much of a table is read in order to estimate the sizes of its owners."""
_SIGNIFICANT_BYTES: Final = 4 * limits.KIB
"""Owners are not distinguished unless one of them has this much in the sample."""
_BUSY_TASKS_MIN: Final = 1_000
_BUSY_SHARE_MIN: Final = 0.05
_ERROR_CLASS: Final = re.compile(r"[A-Za-z_.]{1,80}(?=:)")


class _Table(NamedTuple):
    owner: str
    """The SQL expressions that identify the owner of the row `old`, the most general one first."""
    time: str = "0"
    size: str = ""


_TABLES: Final = {
    "attempts": _Table(
        "error_origin(ifnull(error, reported_error)), "
        "(SELECT name FROM tasks JOIN kinds USING (kind) WHERE id = old.id), queue",
        "at",
    ),
    # Celery's key ends with its id of the task.
    "results": _Table(
        "(SELECT name FROM tasks JOIN kinds USING (kind) WHERE own_id = substr(old.key, -36))",
        "iif(value ISNULL, 0, ends)",
    ),
    "feeds": _Table("queue"),
    "timelines": _Table("queue", "at"),
    "statistics": _Table("name, queue", "at"),
    "errors": _Table("name, queue", "last"),
    "members": _Table("(SELECT name FROM members WHERE sequence = old.workflow)", "enqueued"),
    "ticks": _Table("queue, schedule", "at", f"{ROW_BYTES} + length(schedule) + length(error)"),
    "notes": _Table("topic", size="length(topic) * 2 + length(content) + 30"),
    # Without its erasure, a node that was offline keeps a task. Erasures therefore count with a
    # fraction of their 70 bytes, so that they are trimmed only when they fill most of the history.
    "erasures": _Table("0", size="20"),
}


def _size(table: str) -> str:
    return _TABLES[table].size or row_bytes(table, "old")


def _error_origin(error: object) -> str:
    """Return an error's last frame or its class, to group attempts whose task name is unknown.

    Unlike `error_group`, this has few distinct values and takes a microsecond.
    """
    if not isinstance(error, str) or not error:
        return ""
    if (frame := error.rfind('File "')) >= 0:
        return error[frame : frame + 200].partition("\n")[0]
    return match[0] if (match := _ERROR_CLASS.match(error)) else "other"


def _excess(
    sizes: Mapping[_Owner, int], goal: int, significant_bytes: int = 0, depth: int = 0
) -> dict[_Owner, int]:
    """Return how many bytes each of the largest owners must lose in order to free `goal`.

    An owner is a path such as (name, queue). The goal is divided among the names, and then
    recursively among each name's queues. If no branch has `significant_bytes`, the division stops,
    and the result has a shorter key such as (name,), which stands for all of that name's queues.
    """
    branches: defaultdict[_Owner, dict[_Owner, int]] = defaultdict(dict)
    for owner, size in sizes.items():
        branches[owner[: depth + 1]][owner] = size
    totals = {key: sum(branch.values()) for key, branch in branches.items()}
    any_owner = next(iter(sizes), ())
    common_prefix = any_owner[:depth]
    is_whole_path = depth == len(any_owner)
    if is_whole_path or max(totals.values()) < significant_bytes:
        return {common_prefix: goal}
    cap = _size_cap(totals, goal)
    excess: dict[_Owner, int] = {}
    for prefix in sorted(totals, key=totals.__getitem__, reverse=True):
        branch_goal = totals[prefix] - cap
        if branch_goal > 0:
            excess |= _excess(branches[prefix], branch_goal, significant_bytes, depth + 1)
    return excess


def _size_cap(sizes: Mapping[_Owner, int], goal: int) -> int:
    """Return the size limit that frees `goal`: for sizes 10, 8 and 2 and a goal of 4, it is 7."""
    largest, *others = sorted(sizes.values(), reverse=True)
    # The owners that shrink get equal shares of the bytes that they keep.
    kept_bytes, shrinking_owners = largest - goal, 1
    for size in others:
        if size <= kept_bytes // shrinking_owners:
            break  # This owner and all smaller ones are within the cap.
        kept_bytes += size
        shrinking_owners += 1
    return kept_bytes // shrinking_owners


def _prefix_with_excess(owner: _Owner, excess: Mapping[_Owner, int]) -> _Owner | None:
    """Return the shortest prefix of an owner's path that still has to lose bytes, if any."""
    for depth in range(len(owner) + 1):
        if excess.get(owner[:depth], 0) > 0:
            return owner[:depth]
    return None


class Trimmer:
    def __init__(self, db: sqlite3.Connection) -> None:
        db.create_function("error_origin", 1, _error_origin, deterministic=True)
        self._db = db
        self._status = HistoryStatus()
        self._now_ms = self._recount_at_ms = 0
        self._round: _Steps | None = None

    def step(self, status: HistoryStatus, now_ms: int) -> bool:
        """Remove some rows, and note that in `status`. Return False if nothing can be removed."""
        self._status, self._now_ms = status, now_ms
        steps, self._round = self._round or self._trim_largest(), None
        try:
            next(steps)
        except StopIteration as end:
            return bool(end.value) or self._recount()
        self._round = steps
        return True

    def _trim_largest(self) -> _Steps:
        """Run one round on the largest category, which is a task state or a table."""
        states, tables = self._sizes()
        counted = sum([*states.values(), *tables.values()])
        if not self._status.size_bytes / 8 < counted < self._status.size_bytes * 2:
            self._recount()  # Counters so far from the database's real size may be damaged.
            states, tables = self._sizes()
        sizes = states | tables
        category = max(sizes, key=sizes.__getitem__)
        if category not in tables:  # It is a task state, such as "done".
            return (yield from self._trim_tasks(category))
        goal, removed = sizes[category] // _ROUNDS_PER_CATEGORY + 1, 0
        if category == "results":  # Spare readable results: first remove tasks with expired ones.
            removed = yield from self._trim_busy_tasks(goal)
        if removed < goal:
            removed += yield from self._trim_table(category, sizes[category], goal - removed)
        return removed

    def _sizes(self) -> tuple[dict[str, int], dict[str, int]]:
        """Return the bytes of the tasks in each state, and of each other table."""
        usage = dict(self._db.execute("SELECT name, bytes FROM usage"))
        tables = {
            name: usage[name] if name in MEASURED_COLUMNS else self._measure(name)
            for name in _TABLES
        }
        return dict(self._db.execute("SELECT state, sum(bytes) FROM kinds GROUP BY state")), tables

    def _measure(self, table: str) -> int:
        (size,) = self._db.execute(f"SELECT total({_size(table)}) FROM {table} AS old").fetchone()
        return int(size)

    def _recount(self) -> bool:
        """Correct the counted sizes, which damage may have changed, unless that was just done."""
        if self._now_ms < self._recount_at_ms:
            return False
        self._recount_at_ms = self._now_ms + limits.HOUR_MS
        for table in MEASURED_COLUMNS:
            size = self._measure(table)
            self._db.execute("UPDATE usage SET bytes = ? WHERE name = ?", (size, table))
        self._db.execute(
            f"UPDATE kinds SET bytes = (SELECT ifnull(sum({TASK_BYTES}), 0) FROM tasks "
            "WHERE kind = kinds.kind) + "
            "(SELECT ifnull(sum(blocks.bytes), 0) FROM blocks WHERE kind = kinds.kind)"
        )
        return True

    # ------------------------------------------------------------ tasks

    def _trim_tasks(self, state: str) -> _Steps:
        """Remove the oldest tasks of the largest kinds, sparing results and retries if possible."""
        sizes = {
            (name, kind): size
            for name, kind, size in self._db.execute(
                "SELECT name, kind, bytes FROM kinds WHERE state = ? AND bytes > 0 "
                f"ORDER BY bytes DESC LIMIT {_KINDS_PER_ROUND_MAX}",
                (state,),
            )
        }
        goal, removed = sum(sizes.values()) // _ROUNDS_PER_CATEGORY + 1, 0
        excess = _excess(sizes, goal) if sizes else {}
        for name, kind in excess:  # First remove only tasks with expired results.
            # The scan gives up after it has had to spare an eighth of the kind's bytes.
            share, skip_budget = excess[name, kind], sizes[name, kind] // 8
            freed = yield from self._trim_kind(kind, share, skip_budget, keep_results=True)
            excess[name, kind] -= freed
            removed += freed
        if state == "done":  # Other frequent kinds may have expired results too.
            trimmed = {kind for _, kind in excess}
            removed += yield from self._trim_busy_tasks(goal - removed, skipped=trimmed)
        for name, kind in excess:  # Then remove tasks with readable results.
            share = min(excess[name, kind], goal - removed)
            # Retried tasks are spared up to a quarter of the kind's size.
            freed = yield from self._trim_kind(kind, share, skip_budget=sizes[name, kind] // 4)
            # If that was not enough, nothing is spared.
            freed += yield from self._trim_kind(kind, share - freed, keep_retried=False)
            removed += freed
        return removed

    def _trim_busy_tasks(self, goal: int, skipped: Container[int] = ()) -> _Steps:
        """Remove tasks with expired results from large, frequent kinds, to spare readable ones."""
        removed, size_min = 0, int(_BUSY_SHARE_MIN * self._status.size_bytes)
        # The subquery counts a kind's tasks, packed in blocks or not, only up to the threshold.
        for kind, size in self._db.execute(
            "SELECT kind, bytes FROM kinds WHERE state = 'done' AND bytes > ? AND "
            "(SELECT sum(count) FROM (SELECT count FROM blocks WHERE kind = kinds.kind UNION ALL "
            f"SELECT 1 FROM tasks WHERE kind = kinds.kind LIMIT {_BUSY_TASKS_MIN + 1})) > ? "
            "ORDER BY bytes DESC",
            (size_min, _BUSY_TASKS_MIN),
        ).fetchall():
            if kind not in skipped:
                share, skip_budget = min(goal - removed, size - size_min), size // 8
                removed += yield from self._trim_kind(kind, share, skip_budget, keep_results=True)
        return removed

    def _trim_kind(
        self,
        kind: int,
        goal: int,
        skip_budget: int = 0,
        *,
        keep_retried: bool = True,
        keep_results: bool = False,
    ) -> _Steps:
        """Remove about `goal` bytes of the oldest tasks of a kind.

        Args:
            skip_budget: How many bytes of kept tasks to skip before giving up.
            keep_retried: Whether to keep the tasks with several attempts.
            keep_results: Whether to keep the tasks whose results are still readable.
        """
        after = removed = skipped = 0
        while removed < goal and skipped <= skip_budget:
            end, size = self._next_batch(kind, after, min(goal - removed, _STEP_BYTES))
            if not size:
                break
            condition = f"sequence BETWEEN {after + 1} AND {end}"
            if keep_results:
                condition += f" AND result_until <= {self._now_ms}"
            freed, finished_ms, until_ms = remove_tasks(
                self._db, kind, condition, keep_retried=keep_retried
            )
            self._record_removal(finished_ms, until_ms)
            after, removed, skipped = end, removed + freed, skipped + size - freed
            yield
        return removed

    def _next_batch(self, kind: int, after: int, target_bytes: int) -> tuple[int, int]:
        """Return the last sequence number and size of about `target_bytes` of the next tasks."""
        count_max = min(ROWS_PER_STEP, target_bytes // ROW_BYTES + 1)
        while True:  # Row sizes vary, so a batch that is far too large is retried with fewer rows.
            last_sequence, size, count = self._db.execute(
                f"SELECT max(sequence), total(size), count(*) FROM (SELECT sequence, {TASK_BYTES} "
                "AS size FROM tasks WHERE kind = :kind AND sequence > :after UNION ALL "
                "SELECT sequence, bytes FROM blocks WHERE kind = :kind AND sequence > :after "
                "ORDER BY sequence LIMIT :count)",
                {"kind": kind, "after": after, "count": count_max},
            ).fetchone()
            if count <= 1 or size <= 2 * target_bytes:
                return last_sequence, int(size)
            count_max = max(int(count * target_bytes / size), 1)

    def _record_removal(self, finished_ms: int, result_until_ms: int) -> None:
        status = self._status
        status.trimmed_until_ms = max(status.trimmed_until_ms, min(finished_ms, self._now_ms))
        if result_until_ms > self._now_ms:
            status.results_cut_at_ms = self._now_ms

    # ------------------------------------------------------------ other tables

    def _trim_table(self, table: str, size: int, goal: int) -> _Steps:
        """Trim a table's largest owners, whose sizes are estimated from one in `scale` rows."""
        scale, sizes = size // _SAMPLE_BYTES + 1, Counter[_Owner]()
        for sampled, *owner in self._db.execute(
            f"SELECT {_size(table)}, {_TABLES[table].owner} FROM {table} AS old "
            f"WHERE random() % {scale} = 0"
        ):
            sizes[tuple(owner)] += sampled * scale
        excess = _excess(sizes, goal, _SIGNIFICANT_BYTES * scale)
        removed = yield from self._remove_excess(table, excess)
        if removed < goal // 4:  # The owners are so many that the sample has missed most of them.
            removed += yield from self._remove_excess(table, {(): goal - removed})  # Of any owner.
        return removed

    def _remove_excess(self, table: str, excess: dict[_Owner, int]) -> _Steps:
        """Delete each owner's oldest rows, up to its bytes in `excess`, and record the loss."""
        # The last quarter is left to the next round, because estimates that are too high would
        # otherwise make this one read the whole table.
        goal = sum(excess.values()) * 0.75
        select = (
            f"SELECT rowid, {_size(table)}, {_TABLES[table].time}, {_TABLES[table].owner} "
            f"FROM {table} AS old WHERE rowid > ? ORDER BY rowid LIMIT {ROWS_PER_STEP}"
        )
        removed = last_read_rowid = 0
        while removed < goal:
            rows = self._db.execute(select, (last_read_rowid,)).fetchall()
            if not rows:
                break
            step_goal = min(goal - removed, _STEP_BYTES)
            chosen_rowids: list[int] = []
            chosen_bytes = latest_ms = 0
            for rowid, row_size, at_ms, *owner in rows:
                last_read_rowid = rowid
                prefix = _prefix_with_excess(tuple(owner), excess)
                if prefix is None:
                    continue
                chosen_rowids.append(rowid)
                excess[prefix] -= row_size
                chosen_bytes += row_size
                latest_ms = max(latest_ms, at_ms)
                if chosen_bytes >= step_goal:
                    break
            if self._delete_rows(table, chosen_rowids) > 0:
                self._record_table_loss(table, latest_ms)
                removed += chosen_bytes
            yield
        return removed

    def _delete_rows(self, table: str, rowids: list[int]) -> int:
        """Delete rows of a table, and return how many were deleted."""
        condition = f"rowid IN ({', '.join(map(str, rowids))})"
        if table == "members":  # A workflow is removed as a whole.
            condition = f"workflow IN (SELECT workflow FROM members WHERE {condition})"
        return self._db.execute(f"DELETE FROM {table} WHERE {condition}").rowcount

    def _record_table_loss(self, table: str, latest_ms: int) -> None:
        """Record in the history's status that a table has lost rows dated up to `latest_ms`."""
        if table == "results":  # The time of a row is its expiry.
            self._record_removal(finished_ms=0, result_until_ms=latest_ms)
        else:
            self._record_removal(finished_ms=latest_ms, result_until_ms=0)
        if table == "statistics":  # A row's time starts its interval, so the loss ends after it.
            lost_until_ms = self._status.statistics_lost_until_ms or 0
            self._status.statistics_lost_until_ms = max(lost_until_ms, latest_ms + 1)
