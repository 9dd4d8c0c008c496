"""The start of every call of an operation: validating it, and finding its record."""

from collections.abc import Callable, Collection
from typing import Final

from raftq.app.durable.code_changes.patches import Patches
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.feeds.run_feed import RunFeed
from raftq.app.durable.ordering.tickets import Turn
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.repair.dry_run import Repair
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.protocol import limits
from raftq.protocol.steps import RecordedStep, StepKind


class Opener:
    """Turns a call of a step, a spawn or a wait into a `DurableOperation`."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        failures: Failures,
        feed: RunFeed,
        recorder: StepRecorder,
        patches: Patches,
        repair: Repair,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._records: Final = records
        self._cursor: Final = cursor
        self._failures: Final = failures
        self._feed: Final = feed
        self._recorder: Final = recorder
        self._patches: Final = patches
        self._repair: Final = repair

    def open(
        self, driver: StepDriver, name: str, kinds: Collection[StepKind], note: Note
    ) -> DurableOperation:
        """Return the operation for a call, with its record if it has one, and reserve its name.

        Args:
            kinds: The kinds of record that this call can have made, such as SLEEP for a sleep.
            note: What is stored with the outcome for later replays. This method adds to it.
        """
        self._state.raise_if_ending()
        operation = self._create_operation(driver, name, note)
        self._patches.store_answers_with(operation)
        record = operation.loaded_record
        if record is None:
            self._remember_older_code_records(operation)
            self._check_step_limit(name)
        elif record.is_completed:  # A failure has no kind.
            self._check_kind(record.step, kinds)
        self._register(driver, operation)
        return operation

    def _create_operation(self, driver: StepDriver, name: str, note: Note) -> DurableOperation:
        """Return the operation for a call, with the records that earlier runs have made of it."""
        enclosing_step = self._attempt.current_step
        note.version = self._attempt.version
        is_nested = enclosing_step is not None
        is_threaded = not is_nested and self._is_threaded_call(driver)
        if is_threaded and self._attempt.is_strict:
            raise InvalidStep(
                f"step {name!r} is a blocking call from a coroutine or another thread, whose order "
                "a replay cannot repeat; use the async methods, such as `await run.astep(…)`"
            )
        note.is_nested_or_threaded = is_nested or is_threaded
        loaded_record, failed_tries = self._cursor.match_call(name)
        failure_count_at_call = self._failures.next_failure_number
        token = self._attempt.token
        return DurableOperation(
            name, note, token, enclosing_step, loaded_record, failed_tries, failure_count_at_call
        )

    def _is_threaded_call(self, driver: StepDriver) -> bool:
        """Return whether this is a blocking call from outside the thread of the task's function.

        An `async def` task has no such thread, so each of its blocking calls counts.
        """
        return driver.is_blocking and not self._attempt.is_in_function_thread

    def _remember_older_code_records(self, operation: DurableOperation) -> None:
        """Store on a new operation which records of older code the replay has not reached yet.

        Older code may have done the same work under another name, which is checked before the
        operation begins. That check exempts nested calls.
        """
        if self._records.from_older_code and not operation.is_nested:
            operation.older_code_records_ahead = self._cursor.older_code_records_ahead()

    def _register(self, driver: StepDriver, operation: DurableOperation) -> None:
        """Reserve the name of an operation, and report the call to the parts that track calls."""
        self._calls.reserve_name(operation.name, operation)
        if not operation.is_nested:
            self._feed.number_call(operation)
        if driver.turns is not None:  # The call is async.
            driver.turns.on_called(operation)
        if self._repair.is_dry_run:
            self._repair.on_call(operation)

    def _check_step_limit(self, name: str) -> None:
        """Reject a new operation if the task already has as many steps as it may have."""
        if self._recorder.step_count >= limits.STEPS_MAX:
            raise InvalidStep(
                f"step {name!r} was not run, because a task can have {limits.STEPS_MAX} steps: "
                "continue with run.again"
            )

    def _check_kind(self, step: RecordedStep, kinds: Collection[StepKind]) -> None:
        """Reject a call that cannot have made its record, such as a sleep for a step's value."""
        is_wait = StepKind.VALUE not in kinds  # Only steps and spawns record a value.
        is_cancelled_wait = is_wait and step.is_cancel_request  # A cancellation ends any wait.
        if step.kind in kinds or is_cancelled_wait:
            return
        raise self._state.mismatch_error(
            f"step {step.name!r} was recorded as another kind of step ({step.kind})",
            "give the new step a new name",
        )

    async def wait_to_begin_or_adopt_record(
        self,
        driver: StepDriver,
        operation: DurableOperation,
        find_substitute: Callable[[], str | None] | None,
    ) -> StepRecord | None:
        """Delay a call without a record until the replay has returned all records that it can.

        A signal wait may then adopt a substitute, which is a record with another name. For example,
        earlier code waited for "a" or "b", and recorded "signal:a|b". This code waits only for "a".

        Args:
            find_substitute: Returns the name of the substitute, if there is one.

        Returns:
            The adopted record to replay, or None if the operation is really new.
        """
        await driver.wait_to_begin(operation)
        substitute_name = None if find_substitute is None else find_substitute()
        if substitute_name is not None:
            self._adopt_record(operation, substitute_name)
        elif driver.turns is not None and self._may_other_subtask_resume_replay():
            # Wait once more, or the records that it is about to replay would look skipped.
            await driver.turns.wait(operation, Turn.BEGIN)
        return operation.loaded_record

    def _adopt_record(self, wait: DurableOperation, record_name: str) -> None:
        """Make a wait replay a record that has another name, and keep other calls from using it."""
        self._state.raise_if_ending()
        self._calls.reserve_name(record_name)
        wait.loaded_record, _failed_tries = self._cursor.match_call(record_name)
        self._feed.on_replayed_call(wait)

    def _may_other_subtask_resume_replay(self) -> bool:
        """Return whether a subtask may be about to replay records, although the replay seemed done.

        That happens if its wait has just adopted a record of older code. The subtask then continues
        to the recorded calls that follow the wait.
        """
        return bool(self._records.from_older_code) and bool(self._cursor.uncalled_required)
