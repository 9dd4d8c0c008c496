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
    check_is_same_task,
    is_conflict,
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
"""How long an async task waits for one such try. A blocked thread could not be interrupted."""
_PAUSE_SECONDS: Final = 0.01
_PAUSE_SECONDS_MAX: Final = 1.0
_random: Final = random.SystemRandom()
"""Tasks may seed the global generator."""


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
        """Its return annotation is the type of the step's value."""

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
        perform_step: Runs an ordinary step, which provides the retries and the recording, with
            another way to call its function.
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
        self._status: TaskStatus | None = None
        self._committed: bytes | None = None
        """The step's encoded value, once it is known to have committed."""
        self._has_given_up = False
        """Whether a function that is still running must no longer commit."""
        self._is_fenced = False

    async def perform(self, step: DurableOperation) -> Outcome:
        """Run the step, and return its outcome.

        An error after the commit, for example while the value is recorded, bypasses the task's
        `except` blocks, which could refund a debit that stands. It fails the attempt instead.
        """
        self._step = step
        try:
            return await self._perform_step(step, self._commit)
        except Exception as error:
            if self._committed is None:
                raise
            self._raise_attempt_failure(error)  # For example, the task's steps have no more space.

    async def resolve_interruption(self, step: DurableOperation) -> None:
        """After a cancellation or a time limit, find out whether the step has committed.

        If it has not, ensure that it never will, and return, so that the task may handle the
        interruption. If it has, the task must not regard it as failed: record the value and stop
        the run, so that the next run receives the value.
        """
        self._step = step
        self._has_given_up = True
        if (
            self._attempt.is_lost_or_stopping
            or self._state.stop
            or self._state.fatal_error is not None
        ):
            return  # The run is ending, so no `except` block can run another step.
        if self._attempt.is_deployment_check:
            return  # `raftq replay` must not write to the database.
        step.is_running = True  # The task must not be suspended meanwhile.
        try:
            committed = await self._fence()
            is_recorded = step.new_record is not None
            if committed is not None and not is_recorded:
                await self._recorder.record_value(self._driver, step, committed)
        except Exception as error:
            self._raise_attempt_failure(error)
        except BaseException:  # For example, a second cancellation.
            in_doubt = self._in_doubt("it was interrupted again")
            self._state.stop_unless_stopped(Stop(in_doubt.message, error=in_doubt))
            raise
        if committed is not None:
            self._state.stop_and_unwind(
                Stop(f"step {step.name!r} had committed when it was interrupted")
            )

    # ------------------------------------------------------------ the function

    async def _commit(
        self, name: str, call: Call, timeout_seconds: float | None
    ) -> tuple[object, Exception | None]:
        """Commit the step at most once. Return (encoded value, None) or (None, error).

        An error does not prove that nothing has committed: the reply to the commit may be lost, or
        a thread that has timed out may still commit. So the step is fenced before it fails.
        """
        value, error = await self._run_with_conflict_retries(call, timeout_seconds)
        if error is None:
            return value, None

        self._state.raise_if_stopped()
        value = await self._fence()
        if value is None:
            return None, error
        details = {"task_id": str(self._attempt.task_id), "step": name}
        text = self._attempt.secrets.text(f"{type(error).__qualname__}: {error}")
        _log.warning("transaction_committed_despite_error", extra={**details, "error": text})
        return value, None

    async def _run_with_conflict_retries(
        self, call: Call, timeout_seconds: float | None
    ) -> tuple[bytes | None, Exception | None]:
        """Run the function unless the step has committed, and retry if a transaction conflicts.

        Return (encoded value, None), or (None, the error of the last try).
        """
        tries = 0
        while True:
            self._state.raise_if_stopped()
            row, value = await self._with_retries(self._read_row_and_value)
            if value is not None:  # An earlier or a concurrent run has committed.
                return value, None
            value, error = await self._run_function(call, row, timeout_seconds)
            if error is None:
                self._committed = value
                return value, None
            tries += 1
            if tries == CONFLICT_TRIES_MAX or not is_conflict(error):
                return None, error
            await self._pause(tries)

    async def _run_function(
        self, call: Call, row: StepRow | None, timeout_seconds: float | None
    ) -> tuple[bytes | None, Exception | None]:
        """Run the function in a transaction that also writes its value in the place of `row`.

        Return (encoded value, None) if that has committed, or else (None, error).
        """
        encoded: list[bytes] = []  # `finish` adds the function's value, just before the commit.

        def finish(value: object) -> RowWrite:
            if self._has_given_up or self._attempt.is_lost_or_stopping:
                raise RowChanged(self._step.name)  # Do not compete with the coming fence.
            encoded.append(self._checked_value(value))
            return self._replacing(row, encoded[0])

        _function, args, kwargs = call
        run: Call = (self._database.run, (args, kwargs, finish), {})
        _, error = await self._driver.call(self._step.name, run, timeout_seconds)
        if error is None:
            return encoded[0], None
        # If the function raised a frozen dataclass, the database's `with` blocks failed to set its
        # `__traceback__`, and raised that error instead. The original is recovered only here: a
        # wrapper around those blocks would keep a time limit from interrupting a hanging commit.
        original = replaced_by(error)
        return None, original if isinstance(original, Exception) else error

    def _checked_value(self, value: object) -> bytes:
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
        stored = self._encode(value)
        self._recorder.check_size(self._step, stored)
        try:
            self._value_type.decode(stored, "step", name)
        except UnreadableResult as error:  # It must not look like the function's own failure.
            raise InvalidStep(error.message) from None
        return stored

    # ------------------------------------------------------------ the row

    async def _fence(self) -> bytes | None:
        """Prevent any pending commit of the step. Return its value if it has already committed.

        For example, a thread that has timed out may still be running the step's function.
        """
        self._has_given_up = True
        if self._committed is None and not self._is_fenced:
            await self._with_retries(self._write_fence)  # Its read may find a committed value.
            self._is_fenced = True
        return self._committed

    async def _write_fence(self) -> None:
        """Give a row without a value a new revision, which fails every pending compare-and-swap."""
        row, value = await self._read_row_and_value()
        if value is None:
            await self._query(self._database.write, self._replacing(row, None))

    async def _read_row_and_value(self) -> tuple[StepRow | None, bytes | None]:
        """Return the step's row, if it exists, and its encoded value, if it has committed.

        The value is also kept in `_committed`, because no later error may then fail the step.
        """
        # Only the first call requests the status, which shows whether a row is this task's.
        self._status = self._status or await self._check_lease()
        status = self._status
        row: StepRow | None = await self._query(self._database.read, self._row_id)
        if row is not None and row.value is not None:
            check_is_same_task(row, status)
            self._committed = self._codecs.decode_inline(row.value)
            self._check_arguments(row)
        elif row is not None:
            # A newer attempt may have written this empty row to keep this worker from committing.
            await self._check_lease()
        return row, self._committed

    async def _check_lease(self) -> TaskStatus:
        """Return the task's status from the cluster, or stop the run if it has lost its lease.

        Storing the lease's token in the row could not replace this request: after a backup has been
        restored twice, a newer lease can have a smaller token than an older one.
        """
        read = self._driver.send(lambda client: client.task(self._attempt.task_id))
        status = await self._state.abandon_if_lease_is_lost(read)
        if status.token != self._attempt.token or status.state is not TaskState.LEASED:
            self._state.abandon_run("the attempt has lost its lease")
        return status

    @property
    def _row_id(self) -> UUID:
        """The step's idempotency key, combined with the session's id in testing mode.

        In-memory clusters all generate the same task ids, and the database may outlive them.
        """
        key = self._idempotency_key(self._step)
        session_id: UUID | None = getattr(self._attempt.app._access, "session_id", None)
        return UUID(key) if session_id is None else uuid5(session_id, key)

    def _replacing(self, old: StepRow | None, value: bytes | None) -> RowWrite:
        """Return a write of the step's row that succeeds only if the row is still `old`.

        With a `value` of None it is a fence: only its new revision matters.
        """
        status = self._status
        assert status is not None
        row = StepRow(
            id=self._row_id,
            task_id=self._attempt.task_id,
            step=self._step.name,
            revision=uuid4(),
            sequence=status.sequence,
            enqueued_at_ms=status.enqueued_at_ms,
            written_at_ms=now_ms(),
            arguments=self._arguments,
            value=self._codecs.encode_inline(value) if value else value,  # None and b"" stay.
        )
        return RowWrite(row, None if old is None else old.revision)

    @property
    def _arguments(self) -> str:
        """This call as "VERSION:DIGEST" for `StepRow.arguments`, or "" if it has no digest."""
        digest = self._step.note.arguments_digest
        return "" if digest is None else f"{self._attempt.version}:{digest.hex()}"

    def _check_arguments(self, row: StepRow) -> None:
        """Report a divergence if the step committed as `debit(10)`, and is now `debit(20)`."""
        committed_version = row.arguments.split(":")[0]  # The format is "VERSION:DIGEST".
        current_version = self._arguments.split(":")[0]
        # Another version of the task may pass other arguments. So may a call that a replay need
        # not repeat, such as one inside another step.
        may_differ = committed_version != current_version or self._step.note.is_nested_or_threaded
        if not may_differ and row.arguments != self._arguments:
            self._state.raise_or_warn_divergence(
                f"step {row.step!r} has committed with other arguments"
            )

    async def _query(self, method: Callable[..., object], argument: object) -> Any:
        """Call a method of the database, which may be blocking or async, and return its result."""
        timeout_seconds = None if self._driver.is_blocking else _ROW_SECONDS_MAX
        call: Call = (method, (argument,), {})
        answer, error = await self._driver.call(self._step.name, call, timeout_seconds)
        if error is not None:
            raise error
        return answer

    async def _with_retries(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of a read or write of the step's row, with a few tries.

        If all fail, it is unknown whether the step has committed, so the whole attempt fails.
        """
        tries = 0
        while True:
            try:
                return await work()
            except (InvalidStep, CodecError) as error:  # Another try would not help.
                self._raise_attempt_failure(error)
            except Exception as error:
                tries += 1
                if tries == _ROW_TRIES_MAX:
                    in_doubt = self._in_doubt(f"{type(error).__qualname__}: {error}")
                    in_doubt.__cause__ = error
                    self._raise_attempt_failure(in_doubt)
            await self._pause(tries)

    async def _pause(self, tries: int) -> None:
        """Sleep before another try, with an exponential backoff and jitter."""
        seconds = min(_PAUSE_SECONDS * 2**tries, _PAUSE_SECONDS_MAX) * _random.uniform(0.5, 1)
        await self._driver.call(self._step.name, (time.sleep, (seconds,), {}), None)

    def _in_doubt(self, reason: str) -> TransactionInDoubt:
        return TransactionInDoubt(
            f"could not find out whether step {self._step.name!r} has committed, so the next "
            f"attempt checks again: {reason}"
        )

    def _raise_attempt_failure(self, error: Exception) -> NoReturn:
        """Fail the attempt with an error that the task's handlers never receive."""
        self._state.stop_and_unwind(
            Stop(f"the attempt fails at step {self._step.name!r}", error=error)
        )
