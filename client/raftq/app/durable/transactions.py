"""Steps that commit their value in the application's own SQL transaction.

A step has one row in that database. Each run reads the row, calls the function, and replaces the
row with its value by a compare-and-swap in the function's transaction. At most one run commits.

Before the task receives any failure, the step is *fenced*: the row gets a new revision without a
value. A run that has read the row earlier can then no longer commit, whether it belongs to a stale
worker, to a thread that has timed out, or to a commit whose reply was lost. A run that reads the
row later checks afterwards that it still holds the lease. If the fence finds a value instead, the
step has succeeded. If the database cannot be reached, the task receives nothing at all.

The row is written last, so a function that hangs holds no lock that would delay its own fence.
"""

import inspect
import logging
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, NoReturn, Protocol, TypeAlias, TypeVar
from uuid import UUID, uuid4, uuid5

from msgspec import Struct

from raftq.app.durable import rules
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.recorder import check_size
from raftq.app.durable.state import Stop
from raftq.app.durable.step_calls import Call
from raftq.app.durable.steps import StepCall, StepRunner
from raftq.app.errors import CodecError, InvalidStep, UnreadableResult
from raftq.app.errors.frozen import replaced_by
from raftq.client.arguments.times import Duration, milliseconds
from raftq.client.async_client import now_ms
from raftq.protocol.errors import RaftqError
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import TaskStatus

T = TypeVar("T")
_log: Final = logging.getLogger(__name__)
ANY_SEQUENCE: Final = 0
"""An operator sets this to let a later task with the same id use a row."""
PRUNE_BATCH_ROWS: Final = 500
POSTGRESQL_LIMITS: Final = (
    "SELECT set_config('idle_in_transaction_session_timeout', '10s', true), "
    "set_config('lock_timeout', '15s', true)"
)
"""Precedes each write of a row, and lasts until its commit. If a worker freezes in between, the
server ends its transaction before the next worker stops waiting for the row."""
_CONFLICT_STATES: Final = frozenset({"40001", "40P01", 1020, 1213})
"""The SQLSTATEs of a serialization failure and of a deadlock, and their numbers in MariaDB."""
CONFLICT_TRIES_MAX: Final = 10
"""How often the function runs before a serialization failure or a deadlock reaches the task."""
_ROW_TRIES_MAX: Final = 4
"""How often a read or a fence is tried. The first try often finds a connection that is broken."""
_ROW_SECONDS_MAX: Final = 30.0
"""How long an async task waits for one such try. A blocked thread could not be interrupted."""
_PAUSE_SECONDS: Final = 0.01
_PAUSE_SECONDS_MAX: Final = 1.0
_random: Final = random.SystemRandom()
"""Tasks may seed the global generator."""


class StepRow(Struct, frozen=True):
    """The row that a step keeps in the application's database. The fields are its columns."""

    id: UUID
    """The step's idempotency key."""
    task_id: UUID
    step: str
    revision: UUID
    """A random value that changes with every write."""
    sequence: int
    """With `enqueued_at_ms`, this distinguishes the tasks that have had one id."""
    enqueued_at_ms: int
    written_at_ms: int
    arguments: str
    """The task's version and the digest of the step's arguments, or an empty string."""
    value: bytes | None
    """The value, or None if the step has not committed. It may be encrypted, but not offloaded."""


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


class StepDatabase(Protocol):
    """Each method is one transaction. Either all are plain functions, or all are async."""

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
    """Return whether a transaction failed only because of a concurrent one.

    SQLAlchemy and Django wrap the database driver's exception, so the error code is in the cause.
    """
    driver_error = error.__cause__
    codes = {getattr(driver_error, name, None) for name in ("sqlstate", "pgcode")}
    if type(driver_error).__name__ == "OperationalError":  # MariaDB's drivers have numeric codes.
        codes.update(code for code in getattr(driver_error, "args", ()) if type(code) is int)
    return isinstance(error, RowChanged) or not codes.isdisjoint(_CONFLICT_STATES)


def cutoff_ms(older_than: Duration) -> int:
    return now_ms() - milliseconds(older_than)


class TransactionInDoubt(RaftqError):
    """The database could not report whether a transactional step has committed.

    The attempt fails with this error, but the task's handlers never receive it, because they could
    compensate for the wrong outcome. The next attempt asks the database again.
    """

    __module__ = "raftq.app.running.durable.transactions"  # Stored errors contain this name.


def transactional_step(
    database: StepDatabase, function: Callable[..., object]
) -> Callable[..., Any]:
    """Return the object that `step` and `astep` accept in the place of `function`."""
    if not callable(function):
        raise InvalidStep(f"transactional needs a function, but got {type(function).__qualname__}")

    def prepare(call: StepCall) -> tuple[rules.Perform, rules.Settle]:
        if call.driver.turns is None and inspect.iscoroutinefunction(database.run):
            raise InvalidStep(
                f"the engine of step {call.name!r} is async: write `await run.astep(…)` in an "
                "`async def` task"
            )
        transaction = _Transaction(database, call)
        return transaction.perform, transaction.settle

    return StepRunner(function, prepare)


class _Transaction:
    """One call of a transactional step.

    It runs inside an ordinary step, which provides the retries and the recording.
    """

    def __init__(self, database: StepDatabase, call: StepCall) -> None:
        self._database: Final = database
        self._call: Final = call
        self._journal: Final = call.journal
        self._driver: Final = call.driver
        self._step: DurableOperation
        self._status: TaskStatus | None = None
        self._committed: bytes | None = None
        """The step's encoded value, once it is known to have committed."""
        self._has_given_up = False
        self._is_fenced = False

    async def perform(self, step: DurableOperation) -> rules.Outcome:
        self._step = step
        try:
            return await self._call.perform(step, self._commit)
        except Exception as error:
            if self._committed is None:
                raise
            self._fail_attempt(error)  # For example, the task's steps have no more space.

    async def settle(self, step: DurableOperation) -> None:
        """Let a cancellation or a time limit reach the task only if the step will never commit.

        If it has committed, the run stops instead, and the next one receives the value.
        """
        self._step, self._has_given_up, journal = step, True, self._journal
        if journal.attempt.is_unwanted or journal.state.stop or journal.state.fatal is not None:
            return  # The task can no longer act.
        if journal.observer is not None:
            return  # `raftq replay` must not write to the database.
        step.is_running = True
        try:
            await self._fence()
            if self._committed is not None and step.new_step is None:
                await journal.recorder.record_value(self._driver, step, self._committed)
        except Exception as error:
            self._fail_attempt(error)
        except BaseException:
            in_doubt = self._in_doubt("it was interrupted again")
            journal.state.request_stop(Stop(in_doubt.message, error=in_doubt))
            raise
        if self._committed is not None:
            journal.state.halt(Stop(f"step {step.name!r} had committed when it was interrupted"))

    # ------------------------------------------------------------ the function

    async def _commit(
        self, name: str, call: Call, timeout_seconds: float | None
    ) -> tuple[object, Exception | None]:
        """Commit, retrying on conflicts. Return (encoded value, None) or (None, error).

        `_run_function` sets `_committed`, as does a read or a fence that finds a committed row.
        """
        tries = 0
        while True:
            self._journal.state.check_may_continue()
            row = await self._with_retries(self._read_and_note_commit)
            if self._committed is not None:
                return self._committed, None
            error = await self._run_function(call, row, timeout_seconds)
            if error is None:
                return self._committed, None
            tries += 1
            if tries == CONFLICT_TRIES_MAX or not is_conflict(error):
                break
            await self._pause(tries)
        self._journal.state.check_may_continue()
        await self._fence()  # Prevent a late commit, or find one whose reply was lost.
        if self._committed is None:
            return None, error
        details = {"task_id": str(self._journal.attempt.task_id), "step": name}
        text = self._journal.attempt.secrets.text(f"{type(error).__qualname__}: {error}")
        _log.warning("transaction_committed_despite_error", extra={**details, "error": text})
        return self._committed, None

    async def _run_function(
        self, call: Call, row: StepRow | None, timeout_seconds: float | None
    ) -> Exception | None:
        """Run the function in a transaction that replaces `row`, and return its error, if any."""
        encoded: list[bytes] = []  # `finish` adds the function's value, just before the commit.

        def finish(value: object) -> RowWrite:
            if self._has_given_up or self._journal.attempt.is_unwanted:
                raise RowChanged(self._step.name)  # Do not compete with the coming fence.
            encoded.append(self._encode(value))
            return self._replacing(row, encoded[0])

        _function, args, kwargs = call
        run: Call = (self._database.run, (args, kwargs, finish), {})
        _, error = await self._driver.call(self._step.name, run, timeout_seconds)
        if error is None:
            self._committed = encoded[0]
            return None
        # The database's own context managers replace a frozen exception. Wrapping them would put a
        # frame of raftq below a commit that hangs, which could then no longer be interrupted.
        original = replaced_by(error)
        return original if isinstance(original, Exception) else error

    def _encode(self, value: object) -> bytes:
        """Encode a value. Whatever could fail after the commit must fail here instead."""
        name = self._step.name
        if inspect.iscoroutine(value):
            value.close()
            raise InvalidStep(
                f"the function of step {name!r} is async, but its database connection is not; "
                "make it a plain def, which `astep` runs in a thread"
            )
        if self._step.follow_ups:
            raise InvalidStep(
                f"step {name!r} cannot enqueue a follow-up, which a crash after its commit would "
                "lose; call spawn or follow_up after the step"
            )
        stored = self._call.encode(value)
        check_size(self._step, stored, self._journal.recorder.value_bytes_max)
        try:
            self._call.value_type.decode(stored, "step", name)
        except UnreadableResult as error:  # It must not look like the function's own failure.
            raise InvalidStep(error.message) from None
        return stored

    # ------------------------------------------------------------ the row

    async def _fence(self) -> None:
        """Find the step's value, or else ensure that no earlier run can commit one."""
        self._has_given_up = True
        if self._committed is None and not self._is_fenced:
            await self._with_retries(self._write_fence)
            self._is_fenced = True

    async def _write_fence(self) -> None:
        row = await self._read_and_note_commit()
        if self._committed is None:
            await self._query(self._database.write, self._replacing(row, None))

    async def _read_and_note_commit(self) -> StepRow | None:
        """Return the row that this run may replace, or set `_committed` if it has a value."""
        status = self._status = self._status or await self._check_lease()
        row: StepRow | None = await self._query(self._database.read, self._row_id)
        if row is not None and row.value is not None:
            _check_is_same_task(row, status)
            self._committed = self._journal.attempt.app._codecs.decode_inline(row.value)
            self._check_arguments(row)
        elif row is not None:
            await self._check_lease()  # The row may be the fence of a later attempt.
        return row

    async def _check_lease(self) -> TaskStatus:
        """Stop the run unless it holds the lease.

        Comparing fencing tokens in the database would save this read, but a second restore of one
        backup can grant smaller tokens than the first.
        """
        journal = self._journal
        read = self._driver.send(lambda client: client.task(journal.attempt.task_id))
        status = await journal.state.unless_lease_is_lost(read)
        if status.token != journal.attempt.token or status.state is not TaskState.LEASED:
            journal.state.abandon("the attempt has lost its lease")
        return status

    @property
    def _row_id(self) -> UUID:
        """In-memory clusters all generate the same task ids, and the database may outlive them."""
        key = self._journal.idempotency_key(self._step)
        session_id: UUID | None = getattr(self._journal.attempt.app._access, "session_id", None)
        return UUID(key) if session_id is None else uuid5(session_id, key)

    def _replacing(self, old: StepRow | None, value: bytes | None) -> RowWrite:
        """Return the compare-and-swap that replaces `old` with a value, or with a fence if None."""
        journal, status = self._journal, self._status
        assert status is not None
        row = StepRow(
            id=self._row_id,
            task_id=journal.attempt.task_id,
            step=self._step.name,
            revision=uuid4(),
            sequence=status.sequence,
            enqueued_at_ms=status.enqueued_at_ms,
            written_at_ms=now_ms(),
            arguments=self._arguments,
            value=value and journal.attempt.app._codecs.encode_inline(value),
        )
        return RowWrite(row, None if old is None else old.revision)

    @property
    def _arguments(self) -> str:
        digest = self._step.note.arguments
        return "" if digest is None else f"{self._journal.attempt.version}:{digest.hex()}"

    def _check_arguments(self, row: StepRow) -> None:
        """Treat a committed row like a recorded step, which a replay must call in the same way."""
        is_comparable = row.arguments.split(":")[0] == self._arguments.split(":")[0]
        if is_comparable and row.arguments != self._arguments and not self._step.note.is_loose:
            self._journal.state.diverge(f"step {row.step!r} has committed with other arguments")

    async def _query(self, method: Callable[..., object], argument: object) -> Any:
        timeout_seconds = None if self._driver.turns is None else _ROW_SECONDS_MAX
        call: Call = (method, (argument,), {})
        answer, error = await self._driver.call(self._step.name, call, timeout_seconds)
        if error is not None:
            raise error
        return answer

    async def _with_retries(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Retry a read or write of the step's row. `_fail_attempt` raises, which ends the loop."""
        tries = 0
        while True:
            try:
                return await work()
            except (InvalidStep, CodecError) as error:
                self._fail_attempt(error)
            except Exception as error:
                tries += 1
                if tries == _ROW_TRIES_MAX:
                    in_doubt = self._in_doubt(f"{type(error).__qualname__}: {error}")
                    in_doubt.__cause__ = error
                    self._fail_attempt(in_doubt)
            await self._pause(tries)

    async def _pause(self, tries: int) -> None:
        seconds = min(_PAUSE_SECONDS * 2**tries, _PAUSE_SECONDS_MAX) * _random.uniform(0.5, 1)
        await self._driver.call(self._step.name, (time.sleep, (seconds,), {}), None)

    def _in_doubt(self, reason: str) -> TransactionInDoubt:
        return TransactionInDoubt(
            f"could not find out whether step {self._step.name!r} has committed, so the next "
            f"attempt checks again: {reason}"
        )

    def _fail_attempt(self, error: Exception) -> NoReturn:
        self._journal.state.halt(
            Stop(f"the attempt fails at step {self._step.name!r}", error=error)
        )


def _check_is_same_task(row: StepRow, status: TaskStatus) -> None:
    """Reject the row of an earlier task with this id.

    The new task may be the same work, enqueued again after a restore, or it may be other work.
    Skipping the step and repeating it could therefore both be wrong.

    A recreated cluster repeats sequence numbers, but with a later `enqueued_at_ms` than the row's.
    A forward step of the cluster's clock also makes that timestamp later, and is rejected too.
    """
    is_same = row.sequence == status.sequence and row.enqueued_at_ms >= status.enqueued_at_ms
    if is_same or row.sequence == ANY_SEQUENCE:
        return
    who = f"an earlier task with the id {row.task_id}"
    if row.sequence == status.sequence:
        who += ", or by this task before the cluster's clock was stepped forward"
    raise InvalidStep(
        f"step {row.step!r} was committed by {who}. New work needs a new id. Otherwise, change the "
        "rows with this task_id in the database and retry the task: set their sequence to "
        f"{ANY_SEQUENCE} to continue the same work, or delete them to run its steps again"
    )
