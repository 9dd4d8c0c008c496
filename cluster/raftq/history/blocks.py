"""Stores plain tasks that finished in the same second in one row of `blocks`, instead of many.

A plain task is done after one attempt, and no other table refers to it. It may have options. Blocks
are never updated. Before anything changes such a task or refers to it, `unpack` replaces its block
with rows. Peers and backups receive only rows. See docs/decisions/history.md.

The ids in a block share a prefix, and its sequence numbers share a *segment*. An index on the
bounds of the blocks therefore finds a task after a short scan. Blocks may overlap, but only a
limited number of them can cover one id. A *kind* is a task name with a queue and a state.
"""

import sqlite3
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import reduce
from heapq import heappop, heappush
from math import ceil
from typing import Any, Final, NamedTuple

import msgspec
from google_crc32c import extend as extend_crc32c
from msgspec import Struct, structs

from raftq.history import task_rows
from raftq.history.call_columns import CallColumns, Needle, compact, value_at
from raftq.history.database import ROW_BYTES, Damaged
from raftq.history.messages import OutcomeRow, Shared, encode
from raftq.history.task_rows import StoredTask, decode_overrides
from raftq.protocol import limits
from raftq.protocol.search.query import TextQuery, fold, keys_text

TASKS_MIN: Final = 8
_TASKS_MAX: Final = 256
_RESULT_BYTES_MAX: Final = 2 * limits.KIB
_REFERENCES_MAX: Final = 2_000
_ID_BYTES: Final = 16
_PREFIX_BYTES: Final = 4
"""The UUIDv7s of 65 seconds share this many bytes. Tasks with random ids get rows."""
_OVERLAPS_MAX: Final = 64
"""The number of blocks whose bounds may include the same id. A lookup reads all of them."""
_SEGMENT_MASK: Final = 0xFFFF
"""The bits in which the sequence numbers of a block can differ."""
_NEARBY_REFERENCES: Final = (
    "SELECT id FROM attempts WHERE id BETWEEN :first AND :last UNION ALL "
    "SELECT id FROM timelines WHERE id BETWEEN :first AND :last UNION ALL "
    "SELECT id FROM members WHERE id BETWEEN :first AND :last UNION ALL "
    f"SELECT id FROM ticks WHERE id BETWEEN :first AND :last LIMIT {_REFERENCES_MAX}"
)
_FROM: Final = "FROM blocks CROSS JOIN kinds USING (kind)"


class Selection(NamedTuple):
    """The tasks that a search wants, apart from its text."""

    condition: str
    """An SQL condition on the kind, or on the block."""
    parameters: Sequence[object]
    since_ms: int
    until_ms: int


class _Searched(Struct, array_like=True, gc=False):
    """The columns that a search by text reads of every block."""

    workers: list[str]
    calls: CallColumns
    keys: Sequence[str] = ("",)


class _Others(Struct, array_like=True, gc=False):
    sequences: list[int]
    results: list[bytes | None]
    enqueued: list[int]
    began: list[int]
    tokens: list[int]
    indexes: list[int]
    finished: list[int]


_decode_searched: Final = msgspec.msgpack.Decoder(_Searched).decode
_decode_others: Final = msgspec.msgpack.Decoder(_Others).decode
_decode_column: Final = msgspec.msgpack.Decoder(list[bytes | None]).decode

# ---------------------------------------------------------------- writing


class NewBlock:
    """Done tasks of one kind, as columns."""

    def __init__(self, rows: list[OutcomeRow]) -> None:
        self.rows = rows
        (
            self.sequences, self.ids, self.enqueued, _, self.began, self.workers, self.tokens,
            self.calls, self.results, self.details, self.indexes, self.finished, self.overrides,
        ) = zip(*map(structs.astuple, rows), strict=True)  # fmt: skip
        self.bounds = _bounds(self.sequences, self.ids, self.indexes, self.finished)
        _, _, self._last_id, self._first_id, *_ = self.bounds

    def referenced_ids(self, db: sqlite3.Connection) -> set[bytes]:
        """Return the ids that occur in other tables, or all ids if that takes long to find out."""
        id_range = {"first": self._first_id, "last": self._last_id}
        nearby = db.execute(_NEARBY_REFERENCES, id_range).fetchall()
        if len(nearby) == _REFERENCES_MAX:
            return {*self.ids}
        return {task_id for (task_id,) in nearby}.intersection(self.ids) if nearby else set()

    def overlaps_too_many(self, db: sqlite3.Connection) -> bool:
        """Return whether its id range overlaps `_OVERLAPS_MAX` blocks, as unordered ids cause."""
        first_id, last_id = self._first_id, self._last_id
        overlapping = db.execute(
            "SELECT 1 FROM blocks INDEXED BY blocks_by_id "
            "WHERE last_id BETWEEN ? AND ? AND first_id <= ? LIMIT 1 OFFSET ?",
            (first_id, _highest_with_prefix(first_id), last_id, _OVERLAPS_MAX - 1),
        )
        return overlapping.fetchone() is not None

    def insert(self, db: sqlite3.Connection, kind: int, shared: Shared, calls: CallColumns) -> int:
        """Store the block and return its size. What a text search reads is encoded separately."""
        numeric = self.enqueued, self.began, self.tokens, self.indexes, self.finished
        unsearched = _Others([*self.sequences], [*self.results], *map(compact, numeric))
        overrides = compact(self.overrides)  # Each has a task's own priority, delay and options.
        keys = [keys_text(decode_overrides(item).options) if item else "" for item in overrides]
        content = (  # These are the columns `ids`, `searched`, `others` and `overrides`.
            b"".join(self.ids),
            encode(_Searched(compact(self.workers), calls, compact(keys))),
            encode(unsearched),
            encode(overrides) if any(overrides) else b"",
        )
        size = ROW_BYTES + sum(map(len, content))
        row = (
            *(*self.bounds, kind, max(self.finished) + shared.result_ttl_ms),
            *(shared.attempts_max, shared.is_call, size, _checksum(content), *content),
        )
        db.execute(f"INSERT INTO blocks VALUES ({', '.join('?' * len(row))})", row)
        return size


def split(
    db: sqlite3.Connection, rows: list[OutcomeRow]
) -> tuple[list[NewBlock], list[OutcomeRow]]:
    """Divide done tasks of one kind into blocks and the tasks that need rows."""
    rest: list[OutcomeRow] = []
    by_place: defaultdict[tuple[int, bytes], list[OutcomeRow]] = defaultdict(list)
    for row in rows:
        if row.details or (row.result and len(row.result) > _RESULT_BYTES_MAX):
            rest.append(row)
        else:
            by_place[row.sequence | _SEGMENT_MASK, row.id[:_PREFIX_BYTES]].append(row)
    new_blocks: list[NewBlock] = []
    groups = deque(by_place.values())
    while groups:
        group = groups.popleft()
        if len(group) < TASKS_MIN:
            rest += group
        elif len(group) > _TASKS_MAX:
            size = ceil(len(group) / ceil(len(group) / _TASKS_MAX))
            groups += [group[at : at + size] for at in range(0, len(group), size)]
        elif referenced := (block := NewBlock(group)).referenced_ids(db):
            rest += [row for row in group if row.id in referenced]
            groups.append([row for row in group if row.id not in referenced])
        else:
            new_blocks.append(block)
    return new_blocks, rest


def _highest_with_prefix(task_id: bytes) -> bytes:
    return task_id[:_PREFIX_BYTES].ljust(_ID_BYTES, b"\xff")


def _bounds(*columns: Sequence[Any]) -> tuple[Any, ...]:
    """Return the largest and smallest value of each column, and the length of the first."""
    return *(bound(column) for column in columns for bound in (max, min)), len(columns[0])


def _checksum(content: Iterable[bytes]) -> int:
    return reduce(extend_crc32c, content, 0)


def unpack(db: sqlite3.Connection, task_id: bytes) -> None:
    """Replace each block that contains a task id with ordinary rows."""
    for block in _blocks_with(db, task_id):
        tasks = [*map(block.row, range(len(block.ids)))]
        task_rows.insert(db, [block.kind] * len(tasks), tasks)
        size = sum(task.size_bytes() for task in tasks)
        db.execute("DELETE FROM blocks WHERE sequence = ?", (max(block.sequences),))
        update = "UPDATE kinds SET bytes = bytes + ? WHERE kind = ?"
        db.execute(update, (size - block.size_bytes, block.kind))


# ---------------------------------------------------------------- reading


class StoredBlock:
    """A stored block, which is named by its last sequence number. Damage raises `Damaged`."""

    def __init__(self, db: sqlite3.Connection, last: int) -> None:
        stored = db.execute(
            f"SELECT blocks.*, name, queue, state {_FROM} WHERE sequence = ?", (last,)
        ).fetchone()
        if stored is None:
            raise Damaged(f"block {last} does not match its kind or an index")
        *bounds, kind, until_ms, attempts_max, is_call, size, crc = stored[:-7]
        content = ids, searched, others, overrides = stored[-7:-3]
        if {*map(type, content)} != {bytes} or _checksum(content) != crc:
            raise Damaged(f"block {last} does not match its checksum")
        self._searched, self._others = _decode_searched(searched), _decode_others(others)
        self.ids = [ids[at : at + _ID_BYTES] for at in range(0, len(ids), _ID_BYTES)]
        self.sequences, finished = self._others.sequences, self._others.finished
        if (*bounds,) != _bounds(self.sequences, self.ids, self._others.indexes, finished):
            raise Damaged(f"block {last} does not match its bounds")
        self.size_bytes: int = size
        self.kind: int = kind
        self._overrides = _decode_column(overrides) if overrides else [None]
        name, queue, state = stored[-3:]
        self._shared = Shared(name, queue, state, is_call, attempts_max, until_ms - max(finished))

    def row(self, at: int) -> StoredTask:
        """Rebuild the task at position `at` from the columns. Blocks do not store the due time."""
        others, calls = self._others, self._searched.calls
        summary = calls.text(at), None, value_at(calls.names, at)
        outcome = OutcomeRow(
            sequence=self.sequences[at], id=self.ids[at], due_at_ms=0, call=summary, details=None,
            enqueued_at_ms=value_at(others.enqueued, at), began_at_ms=value_at(others.began, at),
            worker=value_at(self._searched.workers, at), token=value_at(others.tokens, at),
            index=value_at(others.indexes, at), at_ms=value_at(others.finished, at),
            result=others.results[at], overrides=value_at(self._overrides, at),
        )  # fmt: skip
        return task_rows.from_outcome(self._shared, outcome, summary)


def _blocks_with(
    db: sqlite3.Connection, task_id: bytes, condition: str = "1", parameters: Sequence[object] = ()
) -> list[StoredBlock]:
    """Return the blocks that contain an id and meet an SQL condition."""
    cursor = db.execute(
        "SELECT sequence FROM blocks INDEXED BY blocks_by_id CROSS JOIN kinds USING (kind) "
        f"WHERE last_id BETWEEN ? AND ? AND first_id <= ? AND instr(ids, ?) AND {condition}",
        (task_id, _highest_with_prefix(task_id), task_id, task_id, *parameters),
    )
    candidates = [StoredBlock(db, last) for (last,) in cursor.fetchall()]
    return [block for block in candidates if task_id in block.ids]  # `instr` can span two ids.


def with_id(
    db: sqlite3.Connection, task_id: bytes, condition: str = "1", parameters: Sequence[object] = ()
) -> list[StoredTask]:
    """Return the tasks with an id, in the blocks that meet a condition."""
    return [
        block.row(at)
        for block in _blocks_with(db, task_id, condition, parameters)
        for at, other_id in enumerate(block.ids)
        if other_id == task_id
    ]


def last_below(db: sqlite3.Connection, before: int) -> int:
    """Return a bound below `before` on the sequence numbers in blocks, or 0 if there are none."""
    (first,) = db.execute("SELECT max(first) FROM blocks WHERE first < ?", (before,)).fetchone()
    return 0 if first is None else min(first | _SEGMENT_MASK, before - 1)


def first_above(db: sqlite3.Connection, after: int) -> int | None:
    """Return a bound above `after` on the sequence numbers in blocks, if there are any."""
    (last,) = db.execute("SELECT min(sequence) FROM blocks WHERE sequence > ?", (after,)).fetchone()
    return None if last is None else max(last & ~_SEGMENT_MASK, after + 1)


def sequences_between(db: sqlite3.Connection, low: int, high: int) -> set[int]:
    """Return the sequence numbers in the blocks that overlap a range."""
    select = "SELECT sequence FROM blocks WHERE sequence BETWEEN ? AND ? AND first <= ?"
    numbers = db.execute(select, (low, high | _SEGMENT_MASK, high)).fetchall()
    return {sequence for (last,) in numbers for sequence in StoredBlock(db, last).sequences}


def ascending(
    db: sqlite3.Connection, low: int, high: int, indexes: range = range(2**63 - 1)
) -> Iterator[StoredTask]:
    """Yield in order the tasks with sequence numbers `low` to `high` that finished in `indexes`."""
    # A block spans sequence numbers `first` to `sequence`, and log indexes `first_idx` to `idx`.
    # It lies in one segment, so the scan starts at the segment of `low`.
    cursor = db.execute(
        "SELECT first, sequence FROM blocks INDEXED BY blocks_by_first WHERE first BETWEEN ? AND ? "
        "AND sequence >= ? AND idx >= ? AND first_idx < ? ORDER BY first",
        (low & ~_SEGMENT_MASK, high, low, indexes.start, indexes.stop),
    )
    starts = ((first, last, None) for first, last in cursor)  # None selects all tasks of a block.
    rows = _in_order(db, starts, range(low, high + 1), sign=1)
    return (row for row in rows if row.idx in indexes)


def descending(
    db: sqlite3.Connection, low: int, high: int, selection: Selection, query: TextQuery
) -> Iterator[StoredTask]:
    """Yield the selected tasks that may match a text, by sequence number from `high` to `low`."""
    condition, parameters, since_ms, until_ms = selection
    # A block spans `first` to `sequence` in one segment, so the scan covers the segment of `high`.
    # With the index by kind, SQLite would sort the contents of the blocks in memory.
    cursor = db.execute(
        f"SELECT sequence, name, count, {'searched' if query.terms else 'NULL'} "
        "FROM blocks NOT INDEXED CROSS JOIN kinds USING (kind) "
        "WHERE sequence BETWEEN ? AND ? AND first <= ? AND finished >= ? AND first_finished <= ? "
        f"AND {condition} ORDER BY sequence DESC",
        (low, high | _SEGMENT_MASK, high, since_ms, until_ms, *parameters),
    )
    candidates_in = _text_filter(query)
    starts = ((last, last, candidates_in(*columns)) for last, *columns in cursor)
    rows = _in_order(db, starts, range(low, high + 1), sign=-1)
    return (row for row in rows if since_ms <= row.finished <= until_ms)


def _text_filter(query: TextQuery) -> Callable[..., set[int] | None]:
    """Return a function for the positions in a block that may match, where None means all."""
    # For `user=42`, search for `user` too, and first: it can rule out a whole block at once.
    names = [term._replace(value=term.name, is_syntax=True) for term in query.terms if term.name]
    needles = [(term, Needle.of(term)) for term in [*names, *query.terms]]

    def candidates_in(task_name: str, count: int, encoded: bytes | None) -> set[int] | None:
        """Return the positions of tasks with every term in their name, call, keys or worker."""
        if encoded is None:  # The query has no terms.
            return None
        searched, positions = _decode_searched(encoded), {*range(count)}
        for term, needle in needles:
            if not positions or needle.shown in fold(task_name):
                continue  # No task is left, or the name that they all share has the term.
            found = searched.calls.find(needle, count, searched.keys)
            if (pattern := term.worker_pattern) is not None:  # A number never matches a worker.
                workers = {worker for worker in {*searched.workers} if pattern.search(fold(worker))}
                if workers:
                    found |= {at for at in positions if value_at(searched.workers, at) in workers}
            positions &= found
        return positions

    return candidates_in


def _in_order(
    db: sqlite3.Connection,
    starts: Iterable[tuple[int, int, set[int] | None]],
    wanted: range,
    sign: int,
) -> Iterator[StoredTask]:
    """Yield the `wanted` tasks of overlapping blocks in ascending (`sign` 1) or descending order.

    A block is loaded only when its tasks are next. `starts` is sorted, and has for each block: its
    first sequence number in this direction, its id (the highest sequence number), and the positions
    to yield, or None for all.
    """
    # This heap has the sort key, block id, position and block of each task that is not yet yielded.
    pending: list[tuple[int, int, int, Any]] = []
    for start_sequence, block_id, positions in starts:
        # No later block has a task before this block's start, so those tasks can be yielded.
        while pending:
            sort_key, _, position, earlier_block = pending[0]
            if sort_key >= sign * start_sequence:
                break
            heappop(pending)
            yield earlier_block.row(position)
        selects_all = positions is None
        if selects_all or positions:
            block = StoredBlock(db, block_id)
            for position in positions or range(len(block.ids)):
                sequence = block.sequences[position]
                if sequence in wanted:
                    heappush(pending, (sign * sequence, block_id, position, block))
    while pending:
        _, _, position, block = heappop(pending)
        yield block.row(position)
