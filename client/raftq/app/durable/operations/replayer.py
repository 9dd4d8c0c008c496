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
from raftq.app.durable.run.divergence import check_arguments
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
            before_return: Lets a wait check its record, and replace the outcome in it.
        """
        await driver.wait_to_return(operation, record.position)
        self._state.raise_if_stopped()
        if record.is_cancellation:
            # An earlier run cancelled this call, for example with `asyncio.timeout`. This run has
            # not, or the `await` above would have raised, and there is no value to return.
            self._state.raise_if_ending()
            why = f"the task cancelled step {record.name!r} in an earlier run, but not this time"
            self._stop_at_unreplayable_failure(record, why)
        check_arguments(self._state, operation, record)
        if (
            self._attempt.deployment_observer is not None
        ):  # `raftq replay` is checking a deployment.
            self._attempt.deployment_observer(operation)
        if before_return is not None:
            await before_return(record)
        self._advance_cursor(record)
        if record.is_completed:
            return record.step
        error = exception_records.rebuild(
            record.note.exception,
            on_unstored=partial(self._on_unstored_attribute, record),
            on_missing_class=self._on_missing_class,
        )
        self._failures.add_replayed_failure(operation, record, error)
        return error

    def _advance_cursor(self, record: StepRecord) -> None:
        """Move the cursor past a record, and report if it returns out of the recorded order.

        For example, "a" finished before "b" in the first run, but this run has received "b"
        already. That is a divergence if other code made the record, and otherwise a warning.
        """
        if (later := self._cursor.receive(record)) is not None:
            how = f"{later.name!r} returned before {record.name!r}"
            if self._patches.is_from_other_code(record):
                self._state.raise_or_warn_divergence(how)
            self._state.report_lost_order(how)
        self._cursor.consume_records(record.name)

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
        self._state.stop_and_unwind(Stop(why))

    def _on_missing_class(self, name: str) -> None:
        """Let the task wait for code that has a recorded exception's class, if that is safe.

        The task is replayed again and again while it waits. If it has started a step that has no
        record, each of those replays would repeat the step's effect.
        """
        is_too_late_to_wait = self._state.is_ending or self._outbox.has_unrecorded_steps
        if not is_too_late_to_wait:
            self._state.missing_class_name = name

    def _on_unstored_attribute(self, record: StepRecord, attribute: str) -> NoReturn:
        """End the run, because the task reads an attribute that a replayed exception lacks.

        For example, a handler reads `error.response`, which could not be stored in the record.
        """
        if self._state.has_function_ended:  # The function has ended, so there is no run to stop.
            raise AttributeError(f"the attribute {attribute!r} was not recorded with the exception")
        self._stop_at_unreplayable_failure(
            record,
            f"the exception of step {record.name!r} cannot be replayed, because `{attribute}` is "
            "missing. If that is a class, import it or keep an alias under its old name; otherwise "
            "catch the exception inside the step and return what the task needs",
        )
