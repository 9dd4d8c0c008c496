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

        Concurrent operations return in the order in which they were recorded.

        Args:
            before_return: Lets a wait check its record, and change the outcome in it in place.
        """
        await driver.wait_to_return(operation, record.position)
        self._state.raise_if_stopped()
        if record.is_cancellation:  # Had this run cancelled it too, the `await` would have raised.
            self._stop_at_missing_cancellation(record)
        diverge_if_arguments_differ(self._state, operation, record)
        if self._attempt.deployment_observer is not None:  # This is a check by `raftq replay`.
            self._attempt.deployment_observer(operation)
        if before_return is not None:
            await before_return(record)
        self._advance_cursor(record)
        return record.step if record.is_completed else self._replay_failure(operation, record)

    def _replay_failure(self, operation: DurableOperation, record: StepRecord) -> BaseException:
        """Rebuild a recorded exception, add it to the failures of this run, and return it."""
        error = exception_records.rebuild(
            record.note.exception,
            on_unstored=partial(self._raise_for_unstored_attribute, record),
            on_missing_class=self._request_class_if_safe,
        )
        self._failures.add_replayed_failure(operation, record, error)
        return error

    def _advance_cursor(self, record: StepRecord) -> None:
        """Move the cursor past a record, and report it if a later record has returned before it."""
        overtaking_record = self._cursor.advance_and_find_overtaker(record)
        if overtaking_record is not None:
            self._report_changed_order(record, overtaking_record)
        self._cursor.consume_records(record.name)

    def _report_changed_order(self, record: StepRecord, overtaking_record: StepRecord) -> None:
        """Warn that two concurrent operations have returned in the opposite of the recorded order.

        If the code has changed since the record was made, that is also a divergence, which raises
        in an `@app.durable`.
        """
        how = f"{overtaking_record.name!r} returned before {record.name!r}"
        if self._patches.is_from_other_code(record):
            self._state.raise_or_warn_divergence(how)
        self._state.warn_of_changed_order(how)

    def _stop_at_missing_cancellation(self, record: StepRecord) -> NoReturn:
        """End the run, because it has not cancelled a call that an earlier run has cancelled.

        For example, `asyncio.timeout` expired only the first time. There is no value to return.
        """
        self._state.raise_if_ending()  # A run that ends anyway need not repeat the cancellation.
        why = f"the task cancelled step {record.name!r} in an earlier run, but not this time"
        self._stop_at_unreplayable_failure(record, why)

    def _stop_at_unreplayable_failure(self, record: StepRecord, why: str) -> NoReturn:
        """End the run, because a recorded failure cannot be raised as it was the first time.

        A strict task diverges. Any other withdraws the failure, so its next run repeats the step.
        """
        self._state.raise_if_stopped()
        if self._attempt.is_strict:
            self._state.keep_first_divergence(why)
            self._state.raise_fatal(InvalidStep(why))
        advice = f"{why}; the step runs again"
        self._attempt.warn("failure_not_replayed", step=record.name, advice=advice)
        self._outbox.withdraw(record.failure, has_dependents=True)
        self._state.stop_and_raise(Stop(why))

    def _request_class_if_safe(self, class_name: str) -> None:
        """Store the name of a missing exception class, so that the task waits for code with it.

        The task is replayed again and again while it waits. If it has started a step that has no
        record, each of those replays would repeat the step's effect.
        """
        is_too_late_to_wait = self._state.is_ending or self._outbox.has_unrecorded_steps
        if not is_too_late_to_wait:
            self._state.missing_class_name = class_name

    def _raise_for_unstored_attribute(self, record: StepRecord, attribute: str) -> NoReturn:
        """End the run, because the task reads an attribute that a replayed exception lacks.

        For example, a handler reads `error.response`, which could not be stored in the record.
        """
        if self._state.has_function_ended:  # There is no run left to stop.
            raise AttributeError(f"the attribute {attribute!r} was not recorded with the exception")
        self._stop_at_unreplayable_failure(
            record,
            f"the exception of step {record.name!r} cannot be replayed, because `{attribute}` is "
            "missing. If that is a class, import it or keep an alias under its old name; otherwise "
            "catch the exception inside the step and return what the task needs",
        )
