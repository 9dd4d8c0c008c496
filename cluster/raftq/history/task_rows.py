"""The row of a finished task, which is also the form in which a block returns its tasks."""

import sqlite3
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec import Struct, structs

from raftq.history.database import ROW_BYTES, checksum
from raftq.history.messages import OutcomeRow, Overrides, Shared, encode
from raftq.presentation.error_groups import error_group, error_message
from raftq.presentation.summaries import CallSummary
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import TaskStatus
from raftq.protocol.search.query import NAMES_SEPARATOR, keys_text

_NO_OVERRIDES: Final = Overrides()
decode_status: Final = msgspec.msgpack.Decoder(TaskStatus).decode
decode_overrides: Final = msgspec.msgpack.Decoder(Overrides).decode


class StoredTask(Struct, gc=False):
    """A task with its kind, as a page of rows has it."""

    name: str
    queue: str
    state: str
    sequence: int
    id: bytes
    idx: int
    finished: int
    crc: int
    call: str
    details: bytes | None
    result: bytes | None
    enqueued: int
    result_until: int
    began: int
    worker: str
    token: int
    attempts_max: int
    is_call: int
    attempts: int = 1
    own_id: str | None = None
    error_group: str | None = None
    keys: str | None = None
    error: str | None = None

    def size_bytes(self) -> int:
        return ROW_BYTES + len(self.call) + len(self.result or b"") + len(self.details or b"")

    def status(self, overrides: Overrides = _NO_OVERRIDES) -> TaskStatus:
        """Return the status without its result and errors. `overrides` replace missing details."""
        if self.details is not None:
            return decode_status(self.details)
        return TaskStatus(
            *(self.id, self.queue, TaskState.DONE, overrides.priority, 0, 0, 1, self.attempts_max),
            *(self.token, None, list[str]()),
            *(self.enqueued + overrides.delay_ms, self.enqueued, self.finished),
            options=overrides.options,
            sequence=self.sequence,
            name=self.name or None,
            is_call=bool(self.is_call),
        )


TASK_COLUMNS: Final = ", ".join(StoredTask.__struct_fields__)


def from_outcome(shared: Shared, row: OutcomeRow, summary: CallSummary) -> StoredTask:
    """Build a task's row from its outcome and the fields that it shares with similar tasks."""
    call, own_id, parameter_names = summary  # `own_id` is the id from Celery or Dramatiq.
    task = StoredTask(
        name=shared.name or "",
        queue=shared.queue,
        state=shared.state,
        sequence=row.sequence,
        id=row.id,
        idx=row.index,
        finished=row.at_ms,
        crc=0,  # It is computed below, when the details are final.
        call=call,
        details=row.details,
        result=row.result,
        enqueued=row.enqueued_at_ms,
        result_until=row.at_ms + shared.result_ttl_ms,
        began=row.began_at_ms,
        worker=row.worker,
        token=row.token,
        attempts_max=shared.attempts_max,
        is_call=int(shared.is_call),
        own_id=own_id,
        keys=NAMES_SEPARATOR + parameter_names if parameter_names else None,
    )
    if row.details:  # This is a full encoded status, which simple tasks do not have.
        _fill_search_columns(task, decode_status(row.details))
    elif row.overrides:  # Priority, delay and options have no columns, so store a full status.
        status = task.status(decode_overrides(row.overrides))
        task.details = encode(status)
        _fill_search_columns(task, status)
    task.crc = checksum(task.id, task.result, task.details)
    return task


def _fill_search_columns(task: StoredTask, status: TaskStatus) -> None:
    """Copy what searches need from a task's status into columns, which SQL can read."""
    task.attempts = status.attempts
    task.keys = keys_text(status.options) + (task.keys or "")  # Parameter names stay last.
    task.error = task.error_group = ""
    if status.history:
        last_attempt = status.history[-1]
        task.error = error_message(last_attempt.error)
        if last_attempt.end != "cancelled":
            task.error_group = error_group(last_attempt.error, last_attempt.end)


def insert(db: sqlite3.Connection, kinds: Sequence[int], tasks: Sequence[StoredTask]) -> None:
    """Store one or more tasks. A key into `kinds` replaces the first three fields of each."""
    columns = [*zip(*map(structs.astuple, tasks), strict=True)]
    # None takes long to bind, so the statement omits the columns that have no values.
    used = {
        name: column
        for name, column in zip(StoredTask.__struct_fields__[3:], columns[3:], strict=True)
        if column[0] is not None or column.count(None) < len(column)
    }
    db.executemany(
        f"INSERT OR IGNORE INTO tasks (kind, {', '.join(used)}) VALUES ({'?, ' * len(used)}?)",
        zip(kinds, *used.values(), strict=True),
    )
