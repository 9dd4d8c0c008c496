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
        outer = self._attempt.current_step  # The step whose function makes this call, if any.
        note.version = self._attempt.version
        note.is_nested_or_threaded = outer is not None or self._check_for_other_thread(driver, name)
        record, retries = self._cursor.match_call(name)
        operation = DurableOperation(
            name,
            note,
            self._attempt.token,
            outer,
            record,
            retries,
            self._failures.next_failure_number,
        )
        self._patches.annotate(operation)
        if record is None:
            if self._records.from_older_code and outer is None:
                # Code with a lower `version=` may have done this work under another name. Keep its
                # records that the replay has not reached, for `RepeatedWorkGuard` to compare.
                operation.older_code_records_ahead = self._cursor.older_code_records_ahead()
            self._check_step_limit(name)
        elif record.is_completed:
            self._check_kind(record.step, kinds)

        # Register the call with every part that tracks calls.
        self._calls.reserve_name(name, operation)
        if outer is None:
            self._feed.number_call(operation)
        if driver.turns is not None:
            driver.turns.on_called(operation)
        if self._repair.is_dry_run:
            self._repair.on_call(operation)
        return operation

    def _check_for_other_thread(self, driver: StepDriver, name: str) -> bool:
        """Return whether a blocking call is from another thread or a coroutine, if that is allowed.

        Raises:
            InvalidStep: It is, and the task is an `@app.durable`, which does not allow it.
        """
        if not driver.is_blocking or self._attempt.is_in_function_thread:
            return False
        if self._attempt.is_strict:
            raise InvalidStep(
                f"step {name!r} is a blocking call from a coroutine or another thread, whose order "
                "a replay cannot repeat; use the async methods, such as `await run.astep(…)`"
            )
        return True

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

    async def wait_for_replay(
        self,
        driver: StepDriver,
        operation: DurableOperation,
        find_substitute: Callable[[], str | None] | None,
    ) -> None:
        """Delay a call without a record until the replay has returned all records that it can.

        A wait may then turn out to have a record under another name. Old code waited for "a" or
        "b", and recorded "signal:a|b". New code waits only for "a", and may use that record.

        Args:
            find_substitute: Returns the name of such a record, which becomes `operation.record`.
        """
        await driver.wait_to_begin(operation)
        if find_substitute is not None and (substitute := find_substitute()) is not None:
            self._state.raise_if_ending()
            self._calls.reserve_name(substitute)
            operation.loaded_record, _ = self._cursor.match_call(substitute)
            self._feed.on_replayed_call(operation)
        elif (
            driver.turns is not None
            and self._records.from_older_code
            and self._cursor.uncalled_required
        ):
            # A concurrent wait may just have found a substitute among a lower version's records.
            # Let its branch replay the calls that follow, or their records would look skipped.
            await driver.turns.wait(operation, Turn.BEGIN)
