"""Steps that call a function and record its value."""

import inspect
from collections.abc import Callable, Coroutine
from functools import partial
from types import CoroutineType
from typing import Any, Final, NoReturn, cast
from uuid import uuid5

from msgspec import Struct

from raftq.app.durable.code_changes import renamed_steps
from raftq.app.durable.drivers.driver import CallFunction, StepDriver
from raftq.app.durable.feeds.run_feed import RunFeed
from raftq.app.durable.mistakes import mutated_arguments
from raftq.app.durable.operations.runner import OperationRunner, value_or_raise
from raftq.app.durable.operations.step_policy import StepPolicy
from raftq.app.durable.operations.step_retries import StepRetries
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records import step_digests
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation, Outcome, running_step
from raftq.app.durable.run.state import RunState
from raftq.app.durable.sql.transactions import SqlStep, Transaction
from raftq.app.errors import InvalidStep
from raftq.app.jobs.helper_calls import Call
from raftq.app.serialization.value_types import ValueType, step_type
from raftq.protocol.steps import StepKind
from raftq.protocol.versions import Since

_DEBUGGER_TIMEOUT_SECONDS: Final = 86_400.0
"""The timeout of a step that a debugger may pause. Removing the timeout instead would move the
step's function to another thread."""
_KINDS: Final = (StepKind.VALUE,)


class StepCall(Struct, frozen=True):
    """One validated call of `step` or `astep`."""

    driver: StepDriver
    name: str
    """The name under which the step is recorded, which may be its former one."""
    note: Note
    work: Call
    """The function with its arguments."""
    policy: StepPolicy
    value_type: ValueType

    def value(self, outcome: Outcome) -> Any:
        """Return the step's value, or raise its exception."""
        return self.value_type.decode(value_or_raise(outcome).value, "step", self.name)


class Steps:
    """Implements `run.step` and `run.astep`, which call `prepare` and then `replay_or_perform`."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        feed: RunFeed,
        outbox: RecordOutbox,
        recorder: StepRecorder,
        retries: StepRetries,
        runner: OperationRunner,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._records: Final = records
        self._cursor: Final = cursor
        self._feed: Final = feed
        self._outbox: Final = outbox
        self._recorder: Final = recorder
        self._retries: Final = retries
        self._runner: Final = runner

    def prepare(self, driver: StepDriver, name: str, work: Call, policy: StepPolicy) -> StepCall:
        """Validate a call of `step` or `astep`, and determine the name and the note of its record.

        Args:
            work: The step's function with its arguments.
            policy: The options from `run.options(…)`.
        """
        name = self._attempt.checked_name(name)
        function, args, kwargs = work
        if not callable(function):
            _reject_non_function(name, function)
        value_type = step_type(self._attempt.app.serializer, name, function)
        if policy.tries_max is not None:
            self._state.require_nodes_since(Since.STEP_FAILURES, "a step with max_attempts")
        arguments_digest = step_digests.of_arguments(args, kwargs)
        record_name, original_name = renamed_steps.resolve_step_names(
            self._records, self._cursor, name, policy.formerly
        )
        # Only a renamed step has an `original_name`, and the renaming must not change its key.
        self._calls.reserve_idempotency_key(name, original_name or record_name)
        note = Note(arguments_digest=arguments_digest, original_name=original_name)
        if self._attempt.is_strict and not self._cursor.has_result_to_replay(record_name):
            # The digest reveals if the step would repeat work that is recorded under another name.
            note.function_digest = step_digests.of_function(function, args, kwargs)
        if policy.formerly:  # Records with the step's former name must not count as skipped.
            self._cursor.mark_name_reached(policy.formerly)
        return StepCall(driver, record_name, note, work, policy, value_type)

    def replay_or_perform(self, call: StepCall) -> Coroutine[Any, Any, Outcome]:
        """Return the coroutine that replays or performs a step.

        If the step fails, the coroutine returns the exception instead of raising it. The exception
        may be StopIteration, which a coroutine cannot raise.
        """
        function = call.work[0]
        if type(function) is SqlStep:  # The user has wrapped the function in `transactional(…)`.
            return self._replay_or_perform_sql_step(call, cast(Any, function))
        perform = partial(self._perform, call, call.driver.call, self._encode)
        return self._runner.replay_or_perform(
            call.driver, call.name, _KINDS, call.note, perform=perform
        )

    def _replay_or_perform_sql_step(
        self, call: StepCall, function: SqlStep
    ) -> Coroutine[Any, Any, Outcome]:
        """Return the coroutine that replays a SQL step, or performs it in a transaction."""
        function.check_driver(call.name, call.driver)
        transaction = Transaction(
            function.database,
            call.driver,
            call.value_type,
            self._attempt,
            self._state,
            self._recorder,
            perform_step=partial(self._perform_in_transaction, call),
            encode=partial(self._encode, call),
            idempotency_key=self.idempotency_key,
        )
        return self._runner.replay_or_perform(
            call.driver,
            call.name,
            _KINDS,
            call.note,
            perform=transaction.perform,
            # Before the task sees an interruption, raftq must know whether the step has committed.
            resolve_interruption=transaction.resolve_interruption,
        )

    def idempotency_key(self, step: DurableOperation) -> str:
        """Return a step's UUID, which is the same in every try and changes only with a restart."""
        # Only a renamed step has an `original_name`, and the renaming must not change its key.
        original_name = step.note.original_name or step.name
        return str(uuid5(self._attempt.task_id, f"{self._records.restart_count}:{original_name}"))

    def _perform_in_transaction(
        self, call: StepCall, step: DurableOperation, commit: CallFunction
    ) -> Coroutine[Any, Any, Outcome]:
        """Return the coroutine that performs a new SQL step.

        Args:
            commit: Calls the step's function in a transaction, and returns the encoded value.
        """
        return self._perform(call, commit, _already_encoded, step)

    async def _perform(
        self,
        call: StepCall,
        invoke: CallFunction,
        encode: Callable[[StepCall, object], bytes],
        step: DurableOperation,
    ) -> Outcome:
        """Call the function of a new step, and record its value or return its exception.

        If the step fails and has tries left, suspend the task until the next try instead.

        Args:
            invoke: Calls the function, directly or inside a SQL transaction.
            encode: Turns the value that `invoke` returns into the bytes to record.
        """
        began_after_time_limit = self._attempt.is_past_time_limit
        if step.note.is_nested_or_threaded:
            _reject_retries(step, call.policy)
        value, error = await self._call_function(call, invoke, step)
        if error is not None:
            await self._retries.suspend_if_step_gets_another_try(
                call.driver, step, call.policy, error
            )
            return error
        if isinstance(value, CoroutineType):
            _reject_coroutine(call.name, cast("Coroutine[Any, Any, object]", value))
        recorded_step = await self._recorder.record_value(call.driver, step, encode(call, value))
        if began_after_time_limit:
            # The task has caught its time limit, and this step may be a refund. If an
            # `@app.durable` now fails, it must not be retried, or it would resume refunded work.
            self._state.has_stepped_after_limit = True
        return recorded_step

    async def _call_function(
        self, call: StepCall, invoke: CallFunction, step: DurableOperation
    ) -> tuple[object, Exception | None]:
        """Call a step's function under its timeout, and return (value, None) or (None, exception).

        Args:
            invoke: Makes the call, directly or inside a SQL transaction.
        """
        if self._feed.writer is not None:  # Drop the items that an earlier try has emitted.
            self._feed.writer.discard_step(call.name)
        warn_if_arguments_changed = None
        if not self._attempt.is_on_real_cluster:  # Only testing mode looks for this mistake.
            warn_if_arguments_changed = mutated_arguments.watch(self._attempt, call.name, call.work)
        timeout_seconds = call.policy.timeout_seconds
        if timeout_seconds is not None and self._attempt.is_debugged:  # Allow for breakpoints.
            timeout_seconds = max(timeout_seconds, _DEBUGGER_TIMEOUT_SECONDS)
        self._mark_started(step, call.policy)
        context_token = running_step.set(step)  # Calls inside the function are nested in `step`.
        try:
            value_and_error = await invoke(call.name, call.work, timeout_seconds)
        finally:
            running_step.reset(context_token)
        if warn_if_arguments_changed is not None:
            warn_if_arguments_changed()
        return value_and_error

    def _mark_started(self, step: DurableOperation, policy: StepPolicy) -> None:
        """Mark a step as running, so that it counts as unfinished if the run ends during it."""
        step.is_running = True
        step.has_timeout = policy.timeout_seconds is not None
        self._outbox.on_step_started(step)

    def _encode(self, call: StepCall, value: object) -> bytes:
        """Return the stored form of a step's value, or raise InvalidStep."""
        attempt, bytes_max = self._attempt, self._recorder.value_bytes_max
        return call.value_type.encode(
            call.name, value, attempt.task_name, attempt.secrets, bytes_max, attempt.context
        )


def _already_encoded(_call: StepCall, value: object) -> bytes:
    """Return a SQL step's value unchanged, because its transaction has already encoded it."""
    return cast(bytes, value)


def _reject_non_function(name: str, function: object) -> NoReturn:
    """Raise InvalidStep for a step that was given the result of a call instead of a function."""
    if inspect.iscoroutine(function):
        function.close()  # Otherwise Python warns that it was never awaited.
    raise InvalidStep(
        f"step {name!r} needs a function, but got {type(function).__qualname__}; write "
        "step(name, function, argument), not step(name, function(argument))"
    )


def _reject_retries(step: DurableOperation, policy: StepPolicy) -> None:
    """Raise InvalidStep if a nested or threaded step has retries: it cannot suspend the task."""
    if policy.has_retries:
        raise InvalidStep(
            f"step {step.name!r} cannot have retries, because a task cannot wait for a backoff "
            "inside another step or in another thread"
        )


def _reject_coroutine(name: str, value: Coroutine[Any, Any, object]) -> NoReturn:
    """Raise InvalidStep for a value that is a coroutine, as after `run.step` of an `async def`."""
    value.close()  # Otherwise Python warns that it was never awaited.
    raise InvalidStep(
        f"the function of step {name!r} is async: write `await run.astep(…)` in an `async def` task"
    )
