"""Returns the recorded outcome of an operation that an earlier run has performed."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NoReturn, TypeAlias

from raftq.app.durable.code_changes.patches import Patches
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures import exception_records
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.divergence import diverge_if_arguments_differ
from raftq.app.durable.run.operation import DurableOperation, Outcome
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.errors import InvalidStep

BeforeReturn: TypeAlias = Callable[[StepRecord], Awaitable[None]]


class RecordReplayer:
    """Answers a call from its record, without running the operation again."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        cursor: ReplayCursor,
        failures: Failures,
        outbox: RecordOutbox,
        patches: Patches,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._cursor: Final = cursor
        self._failures: Final = failures
        self._outbox: Final = outbox
        self._patches: Final = patches

    async def replay(
        self,
        driver: StepDriver,
        operation: DurableOperation,
        record: StepRecord,
        before_return: BeforeReturn | None,
    ) -> Outcome:
        """Check a call against its record, and return the recorded step or the rebuilt exception.

        Args:
            before_return: Only for a wait. If the code has changed, this callback may diverge, or
                replace the signal in `record` with one that has arrived earlier.
        """
        # Concurrent operations return in the order in which they were recorded.
        await driver.wait_to_return(operation, record.position)
        self._state.raise_if_stopped()
        if record.is_cancellation:
            # An earlier run has cancelled this call. If this run had done so too, the `await` above
            # would have raised `CancelledError`.
            self._raise_because_not_cancelled_again(record)
        diverge_if_arguments_differ(self._state, operation, record)
        if self._attempt.deployment_observer is not None:  # Only `raftq replay` sets an observer.
            self._attempt.deployment_observer(operation)
        if before_return is not None:
            await before_return(record)
        later_record = self._cursor.advance_and_find_later_returned(record)
        if later_record is not None:
            self._report_changed_order(record, later_record)
        self._cursor.consume_records(record.name)  # Another call must not replay the same record.
        return record.step if record.is_completed else self._replay_failure(operation, record)

    def _replay_failure(self, operation: DurableOperation, record: StepRecord) -> BaseException:
        """Rebuild a recorded exception, add it to the failures of this run, and return it."""
        # The callbacks are only called if the exception, or a part of it, cannot be rebuilt.
        error = exception_records.rebuild(
            record.note.exception,
            on_unstored=partial(self._raise_for_missing_attribute_or_class, record),
            on_missing_class=self._remember_missing_class_if_task_can_wait,
        )
        self._failures.add_replayed_failure(operation, record, error)
        return error

    def _report_changed_order(self, record: StepRecord, later_record: StepRecord) -> None:
        """Report that `later_record` has returned before `record`, unlike in the recorded run.

        With unchanged code, the order matters only in a race, so this logs a warning. With changed
        code it is a divergence too: an `@app.durable` raises, and another task logs both warnings.
        """
        description = f"{later_record.name!r} returned before {record.name!r}"
        has_code_changed = self._patches.may_be_from_other_code(record)
        if has_code_changed:
            self._state.raise_or_warn_divergence(description)
        self._state.warn_of_changed_order(description)

    def _raise_because_not_cancelled_again(self, record: StepRecord) -> NoReturn:
        """End the run, because an earlier run has cancelled a call and this run has not.

        For example, `asyncio.timeout` expired only the first time. The call has no value to return.
        """
        self._state.raise_if_ending()  # A run that ends anyway need not repeat the cancellation.
        reason = f"the task cancelled step {record.name!r} in an earlier run, but not this time"
        self._raise_for_unreplayable_failure(record, reason)

    def _raise_for_unreplayable_failure(self, record: StepRecord, reason: str) -> NoReturn:
        """End the run, because a recorded failure cannot be raised as it was the first time.

        An `@app.durable` diverges. Any other task performs the failed step again in its next run.
        """
        self._state.raise_if_stopped()
        if self._attempt.is_strict:
            self._state.keep_first_divergence(reason)  # Operators see this in the task's details.
            self._state.raise_fatal(InvalidStep(reason))
        else:
            self._withdraw_failure_and_stop_run(record, reason)

    def _withdraw_failure_and_stop_run(self, record: StepRecord, reason: str) -> NoReturn:
        """Mark a failure as not to be replayed, and stop the run. The next run repeats the step."""
        advice = f"{reason}; the step runs again"
        self._attempt.warn("failure_not_replayed", step=record.name, advice=advice)
        # The dependents are the records that an `except` block for this failure may have made, such
        # as a refund. If the step now succeeds, the task may skip those records.
        self._outbox.withdraw(record.failure, has_dependents=True)
        self._state.stop_and_raise(Stop(reason))

    def _remember_missing_class_if_task_can_wait(self, class_name: str) -> None:
        """Store the name of an exception class that this worker lacks, unless it is too late.

        When the run ends, the task then waits for a worker whose code has that class.
        """
        # A waiting task is replayed again and again. If this run has started a step that has no
        # record yet, each of those replays would repeat the step's effect.
        is_too_late_to_wait = self._state.is_ending or self._outbox.has_run_steps_without_record
        if not is_too_late_to_wait:
            self._state.missing_class_name = class_name

    def _raise_for_missing_attribute_or_class(
        self, record: StepRecord, missing_name: str
    ) -> NoReturn:
        """End the run, because the task needs a part of a recorded exception that is unavailable.

        Args:
            missing_name: An attribute that could not be stored, such as "HTTPError.response", or a
                class that this worker's code does not have.
        """
        if self._state.has_function_ended:
            # Code such as an error reporter reads an attribute, and there is no run left to end.
            raise AttributeError(
                f"the attribute {missing_name!r} was not recorded with the exception"
            )
        self._raise_for_unreplayable_failure(
            record,
            f"the exception of step {record.name!r} cannot be replayed, because `{missing_name}` "
            "is missing. If that is a class, import it or keep an alias under its old name; "
            "otherwise catch the exception inside the step and return what the task needs",
        )
