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
        self._state.check_is_open()
        outer = self._attempt.current_step  # The step whose function makes this call, if any.
        note.version = self._attempt.version
        note.is_unordered = outer is not None or self._is_from_other_thread(driver, name)
        record, retries = self._cursor.match_call(name)
        operation = DurableOperation(
            name, note, self._attempt.token, outer, record, retries, self._failures.received_count
        )
        self._patches.annotate(operation)
        if record is None:
            if self._records.of_lower_versions and outer is None:
                # Older code has run this task, so the new operation might repeat its work.
                operation.lower_versions_ahead = self._cursor.lower_versions_ahead()
            self._check_step_limit(name)
        elif record.is_completed:
            self._check_kind(record.step, kinds)

        # Register the call with every part that tracks calls.
        self._calls.claim(name, operation)
        if outer is None:
            self._feed.on_call(operation)
        if driver.turns is not None:
            driver.turns.enter(operation)
        if self._repair.is_dry_run:
            self._repair.on_call(operation)
        return operation

    def _is_from_other_thread(self, driver: StepDriver, name: str) -> bool:
        """Return whether a blocking call comes from outside the thread of a `def` task.

        Raises:
            InvalidStep: It does, and the task is an `@app.durable`.
        """
        if not driver.is_blocking or self._attempt.is_callers_thread:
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
        is_wait = StepKind.VALUE not in kinds
        if step.kind in kinds or (is_wait and step.is_cancel_request):  # That can end any wait.
            return
        raise self._state.mismatch(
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

        Args:
            find_substitute: For a wait that is named after its signals, and whose name therefore
                changes with them. It returns the name of a record to use instead,
                which becomes `operation.record`.
        """
        await driver.wait_to_begin(operation)
        if find_substitute is not None and (substitute := find_substitute()) is not None:
            self._state.check_is_open()
            self._calls.claim(substitute)
            operation.record, _ = self._cursor.match_call(substitute)
            self._feed.on_replayed_call(operation)
        elif driver.turns is not None and self._records.of_lower_versions and self._cursor.expected:
            # A wait that began in the same turn may have taken a lower version's record. The calls
            # that follow it must come first, or their records would look skipped.
            await driver.turns.wait(operation, Turn.BEGIN)
