"""Keeps the history within its size limit, at the expense of whatever takes the most space.

*Results* are what programs can still read: tasks within their result TTL, feeds, and the results of
Celery and Dramatiq. Everything else is a *record*, which only people read. Records are removed
first, except for a small share, in which alerts, erasures, the audit log and rare tasks survive.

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
from collections.abc import Generator, Mapping
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias

from raftq.history.database import MEASURED_COLUMNS, ROW_BYTES, row_bytes
from raftq.history.messages import Cut, HistoryStatus
from raftq.history.retention import ROWS_PER_STEP, remove_tasks
from raftq.history.writer import TASK_BYTES
from raftq.protocol import limits

_Owner: TypeAlias = tuple[Any, ...]
_Steps: TypeAlias = Generator[None, None, int]
"""Yields after each step, and returns the number of bytes that it has removed."""

_ROUNDS_PER_CATEGORY: Final = 8
_STEP_BYTES: Final = limits.MIB
_WORK_BYTES_PER_STEP: Final = 16 * limits.KIB
_KINDS_PER_ROUND_MAX: Final = 10_000
_SAMPLE_BYTES: Final = 2 * limits.MIB
"""How much of a table is read in order to estimate the sizes of its owners."""
_SIGNIFICANT_BYTES: Final = 4 * limits.KIB
"""Owners are not distinguished unless one of them has this much in the sample."""
_RECORDS_SHARE: Final = 16
_RECORDS_BYTES_MIN: Final = 192 * limits.KIB
"""Records keep a sixteenth of the capacity, and at least this much."""
_SEARCHED_BYTES_PER_MS: Final = 2 * limits.KIB
"""Tasks with results are searched for expired ones again at this rate, or once in 9 min per GiB."""
_RESULT_TABLES: Final = ("results", "feeds")
_IS_FOREIGN: Final = "own_id NOTNULL AND result ISNULL"
_ERROR_CLASS: Final = re.compile(r"[A-Za-z_.]{1,80}(?=:)")


class SizeLimit(NamedTuple):
    capacity_bytes: int = 0
    cuts_results: bool = True
    is_of_disk: bool = False
    """Whether results are removed for a short disk, and not for `history_mib`."""


_NOTHING: Final = SizeLimit()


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
_ERASURE_SURPLUS: Final = 2.5
"""How much larger an erasure is than it counts."""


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


def _excess_of_kinds(sizes: Mapping[_Owner, int]) -> dict[_Owner, int]:
    """Divide the goal of one round among the largest kinds of tasks."""
    largest = dict(Counter(sizes).most_common(_KINDS_PER_ROUND_MAX))
    return _excess(largest, sum(largest.values()) // _ROUNDS_PER_CATEGORY + 1)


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
        self._limit = _NOTHING
        self._now_ms = self._recount_at_ms = 0
        self._records_round: _Steps | None = None
        self._results_round: _Steps | None = None
        self._may_have_records = True
        # No index separates the tasks with results from the others, so a search finds them.
        self._searched_through: dict[int, int] = {}
        """By kind, the sequence number up to which only tasks with results are left."""
        self._result_bytes = Counter[int]()
        """By kind, the size of those tasks."""
        self._searched_at_ms = 0
        self.work_bytes = 0
        """A measure of the time that all steps have taken."""

    def step(self, status: HistoryStatus, now_ms: int, limit: SizeLimit = _NOTHING) -> bool:
        """Remove some rows, and note that in `status`. Return False if nothing may be removed."""
        self._status, self._now_ms, self._limit = status, now_ms, limit
        self.work_bytes += _WORK_BYTES_PER_STEP
        if self._records_round is None:
            self._forget_old_search()
            if self._may_have_records or self._results_round is None or not limit.cuts_results:
                self._records_round = self._trim_records()
                self._may_have_records = self._records_round is not None
        # A round that raises is abandoned.
        records, results = self._records_round, self._results_round
        try:
            if records is not None:
                self._records_round = None
                next(records)
                self._records_round = records
            elif limit.cuts_results:
                results, self._results_round = results or self._trim_results(), None
                next(results)
                self._results_round = results
            else:
                return False
        except StopIteration as end:
            return bool(end.value) or self._recount()
        return True

    def _forget_old_search(self) -> None:
        """Search all tasks again, because results have expired since."""
        pause_ms = self._result_bytes.total() // _SEARCHED_BYTES_PER_MS
        if not 0 <= self._now_ms - self._searched_at_ms <= pause_ms:
            self._searched_through.clear()
            self._result_bytes.clear()
            self._searched_at_ms, self._may_have_records = self._now_ms, True

    def _trim_records(self) -> _Steps | None:
        """Return a round on the largest category of records, unless they fit into their share."""
        states, tables = self._sizes()
        if self._db.execute("SELECT 1 FROM results WHERE ends <= ?", (self._now_ms,)).fetchone():
            return self._remove_expired_results()
        sizes = {table: size for table, size in tables.items() if table not in _RESULT_TABLES}
        unsearched = {
            state: {
                owner: size - self._result_bytes[owner[1]]
                for owner, size in kinds.items()
                if size > self._result_bytes[owner[1]]
            }
            for state, kinds in states.items()
        }
        sizes |= {state: sum(kinds.values()) for state, kinds in unsearched.items() if kinds}
        capacity_bytes = self._limit.capacity_bytes
        share_bytes = max(capacity_bytes // _RECORDS_SHARE, min(capacity_bytes, _RECORDS_BYTES_MIN))
        total_bytes = sum(sizes.values()) + sizes["erasures"] * _ERASURE_SURPLUS
        if total_bytes <= share_bytes:
            return None
        if total_bytes < 4 * share_bytes:  # Rare records must not pay for uncounted results.
            kinds = {x: size for kinds in unsearched.values() for x, size in kinds.items()}
            if doubtful := {x: size for x, size in kinds.items() if self._has_result_next(x[1])}:
                return self._trim_expired_tasks(doubtful, goals=doubtful)
        category = max(sizes, key=sizes.__getitem__)
        if category in tables:
            return self._trim_table(category, sizes[category])
        kinds = unsearched[category]
        return self._trim_expired_tasks(kinds, goals=_excess_of_kinds(kinds))

    def _has_result_next(self, kind: int) -> bool:
        """Return whether the oldest task of a kind that has not been searched has a result."""
        where = "WHERE kind = :kind AND sequence > :after"
        _, is_record = self._db.execute(
            f"SELECT sequence, result_until <= :now OR {_IS_FOREIGN} FROM tasks {where} UNION ALL "
            f"SELECT sequence, result_until <= :now FROM blocks {where} ORDER BY sequence LIMIT 1",
            {"kind": kind, "after": self._searched_through.get(kind, 0), "now": self._now_ms},
        ).fetchone() or (0, False)
        return not is_record

    def _trim_results(self) -> _Steps:
        """Run one round on the largest category of results, which is a task state or a table."""
        states, tables = self._sizes()
        sizes = {state: sum(kinds.values()) for state, kinds in states.items()}
        sizes |= {table: tables[table] for table in _RESULT_TABLES}
        category = max(sizes, key=sizes.__getitem__)
        if category in tables:
            return (yield from self._trim_table(category, sizes[category]))
        return (yield from self._trim_readable_tasks(states[category]))

    def _remove_expired_results(self) -> _Steps:
        rows = f"SELECT rowid FROM results WHERE ends <= ? LIMIT {ROWS_PER_STEP}"
        delete, removed = f"DELETE FROM results WHERE rowid IN ({rows})", 0
        while count := self._db.execute(delete, (self._now_ms,)).rowcount:
            removed += count * ROW_BYTES
            yield
        return removed

    def _sizes(self) -> tuple[dict[str, dict[_Owner, int]], dict[str, int]]:
        """Return the bytes of the tasks by state and (name, kind), and of each other table."""
        states, tables = self._counted_sizes()
        counted = sum(tables.values()) + sum(sum(kinds.values()) for kinds in states.values())
        # Counters far from the database's real size may be damaged.
        if not self._status.size_bytes / 8 < counted < self._status.size_bytes * 2:
            return self._counted_sizes() if self._recount() else (states, tables)
        return states, tables

    def _counted_sizes(self) -> tuple[dict[str, dict[_Owner, int]], dict[str, int]]:
        usage = dict(self._db.execute("SELECT name, bytes FROM usage"))
        tables = {
            name: usage[name] if name in MEASURED_COLUMNS else self._measure(name)
            for name in _TABLES
        }
        states: defaultdict[str, dict[_Owner, int]] = defaultdict(dict)
        for state, name, kind, size in self._db.execute(
            "SELECT state, name, kind, bytes FROM kinds WHERE bytes != 0"
        ):
            states[state][name, kind] = size
        return states, tables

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

    def _trim_expired_tasks(self, sizes: dict[_Owner, int], goals: dict[_Owner, int]) -> _Steps:
        """Remove the oldest tasks without results from some kinds.

        `sizes` has the bytes that are not known to be results. Return how many fewer they are.
        """
        resolved = 0
        for (name, kind), goal in goals.items():
            after, size = self._searched_through.get(kind, 0), sizes[name, kind]
            # Retried tasks are spared up to a quarter of the kind's size.
            freed, _ = yield from self._trim_kind(kind, goal, after, size // 4, keep_retried=True)
            rest, after = yield from self._trim_kind(kind, goal - freed, after)
            self._searched_through[kind] = after
            if freed + rest >= goal:
                resolved += goal
            else:  # The search has reached the end of the kind.
                select = "SELECT total(bytes) FROM kinds WHERE kind = ?"
                self._result_bytes[kind] = int(self._db.execute(select, (kind,)).fetchone()[0])
                resolved += size
        return resolved

    def _trim_readable_tasks(self, sizes: dict[_Owner, int]) -> _Steps:
        """Remove the oldest tasks of the largest kinds, although they have results."""
        removed = 0
        for (name, kind), goal in _excess_of_kinds(sizes).items():
            skip_budget = sizes[name, kind] // 4
            freed, _ = yield from self._trim_kind(
                kind, goal, 0, skip_budget, keep_retried=True, keep_results=False
            )
            rest, _ = yield from self._trim_kind(kind, goal - freed, 0, keep_results=False)
            removed += freed + rest
        return removed

    def _trim_kind(
        self,
        kind: int,
        goal: int,
        after: int,
        skip_budget: float = inf,
        *,
        keep_retried: bool = False,
        keep_results: bool = True,
    ) -> Generator[None, None, tuple[int, int]]:
        """Remove about `goal` bytes of the oldest tasks of a kind above a sequence number.

        Args:
            skip_budget: How many bytes of kept tasks to skip before giving up.
            keep_retried: Whether to keep the tasks with several attempts.
            keep_results: Whether to keep the tasks whose results are still readable.

        Returns:
            The bytes that were removed, and the last sequence number that was visited.
        """
        removed = skipped = 0
        while removed < goal and skipped <= skip_budget:
            target_bytes = min(max(goal - removed, skipped // 8), _STEP_BYTES)
            end, size = self._next_batch(kind, after, target_bytes)
            if not size:
                break
            of_blocks = of_rows = f"sequence BETWEEN {after + 1} AND {end}"
            if keep_results:  # The result of a Celery or Dramatiq task is in `results`.
                of_blocks += f" AND result_until <= {self._now_ms}"
                of_rows += f" AND (result_until <= {self._now_ms} OR {_IS_FOREIGN})"
            if keep_retried:
                of_rows += " AND attempts <= 1"
            freed, finished_ms, until_ms = remove_tasks(self._db, kind, of_blocks, of_rows)
            if freed:
                self._record_removal(finished_ms)
            if not keep_results:
                self._record_cut(Cut(until_ms, finished_ms))
                self._result_bytes[kind] = max(self._result_bytes[kind] - freed, 0)
            self.work_bytes += size
            after, removed, skipped = end, removed + freed, skipped + size - freed
            yield
        return removed, after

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

    def _record_removal(self, finished_ms: int) -> None:
        status = self._status
        status.stored_cut = status.cut  # That of an older version is derived from the next field.
        status.trimmed_until_ms = max(status.trimmed_until_ms, min(finished_ms, self._now_ms))
        status.trimmed_to_bytes = self._limit.capacity_bytes

    def _record_cut(self, cut: Cut) -> None:
        if cut.until_ms > self._now_ms:
            self._status.stored_cut = self._status.cut.widened(cut)
            self._status.results_cut_at_ms = self._now_ms

    # ------------------------------------------------------------ other tables

    def _trim_table(self, table: str, size: int) -> _Steps:
        """Trim a table's largest owners, whose sizes are estimated from one in `scale` rows."""
        goal = size // _ROUNDS_PER_CATEGORY + 1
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
            if chosen_rowids and self._delete_rows(table, chosen_rowids, latest_ms):
                removed += chosen_bytes
            yield
        return removed

    def _delete_rows(self, table: str, rowids: list[int], latest_ms: int) -> int:
        """Delete rows dated up to `latest_ms`, record the loss, and return their number."""
        condition = f"rowid IN ({', '.join(map(str, rowids))})"
        self._record_removal(0 if table in _RESULT_TABLES else latest_ms)
        if table == "results":  # The time of a row is its expiry.
            (index,) = self._db.execute(
                f"SELECT max(idx) FROM results WHERE {condition}"
            ).fetchone()
            self._record_cut(Cut(latest_ms, index=index if self._limit.is_of_disk else 0))
        elif table == "feeds":  # The task may still be running, so its TTL is unknown.
            self._record_cut(Cut(self._now_ms + limits.RESULT_RETENTION_MS))
        elif table == "statistics":  # A row's time starts its interval, so the loss ends after it.
            lost_until_ms = self._status.statistics_lost_until_ms or 0
            self._status.statistics_lost_until_ms = max(lost_until_ms, latest_ms + 1)
        elif table == "members":  # A workflow is removed as a whole.
            condition = f"workflow IN (SELECT workflow FROM members WHERE {condition})"
        return self._db.execute(f"DELETE FROM {table} WHERE {condition}").rowcount
