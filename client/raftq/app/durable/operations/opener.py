"""The start of every call of an operation: validating it, and finding its record."""

from collections.abc import Collection
from typing import Final

from raftq.app.durable.code_changes.patches import Patches
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.feeds.run_feed import RunFeed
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
        """Validate a call of a step, a spawn or a wait, find its record, and reserve its name.

        Args:
            kinds: The kinds of record that this call can have made, such as SLEEP for a sleep.
            note: What is stored with the outcome for later replays. This method adds the task's
                version, `is_nested_or_threaded`, and the answers of `run.patched` so far.
        """
        self._state.raise_if_ending()
        enclosing_step = self._attempt.current_step
        is_nested = enclosing_step is not None
        # An `async def` task has no thread of its own, so all of its blocking calls are threaded.
        is_threaded = (
            driver.is_blocking and not is_nested and not self._attempt.is_in_function_thread
        )
        if is_threaded:
            self._reject_threaded_call_if_strict(name)
        note.version = self._attempt.version
        note.is_nested_or_threaded = is_nested or is_threaded

        operation = self._find_records_and_create_operation(name, note, enclosing_step)
        if self._patches.is_in_use:
            self._patches.add_answers_and_queue_markers(operation)
        record = operation.loaded_record
        if record is None:
            if self._records.from_older_code and not is_nested:
                # `RepeatedWorkGuard` uses these records to detect a renamed or an inserted step.
                # It does not check nested calls, which have no fixed order.
                operation.older_records_ahead_at_call = self._cursor.older_code_records_ahead()
            if self._recorder.step_count >= limits.STEPS_MAX:
                raise _too_many_steps(name)
        elif record.is_completed:  # The record of a failure has no kind.
            self._raise_if_kind_differs(record.step, kinds)
        self._calls.reserve_name(name, operation)
        self._notify_feed_turns_and_dry_run(driver, operation)
        return operation

    def _reject_threaded_call_if_strict(self, name: str) -> None:
        """Raise InvalidStep for a threaded call, if the task is an `@app.durable`."""
        if self._attempt.is_strict:
            raise InvalidStep(
                f"step {name!r} is a blocking call from a coroutine or another thread, whose order "
                "a replay cannot repeat; use the async methods, such as `await run.astep(…)`"
            )

    def _find_records_and_create_operation(
        self, name: str, note: Note, enclosing_step: DurableOperation | None
    ) -> DurableOperation:
        """Match a call with the records that earlier runs have made, and return its operation."""
        records = self._cursor.match_call(name)
        return DurableOperation(
            name=name,
            note=note,
            token=self._attempt.token,
            enclosing_step=enclosing_step,
            loaded_record=records.outcome,
            failed_tries=records.failed_tries,
            # Failures are numbered from 0, so the next number is the count so far. The task may
            # have caught these failures, so a new operation records them before it begins.
            failure_count_at_call=self._failures.next_failure_number,
        )

    def _notify_feed_turns_and_dry_run(
        self, driver: StepDriver, operation: DurableOperation
    ) -> None:
        """Report a call to the parts of the engine that track the task's calls."""
        if operation.enclosing_step is None:  # The feed tracks the items before a top-level call.
            self._feed.on_top_level_call(operation)
        if driver.turns is not None:  # Only async calls take turns.
            driver.turns.on_called(operation)
        if self._repair.is_dry_run:  # `raftq task repair` compares the calls of its dry runs.
            self._repair.on_call(operation)

    def _raise_if_kind_differs(self, step: RecordedStep, kinds: Collection[StepKind]) -> None:
        """Reject a call whose name was recorded by another kind of operation.

        For example, `run.sleep("a", …)` cannot replay the record of `run.step("a", …)`.

        Args:
            step: The record with the call's name.
            kinds: The kinds of record that the call can make.
        """
        is_wait = StepKind.VALUE not in kinds  # Only steps and spawns record a value.
        is_cancelled_wait = is_wait and step.is_cancel_request  # A cancellation ends any wait.
        if step.kind in kinds or is_cancelled_wait:
            return
        raise self._state.mismatch_error(
            f"step {step.name!r} was recorded as another kind of step ({step.kind})",
            "give the new step a new name",
        )

    def assign_substitute_record(
        self, wait: DurableOperation, record_name: str
    ) -> StepRecord | None:
        """Give a signal wait a record that has another name, and return that record.

        For example, a wait for "a" gets the record "signal:a|b" of code that also waited for "b".
        """
        self._state.raise_if_ending()
        self._calls.reserve_name(record_name)  # No other call may replay the same record.
        wait.loaded_record = self._cursor.match_call(record_name).outcome
        # A replay holds back what the task emits. The record proves that an earlier run has reached
        # this wait, and so has already sent the items before it.
        self._feed.drop_withheld_items_if_recorded(wait)
        return wait.loaded_record

    def has_older_code_and_uncalled_records(self) -> bool:
        """Return whether older code has made records, and any required record is still uncalled."""
        return bool(self._records.from_older_code and self._cursor.uncalled_required)


def _too_many_steps(name: str) -> InvalidStep:
    return InvalidStep(
        f"step {name!r} was not run, because a task can have {limits.STEPS_MAX} steps: "
        "continue with run.again"
    )
