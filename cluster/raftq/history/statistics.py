"""Counts attempts and errors by task name, in steps of a minute and of an hour.

Durations are kept as histograms with logarithmic buckets, which can be added up exactly.
"""

import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from heapq import merge, nlargest
from itertools import groupby
from math import ceil, log
from operator import itemgetter
from typing import Any, Final

import msgspec

from raftq.history.database import scope_condition
from raftq.history.messages import encode
from raftq.protocol.error_groups import error_group, error_message
from raftq.protocol.history import (
    SPAN_MS,
    Coverage,
    ErrorGroup,
    ErrorList,
    ErrorsCall,
    NameStatistics,
    Percentiles,
    Span,
    Statistics,
    StatisticsCall,
    StatisticsPoint,
)
from raftq.protocol.limits import DAY_MS, HOUR_MS, MINUTE_MS

KEPT_MS: Final = {MINUTE_MS: 2 * HOUR_MS, HOUR_MS: 8 * DAY_MS}
"""How long the rows of each step are kept."""
_GROWTH: Final = 1.09
_NAMES_MAX: Final = 1_000
_GROUPS_MAX: Final = 200
_FAILING_MAX: Final = 10_000
_STEPS_MAX: Final = 400
"""A week has 168 steps. There are more only if the cluster's time was set back."""
_SELECT_COUNTS: Final = (
    "SELECT runs, failures, waits, times FROM statistics "
    "WHERE step = ? AND at = ? AND name = ? AND queue = ?"
)
_REPLACE_COUNTS: Final = "INSERT OR REPLACE INTO statistics VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
decode_histogram: Final = msgspec.msgpack.Decoder(dict[int, int]).decode


@lru_cache(maxsize=4_096)
def _bucket(duration_ms: int) -> int:
    return 0 if duration_ms <= 0 else 1 + round(log(duration_ms, _GROWTH))


def _add_durations(histogram: Counter[int], durations_ms: Iterable[int]) -> None:
    for duration_ms, count in Counter(durations_ms).items():  # The tasks of a batch share theirs.
        histogram[_bucket(duration_ms)] += count


def _percentiles(histogram: Counter[int]) -> Percentiles | None:
    total, buckets = histogram.total(), sorted(histogram.items())

    def value(share: float) -> int:
        left = ceil(share * total)
        for bucket, count in buckets:
            left -= count
            if left <= 0:
                return round(_GROWTH ** (bucket - 1)) if bucket else 0
        raise AssertionError("the buckets do not add up")

    return Percentiles(value(0.5), value(0.95), value(0.99)) if total else None


@dataclass(slots=True)
class Counts:
    runs: int = 0
    failures: int = 0
    waits: Counter[int] = field(default_factory=Counter[int])
    times: Counter[int] = field(default_factory=Counter[int])

    def add_waits(self, durations_ms: Iterable[int]) -> None:
        _add_durations(self.waits, durations_ms)

    def add_times(self, durations_ms: Iterable[int]) -> None:
        _add_durations(self.times, durations_ms)

    def add_row(self, runs: int, failures: int, waits: bytes, times: bytes) -> None:
        self.runs += runs
        self.failures += failures
        self.waits.update(decode_histogram(waits))
        self.times.update(decode_histogram(times))

    def fields(self) -> tuple[int, int, Percentiles | None, Percentiles | None]:
        # A worker may report a failure in the minute after the ack that counted its run.
        runs = max(self.runs, self.failures)
        return runs, self.failures, _percentiles(self.waits), _percentiles(self.times)


class Tally:
    """Collects the counts of one transaction."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._counts: defaultdict[tuple[int, str, str], Counts] = defaultdict(Counts)

    def counts(self, at_ms: int, name: str | None, queue: str) -> Counts:
        return self._counts[at_ms - at_ms % MINUTE_MS, name or "", queue]

    def add_error(
        self, at_ms: int, name: str | None, queue: str, task_id: bytes, error: str, end: str
    ) -> None:
        self.counts(at_ms, name, queue).failures += 1
        key = (name or "", queue, error_group(error, end))
        row = (*key, at_ms, at_ms, task_id, error_message(error))
        self._db.executemany(
            "INSERT INTO errors VALUES (?, ?, ?, ?, ?, 1, ?, ?, ?, ?) "
            "ON CONFLICT (step, at, name, queue, error_group) DO UPDATE "
            "SET count = count + 1, last = excluded.last, last_task = excluded.last_task, "
            "last_error = excluded.last_error",
            [(step, at_ms - at_ms % step, *row) for step in KEPT_MS],
        )

    def write(self) -> None:
        for (at_ms, name, queue), new in self._counts.items():
            for step in KEPT_MS:
                key = (step, at_ms - at_ms % step, name, queue)
                total = Counts(new.runs, new.failures, new.waits.copy(), new.times.copy())
                for row in self._db.execute(_SELECT_COUNTS, key):
                    total.add_row(*row)
                values = total.runs, total.failures, encode(total.waits), encode(total.times)
                self._db.execute(_REPLACE_COUNTS, (*key, *values))


def merge_rows(db: sqlite3.Connection, rows: list[list[Any]]) -> None:
    """Store each row of a peer that has counted more events than this history's own."""

    def events(runs: int, failures: int, _waits: bytes, times: bytes) -> int:
        # A worker's report adds a time, and perhaps a failure, but no run.
        return runs + failures + sum(decode_histogram(times).values())

    for row in rows:
        own = db.execute(_SELECT_COUNTS, row[:4]).fetchone()
        if own is None or events(*own) < events(*row[4:]):
            db.execute(_REPLACE_COUNTS, row)


def _period(span: Span, now_ms: int) -> tuple[int, int]:
    """Return the step and the start."""
    step = MINUTE_MS if span is Span.HOUR else HOUR_MS
    return step, (now_ms - SPAN_MS[span]) // step * step + step


def _rows_by_name(
    db: sqlite3.Connection,
    table: str,
    columns: str,
    period: tuple[int, int],
    call: StatisticsCall | ErrorsCall,
) -> Iterator[Any]:
    """Yield the key and `columns` of the rows in a period, ordered by the key.

    The key is the name, the queue and, for errors, the group. The index has this order within each
    step of time, so merging the steps needs one row of each, where sorting would need all rows.
    """
    step, at_ms = period[0], period[1] - 1
    key = "name, queue, error_group" if table == "errors" else "name, queue"
    scope, queues = scope_condition(call.scope, call.queue)
    select = (
        f"SELECT {key}, {columns} FROM {table} WHERE step = ? AND at = ? "
        f"AND name = ifnull(?, name) AND {scope} ORDER BY {key}"
    )
    following = f"SELECT min(at) FROM {table} WHERE step = ? AND at > ?"
    cursors: list[sqlite3.Cursor] = []
    while len(cursors) < _STEPS_MAX:
        (at_ms,) = db.execute(following, (step, at_ms)).fetchone()
        if at_ms is None:
            break
        cursors.append(db.execute(select, (step, at_ms, call.name, *queues)))
    return merge(*cursors)


def statistics(db: sqlite3.Connection, call: StatisticsCall, now_ms: int) -> Statistics:
    step, from_ms = period = _period(call.span, now_ms)
    rows = _rows_by_name(db, "statistics", "at, runs, failures, waits, times", period, call)
    by_time: defaultdict[int, Counts] = defaultdict(Counts)

    def totals() -> Iterator[NameStatistics]:
        for name, same in groupby(rows, itemgetter(0)):
            counts = Counts()
            for _, _, at_ms, *row in same:
                counts.add_row(*row)
                by_time[at_ms].add_row(*row)
            yield NameStatistics(name or None, *counts.fields())

    names = nlargest(_NAMES_MAX, totals(), key=lambda total: (total.failures, total.runs))
    points = [StatisticsPoint(at_ms, *by_time[at_ms].fields()) for at_ms in sorted(by_time)]
    return Statistics(from_ms, now_ms, step, names, points, Coverage())


def errors(db: sqlite3.Connection, call: ErrorsCall, now_ms: int) -> ErrorList:
    period = _period(call.span, now_ms)
    rows = _rows_by_name(db, "errors", "at, count, first, last, rowid", period, call)

    def totals() -> Iterator[tuple[int, int, int, int]]:
        for _, same in groupby(rows, itemgetter(0, 1, 2)):
            *_, counts, firsts, lasts, rowids = zip(*same, strict=True)
            yield sum(counts), lasts[-1], min(firsts), rowids[-1]

    ranked = nlargest(_GROUPS_MAX + 1, totals(), key=itemgetter(0, 1))
    groups: list[ErrorGroup] = []
    for count, last_ms, first_ms, rowid in ranked[:_GROUPS_MAX]:
        name, queue, group, task_id, error = db.execute(
            "SELECT name, queue, error_group, last_task, last_error FROM errors WHERE rowid = ?",
            (rowid,),
        ).fetchone()
        groups.append(
            ErrorGroup(name or None, queue, group, count, first_ms, last_ms, task_id, error)
        )
    return ErrorList(groups, len(ranked) > _GROUPS_MAX, Coverage())


def failures(db: sqlite3.Connection, since_ms: int) -> list[tuple[str, str, int, int]]:
    """Return the name, queue, runs and failures of the tasks that failed most since a time."""
    period = MINUTE_MS, since_ms - since_ms % MINUTE_MS
    rows = _rows_by_name(db, "statistics", "runs, failures", period, StatisticsCall())

    def totals() -> Iterator[tuple[str, str, int, int]]:
        for (name, queue), same in groupby(rows, itemgetter(0, 1)):
            *_, runs, failed = zip(*same, strict=True)
            if any(failed):
                yield name, queue, max(sum(runs), sum(failed)), sum(failed)

    return nlargest(_FAILING_MAX, totals(), key=itemgetter(3))
