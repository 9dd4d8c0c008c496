"""The row that a SQL step keeps in the application's database, and what a bridge must provide."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, TypeAlias
from uuid import UUID

from msgspec import Struct

from raftq.app.errors import InvalidStep
from raftq.client.arguments.times import Duration, milliseconds
from raftq.client.async_client import now_ms
from raftq.protocol.errors import RaftqError

ANY_SEQUENCE: Final = 0
"""An operator sets a row's `sequence` to this, to let a later task with the same id use the row."""
PRUNE_BATCH_ROWS: Final = 500
POSTGRESQL_LIMITS: Final = (
    "SELECT set_config('idle_in_transaction_session_timeout', '10s', true), "
    "set_config('lock_timeout', '15s', true)"
)
"""Precedes each write of a row, and lasts until its commit. If a worker freezes in between, the
server ends its transaction before the next worker stops waiting for the row."""
_CONFLICT_CODES: Final = frozenset({"40001", "40P01", 1020, 1213})
"""The SQLSTATEs of a serialization failure and of a deadlock, and their numbers in MariaDB."""


class TaskIdentity(NamedTuple):
    """Distinguishes a task from earlier tasks that had the same id."""

    sequence: int
    enqueued_at_ms: int


class StepRow(Struct, frozen=True):
    """The row that a step keeps in the application's database. The fields are its columns."""

    id: UUID
    """The step's idempotency key."""
    task_id: UUID
    step: str
    revision: UUID
    """A random value that changes with every write."""
    sequence: int
    """The task's sequence number in the cluster; see `TaskIdentity`."""
    enqueued_at_ms: int
    written_at_ms: int
    arguments: str
    """The task's version and the digest of the step's arguments, or an empty string."""
    value: bytes | None
    """The value, or None if the step has not committed. It may be encrypted, but not offloaded."""

    @property
    def is_fence(self) -> bool:
        """Whether the row was written without a value, only to keep a run from committing."""
        return self.value is None


class RowWrite(Struct, frozen=True):
    """A compare-and-swap of a row."""

    row: StepRow
    replaces: UUID | None
    """The revision that the row must have, or None if it must not exist."""


class RowChanged(RaftqError):
    """Another run of a transactional step has written its row, so this one was rolled back."""

    __module__ = "raftq.app.running.durable.transaction_rows"  # Stored errors contain this name.

    def __init__(self, step: str) -> None:
        super().__init__(f"another run of step {step!r} has written its row in the meantime")


Finish: TypeAlias = Callable[[object], RowWrite]
"""Takes the value of a step's function, and returns the write that commits it."""


class StepDatabase(Protocol):
    """The application's database, as a bridge such as Django's or SQLAlchemy's provides it.

    Each method is one transaction. Either all are plain functions, or all are async.
    """

    def read(self, row_id: UUID) -> StepRow | Awaitable[StepRow | None] | None: ...

    def write(self, write: RowWrite) -> Awaitable[None] | None:
        """Write a row, or raise RowChanged."""
        ...

    def run(
        self, args: Sequence[object], kwargs: Mapping[str, object], finish: Finish
    ) -> Awaitable[None] | None:
        """Call the step's function, pass its value to `finish`, and write the resulting row."""
        ...


def is_conflict(error: BaseException) -> bool:
    """Return whether a transaction failed only because of a concurrent one."""
    codes = _error_codes(error.__cause__)  # SQLAlchemy and Django wrap the driver's exception.
    return isinstance(error, RowChanged) or not codes.isdisjoint(_CONFLICT_CODES)


def _error_codes(driver_error: BaseException | None) -> set[object]:
    """Return the values that may be the error code of a database driver's exception."""
    codes: set[object] = {getattr(driver_error, name, None) for name in ("sqlstate", "pgcode")}
    if type(driver_error).__name__ == "OperationalError":  # MariaDB's drivers have numeric codes.
        codes.update(code for code in getattr(driver_error, "args", ()) if type(code) is int)
    return codes


def cutoff_ms(older_than: Duration) -> int:
    """Return the time before which rows may be pruned."""
    return now_ms() - milliseconds(older_than)


def raise_if_committed_by_earlier_task(row: StepRow, task: TaskIdentity) -> None:
    """Raise InvalidStep if an earlier task with the same id has committed this row.

    The new task may be the same work, enqueued again after a restore, or it may be other work.
    Skipping the step and repeating it could therefore both be wrong.
    """
    # A cluster gives each task a new sequence number, but a recreated cluster reuses the numbers.
    # So the task must also be no newer than the task that has written the row.
    has_same_sequence = row.sequence == task.sequence
    is_same_task = has_same_sequence and task.enqueued_at_ms <= row.enqueued_at_ms
    is_allowed_by_operator = row.sequence == ANY_SEQUENCE
    if is_same_task or is_allowed_by_operator:
        return
    committer = f"an earlier task with the id {row.task_id}"
    if has_same_sequence:  # Only the enqueue times differ, which a clock change can cause too.
        committer += ", or by this task before the cluster's clock was stepped forward"
    raise InvalidStep(
        f"step {row.step!r} was committed by {committer}. New work needs a new id. Otherwise, "
        "change the rows with this task_id in the database and retry the task: set their sequence "
        f"to {ANY_SEQUENCE} to continue the same work, or delete them to run its steps again"
    )
