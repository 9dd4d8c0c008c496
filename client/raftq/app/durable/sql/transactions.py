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
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, NoReturn, TypeVar
from uuid import UUID, uuid4, uuid5

from raftq.app.durable.drivers.driver import CallFunction, StepDriver
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation, Outcome
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.durable.sql.rows import (
    RowChanged,
    RowWrite,
    StepDatabase,
    StepRow,
    TaskIdentity,
    is_conflict,
    raise_if_committed_by_earlier_task,
)
from raftq.app.errors import CodecError, InvalidStep, UnreadableResult
from raftq.app.errors.frozen import replaced_by
from raftq.app.jobs.helper_calls import Call
from raftq.app.serialization.value_types import ValueType
from raftq.client.async_client import now_ms
from raftq.protocol.errors import RaftqError
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import TaskStatus

T = TypeVar("T")
_log: Final = logging.getLogger("raftq.app.durable.transactions")
"""Log configurations may name this logger."""
CONFLICT_TRIES_MAX: Final = 10
"""How often the function runs before a serialization failure or a deadlock reaches the task."""
_ROW_TRIES_MAX: Final = 4
"""How often a read or a fence is tried. The first try often finds a connection that is broken."""
_ROW_SECONDS_MAX: Final = 30.0
"""How long an async task waits for one such try."""
_PAUSE_SECONDS: Final = 0.01
_PAUSE_SECONDS_MAX: Final = 1.0
_random: Final = random.SystemRandom()
"""For jitter. The global generator is not used, because tasks may seed it."""


class TransactionInDoubt(RaftqError):
    """The database could not report whether a transactional step has committed.

    The attempt fails with this error, but the task's handlers never receive it, because they could
    compensate for the wrong outcome. The next attempt asks the database again.
    """

    __module__ = "raftq.app.running.durable.transactions"  # Stored errors contain this name.


class SqlStep:
    """Takes the place of a step's function, to run it in a transaction."""

    def __init__(self, database: StepDatabase, function: Callable[..., object]) -> None:
        self.database: Final = database
        self.__wrapped__: Final = function
        """The function's return annotation is the type of the step's value."""

    def __call__(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise InvalidStep(
            "a transactional function must be the function of a step: write "
            "run.step(name, transactional(…), argument), without calling or wrapping it"
        )

    def check_driver(self, name: str, driver: StepDriver) -> None:
        """Raise InvalidStep if a blocking step would have to await the database."""
        if driver.is_blocking and inspect.iscoroutinefunction(self.database.run):
            raise InvalidStep(
                f"the engine of step {name!r} is async: write `await run.astep(…)` in an "
                "`async def` task"
            )


def transactional_step(
    database: StepDatabase, function: Callable[..., object]
) -> Callable[..., Any]:
    """Return the object that `step` and `astep` accept in the place of `function`."""
    if not callable(function):
        raise InvalidStep(f"transactional needs a function, but got {type(function).__qualname__}")
    return SqlStep(database, function)


class Transaction:
    """One call of a SQL step.

    Args:
        perform_step: Retries and records the step like an ordinary one, but calls its second
            argument in the place of the step's function.
        encode: Returns the stored form of the step's value.
        idempotency_key: Returns the key of a step, which identifies its row.
    """

    def __init__(
        self,
        database: StepDatabase,
        driver: StepDriver,
        value_type: ValueType,
        attempt: DurableAttempt,
        state: RunState,
        recorder: StepRecorder,
        *,
        perform_step: Callable[[DurableOperation, CallFunction], Awaitable[Outcome]],
        encode: Callable[[object], bytes],
        idempotency_key: Callable[[DurableOperation], str],
    ) -> None:
        self._database: Final = database
        self._driver: Final = driver
        self._value_type: Final = value_type
        self._attempt: Final = attempt
        self._codecs: Final = attempt.app._codecs
        self._state: Final = state
        self._recorder: Final = recorder
        self._perform_step: Final = perform_step
        self._encode: Final = encode
        self._idempotency_key: Final = idempotency_key
        self._step: DurableOperation
        """The operation, which the runner creates later and passes to either public method."""
        self._task_identity: TaskIdentity | None = None
        """It is read from the cluster once, before the step's row."""
        self._committed_value: bytes | None = None
        """The step's encoded value, once it is known to have committed."""
        self._has_failed_or_was_interrupted = False
        """Once this is set, a function that is still running must no longer commit."""
        self._is_fenced = False

    async def perform(self, step: DurableOperation) -> Outcome:
        """Perform the step, and return its outcome.

        An error after the commit, for example while the value is recorded, fails the attempt. The
        task's `except` blocks must not receive the error: they could refund a debit that has
        committed, as if it had failed.
        """
        self._step = step
        try:
            return await self._perform_step(step, self._commit)
        except Exception as error:
            has_committed = self._committed_value is not None
            if not has_committed:
                raise
            self._fail_attempt_and_raise(error)

    async def resolve_interruption(self, step: DurableOperation) -> None:
        """After a cancellation or a time limit, find out whether the step has committed.

        If the step has committed, the task must not treat it as failed. So record the value and
        stop the run, and the next run receives the value. Otherwise prevent a later commit and
        return, so that the task may handle the interruption.
        """
        self._step = step
        self._has_failed_or_was_interrupted = True
        if self._is_run_stopping:
            return  # No `except` block can call another step, so the outcome does not matter.
        if self._attempt.is_deployment_check:
            return  # `raftq replay` must not write to the database.
        step.is_running = True  # A running step keeps the task from being suspended meanwhile.
        has_committed = await self._fence_or_record_commit()
        if has_committed:
            self._state.stop_and_raise(
                Stop(f"step {step.name!r} had committed when it was interrupted")
            )

    @property
    def _is_run_stopping(self) -> bool:
        return (
            self._attempt.is_lost_or_stopping
            or self._state.stop is not None
            or self._state.fatal_error is not None
        )

    async def _fence_or_record_commit(self) -> bool:
        """For a step that was cancelled or timed out, return whether it has committed.

        If so, record its value. If not, prevent a later commit. If this check fails or is itself
        interrupted, the task cannot be given any outcome, so the attempt fails.
        """
        try:
            committed_value = await self._fence_and_read_value()
            is_recorded = self._step.new_record is not None
            if committed_value is not None and not is_recorded:
                await self._recorder.record_value(self._driver, self._step, committed_value)
        except Exception as error:
            self._fail_attempt_and_raise(error)
        except BaseException:  # A cancellation must propagate. The attempt fails when the run ends.
            unknown_outcome = self._unknown_outcome_error("it was interrupted again")
            self._state.stop_unless_stopped(Stop(unknown_outcome.message, error=unknown_outcome))
            raise
        return committed_value is not None

    # ------------------------------------------------------------ the function

    async def _commit(
        self, name: str, call: Call, timeout_seconds: float | None
    ) -> tuple[object, Exception | None]:
        """Commit the step at most once. Return (encoded value, None) or (None, error).

        An error does not prove that nothing has committed: the reply to the commit may be lost, or
        a thread that has timed out may still commit. So after an error, prevent a later commit and
        read the step's row. If the row has a value, return the value instead of the error.
        """
        value_or_error = await self._commit_with_conflict_retries(call, timeout_seconds)
        if not isinstance(value_or_error, Exception):
            return value_or_error, None

        error = value_or_error
        self._state.raise_if_stopped()  # The task then receives no failure, so no fence is needed.
        committed_value = await self._fence_and_read_value()
        if committed_value is None:
            return None, error
        self._log_commit_despite_error(name, error)
        return committed_value, None

    def _log_commit_despite_error(self, step_name: str, error: Exception) -> None:
        details = {"task_id": str(self._attempt.task_id), "step": step_name}
        text = self._attempt.secrets.text(f"{type(error).__qualname__}: {error}")
        _log.warning("transaction_committed_despite_error", extra={**details, "error": text})

    async def _commit_with_conflict_retries(
        self, call: Call, timeout_seconds: float | None
    ) -> bytes | Exception:
        """Call the step's function unless it has committed, and retry if a transaction conflicts.

        Return the encoded value that has committed, or the error of the last try.
        """
        tries = 0
        while True:
            self._state.raise_if_stopped()
            row = await self._retry_or_fail_attempt(self._read_row_and_remember_value)
            if self._committed_value is not None:  # An earlier or a concurrent run has committed.
                return self._committed_value
            value_or_error = await self._call_in_transaction(call, row, timeout_seconds)
            if not isinstance(value_or_error, Exception):
                self._committed_value = value_or_error
                return value_or_error
            tries += 1
            if tries == CONFLICT_TRIES_MAX or not is_conflict(value_or_error):
                return value_or_error
            await self._sleep_before_next_try(tries)

    async def _call_in_transaction(
        self, call: Call, old_row: StepRow | None, timeout_seconds: float | None
    ) -> bytes | Exception:
        """Call the step's function in a transaction that also writes its value to the step's row.

        Return the encoded value if that has committed, or else the error.
        """
        encoded_value: bytes | None = None

        def row_write_for(value: object) -> RowWrite:
            """Return the write of the row. The database calls this just before it commits."""
            nonlocal encoded_value
            if self._has_failed_or_was_interrupted or self._attempt.is_lost_or_stopping:
                # This run or another worker is about to change the row, so roll back already.
                raise RowChanged(self._step.name)
            encoded_value = self._validate_and_encode(value)
            return self._write_that_replaces(old_row, value=encoded_value)

        _, args, kwargs = call  # The database already has the step's function.
        transaction: Call = (self._database.run, (args, kwargs, row_write_for), {})
        _, error = await self._driver.call(self._step.name, transaction, timeout_seconds)
        if error is not None:
            return _error_raised_by_function(error)
        assert encoded_value is not None
        return encoded_value

    def _validate_and_encode(self, value: object) -> bytes:
        """Validate and encode the value of the step's function, before the transaction commits.

        A value that cannot be recorded must raise now, while the transaction can still roll back.
        """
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
        stored = self._encode(value)
        self._recorder.raise_if_too_large(self._step, stored)
        self._raise_if_not_decodable(stored)
        return stored

    def _raise_if_not_decodable(self, stored: bytes) -> None:
        """Raise InvalidStep if a value cannot be read back as the type that the step returns."""
        try:
            self._value_type.decode(stored, "step", self._step.name)
        except UnreadableResult as error:  # It must not look like the function's own failure.
            raise InvalidStep(error.message) from None

    # ------------------------------------------------------------ the row

    async def _fence_and_read_value(self) -> bytes | None:
        """Prevent any pending commit of the step. Return its value if it has already committed.

        For example, a thread that has timed out may still be running the step's function.
        """
        self._has_failed_or_was_interrupted = True
        if self._committed_value is None and not self._is_fenced:
            await self._retry_or_fail_attempt(self._write_fence_unless_committed)
            self._is_fenced = True
        return self._committed_value  # Reading the row for the fence may have set it.

    async def _write_fence_unless_committed(self) -> None:
        """Remember the step's value if it has committed, or else keep it from committing later.

        The fence is a new revision of the row. It makes every pending compare-and-swap fail.
        """
        row = await self._read_row_and_remember_value()
        if self._committed_value is None:
            await self._query(self._database.write, self._write_that_replaces(row, value=None))

    async def _read_row_and_remember_value(self) -> StepRow | None:
        """Return the step's row, if it exists, and remember its value if the step has committed."""
        row = await self._read_row()
        self._remember_value_if_committed(row)
        return row

    async def _read_row(self) -> StepRow | None:
        """Return the step's row from the application's database, or None if it has no row yet.

        A fence (a row without a value) blocks only the runs that have read an earlier revision. A
        newer attempt may have written it, so after reading one, check that the lease is still held.
        """
        if self._task_identity is None:  # It is needed to validate the row, and to write one.
            status = await self._read_status_or_abandon_run()
            self._task_identity = TaskIdentity(status.sequence, status.enqueued_at_ms)
        row: StepRow | None = await self._query(self._database.read, self._row_id)
        if row is not None and row.is_fence:
            await self._abandon_run_if_lease_is_lost()
        return row

    def _remember_value_if_committed(self, row: StepRow | None) -> None:
        """If the step's row has a value, store it in `_committed_value`.

        Raise if the value belongs to an earlier task with the same id. Report a divergence if the
        step has committed with other arguments than those of this call.
        """
        if row is None or row.value is None:
            return
        assert self._task_identity is not None  # It was read before the row.
        raise_if_committed_by_earlier_task(row, self._task_identity)
        # This only undoes the codecs, such as encryption. The value stays serialized.
        self._committed_value = self._codecs.decode_inline(row.value)
        self._diverge_if_arguments_changed(row)

    async def _abandon_run_if_lease_is_lost(self) -> None:
        await self._read_status_or_abandon_run()

    async def _read_status_or_abandon_run(self) -> TaskStatus:
        """Return the task's status from the cluster, or abandon the run if its lease is lost."""
        request = self._driver.send(lambda client: client.task(self._attempt.task_id))
        status = await self._state.abandon_if_lease_is_lost(request)
        holds_lease = status.token == self._attempt.token and status.state is TaskState.LEASED
        if not holds_lease:
            self._state.abandon_and_raise("the attempt has lost its lease")
        return status

    @property
    def _row_id(self) -> UUID:
        """The step's idempotency key, combined with the session's id in testing mode.

        In-memory clusters all generate the same task ids, and the database may outlive them.
        """
        key = self._idempotency_key(self._step)
        session_id: UUID | None = getattr(self._attempt.app._access, "session_id", None)
        return UUID(key) if session_id is None else uuid5(session_id, key)

    def _write_that_replaces(self, old_row: StepRow | None, *, value: bytes | None) -> RowWrite:
        """Return a write of the step's row that succeeds only if the row is still `old_row`.

        Args:
            value: The step's value, or None to write only a new revision, which makes the pending
                writes of other runs fail.
        """
        task = self._task_identity
        assert task is not None  # It was read before `old_row`.
        row = StepRow(
            id=self._row_id,
            task_id=self._attempt.task_id,
            step=self._step.name,
            revision=uuid4(),
            sequence=task.sequence,
            enqueued_at_ms=task.enqueued_at_ms,
            written_at_ms=now_ms(),
            arguments=self._arguments_column,
            value=None if value is None else self._codecs.encode_inline(value),
        )
        return RowWrite(row, replaces=None if old_row is None else old_row.revision)

    @property
    def _arguments_column(self) -> str:
        """This call as "VERSION:DIGEST" for `StepRow.arguments`, or "" if it has no digest."""
        digest = self._step.note.arguments_digest
        return "" if digest is None else f"{self._attempt.version}:{digest.hex()}"

    def _diverge_if_arguments_changed(self, row: StepRow) -> None:
        """Report a divergence if the step committed as `debit(10)`, and is now `debit(20)`."""
        committed_version = row.arguments.split(":")[0]  # The format is "VERSION:DIGEST".
        current_version = self._arguments_column.split(":")[0]
        if committed_version != current_version:
            return  # Another version of the task may pass other arguments.
        if self._step.note.is_nested_or_threaded:
            return  # A replay need not repeat a nested or threaded call exactly.
        if row.arguments != self._arguments_column:
            self._state.raise_or_warn_divergence(
                f"step {row.step!r} has committed with other arguments"
            )

    async def _query(self, method: Callable[..., object], argument: object) -> Any:
        """Call a method of the database, which may be blocking or async, and return its result."""
        # A blocked thread could not be interrupted, so only an async task has a timeout.
        timeout_seconds = None if self._driver.is_blocking else _ROW_SECONDS_MAX
        call: Call = (method, (argument,), {})
        answer, error = await self._driver.call(self._step.name, call, timeout_seconds)
        if error is not None:
            raise error
        return answer

    async def _retry_or_fail_attempt(self, access_row: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of a read or write of the step's row, with a few tries.

        If all tries fail, it is unknown whether the step has committed, so the attempt fails.
        """
        tries = 0
        while True:
            try:
                return await access_row()
            except (InvalidStep, CodecError) as error:  # Another try would not help.
                self._fail_attempt_and_raise(error)
            except Exception as error:
                tries += 1
                if tries == _ROW_TRIES_MAX:
                    unknown_outcome = self._unknown_outcome_error(
                        f"{type(error).__qualname__}: {error}"
                    )
                    unknown_outcome.__cause__ = error
                    self._fail_attempt_and_raise(unknown_outcome)
            await self._sleep_before_next_try(tries)

    async def _sleep_before_next_try(self, tries: int) -> None:
        """Sleep before another try, with an exponential backoff and jitter."""
        seconds = min(_PAUSE_SECONDS * 2**tries, _PAUSE_SECONDS_MAX) * _random.uniform(0.5, 1)
        sleep: Call = (time.sleep, (seconds,), {})  # An async driver calls it in a thread.
        await self._driver.call(self._step.name, sleep, timeout_seconds=None)

    def _unknown_outcome_error(self, reason: str) -> TransactionInDoubt:
        return TransactionInDoubt(
            f"could not find out whether step {self._step.name!r} has committed, so the next "
            f"attempt checks again: {reason}"
        )

    def _fail_attempt_and_raise(self, error: Exception) -> NoReturn:
        """Fail the attempt with an error that the task's handlers never receive."""
        self._state.stop_and_raise(
            Stop(f"the attempt fails at step {self._step.name!r}", error=error)
        )


def _error_raised_by_function(error: Exception) -> Exception:
    """Return the exception of a SQL step's function, given the error of its transaction.

    The two differ only if the function raises a frozen dataclass. The database's `with` blocks then
    try to set its `__traceback__`, and raise FrozenInstanceError in its place.
    """
    # Wrapping the `with` blocks instead would keep a time limit from interrupting a hung commit.
    frozen_exception = replaced_by(error)  # This is None unless `error` has replaced one.
    return frozen_exception if isinstance(frozen_exception, Exception) else error
