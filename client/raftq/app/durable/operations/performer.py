"""Performs a new operation, which has no record.

Before it begins, the replay must have repeated all required calls, and the failures that the task
has seen must be recorded, because the operation may act on them.
"""

import asyncio
import time
from typing import Final, NamedTuple, NoReturn

from raftq.app.durable.code_changes.repeated_work import RepeatedWorkGuard
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.feeds.run_feed import RunFeed
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.repair.dry_run import Repair
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.divergence import diverge_if_records_skipped
from raftq.app.durable.run.operation import DurableOperation, Outcome, Perform
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.app.errors.groups import leaves
from raftq.protocol.errors import Conflict
from raftq.protocol.steps import RecordedStep


class _Failure(NamedTuple):
    """The exception with which a new operation has ended."""

    error: BaseException
    raftq_error: Exception | None = None
    """`error` or a member of that group, if raftq itself has raised it. No replay repeats that."""


class Performer:
    """Performs an operation for the first time, and delivers its outcome to the task."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        cursor: ReplayCursor,
        failures: Failures,
        feed: RunFeed,
        outbox: RecordOutbox,
        recorder: StepRecorder,
        repeated_work: RepeatedWorkGuard,
        repair: Repair,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._cursor: Final = cursor
        self._failures: Final = failures
        self._feed: Final = feed
        self._outbox: Final = outbox
        self._recorder: Final = recorder
        self._repeated_work: Final = repeated_work
        self._repair: Final = repair

    async def perform(
        self, driver: StepDriver, operation: DurableOperation, perform: Perform
    ) -> Outcome:
        """Do the work of a new operation if it may begin, and return its step or its exception.

        Concurrent operations return in the order of their positions, which a replay repeats.

        Args:
            perform: Does the operation's own work, such as calling and recording a step.
        """
        await self._recorder.require_step_support(driver)
        self._raise_if_too_late_to_begin()
        if self._repair.is_dry_run:
            self._stop_dry_run(operation)
        self._check_for_divergence(operation)
        self._announce_new_operation(operation)
        if self._may_have_something_to_record(operation):
            await self._record_caught_failures(driver, operation)

        self._calls.mark_started(operation)
        result = await _perform_and_catch(operation, perform)
        operation.ended_at = time.monotonic()
        operation.is_running = False

        if isinstance(result, _Failure):
            await self._deliver_failure(driver, operation, result)
            return result.error
        operation.new_record = result
        await driver.wait_to_return(operation, self._existing_or_next_position(operation))
        self._advance_cursor(operation)
        return result

    # ------------------------------------------------------------ before it begins

    def _raise_if_too_late_to_begin(self) -> None:
        """Raise `Suspended` if the run has stopped, or if the task's function has raised."""
        if self._state.has_function_raised:
            self._state.raise_if_ending()
        else:  # Even after the function has returned, a step that a subtask had called may begin.
            self._state.raise_if_stopped()

    def _stop_dry_run(self, operation: DurableOperation) -> NoReturn:
        """Stop a dry run of `raftq task repair`, which must not begin a new operation."""
        # The first dry run replays the records as they are, and so must repeat every
        # call. The second hides some failures, precisely to see which calls are then missing.
        if self._repair.is_baseline_dry_run:
            self._diverge_if_records_skipped(operation)
        self._repair.end_dry_run(self._calls.open_operations)

    def _check_for_divergence(self, operation: DurableOperation) -> None:
        """Report a divergence if a new operation skips recorded work, or would repeat it."""
        if operation.note.is_nested_or_threaded:
            return  # Such a call has no fixed place among the records.
        self._diverge_if_records_skipped(operation)
        self._repeated_work.check_and_mark_if_inserted(operation)

    def _diverge_if_records_skipped(self, operation: DurableOperation) -> None:
        """Diverge if, for example, the task reaches a new "ship" before the recorded "charge"."""
        if self._cursor.uncalled_required:
            event = f"reached the new step {operation.name!r}"
            diverge_if_records_skipped(self._state, self._cursor, event)

    def _announce_new_operation(self, operation: DurableOperation) -> None:
        """Notify `raftq replay` and the feed of `emit` that the task has reached new work."""
        if self._attempt.deployment_observer is not None:
            self._attempt.deployment_observer(operation)
        if self._feed.is_replaying and not operation.is_nested:
            self._feed.end_replay(
                self._calls.open_operations
            )  # Items emitted from now on are not repeats.

    def _may_have_something_to_record(self, operation: DurableOperation) -> bool:
        """Return whether failures or unsent records precede an operation, which is rare."""
        return operation.failure_count_at_call > 0 or self._recorder.has_unsent_records

    async def _record_caught_failures(
        self, driver: StepDriver, operation: DurableOperation
    ) -> None:
        """Record the failures that the task has caught, and send the outbox along with them.

        If the task catches a failed "ship" and calls "refund", every replay must see "ship" fail.
        """
        caught = self._failures.held_before(operation)
        # If a loop only calls the failed step again, its failures are recorded with its value.
        are_all_of_this_step = all(failure.stored.name == operation.name for failure in caught)
        to_record = [] if are_all_of_this_step else caught
        has_sent_request = await self._recorder.flush(driver, to_record)
        if has_sent_request:  # The run may have stopped meanwhile.
            self._raise_if_too_late_to_begin()

    # ------------------------------------------------------------ after it has ended

    async def _deliver_failure(
        self, driver: StepDriver, operation: DurableOperation, failure: _Failure
    ) -> None:
        """Wait until the task may receive a failure, and hold it, unless the run stops instead.

        A held failure is only in memory. It is recorded once the task calls another operation.
        """
        self._end_run_if_step_is_not_at_fault(failure)
        if not driver.is_blocking:
            await _resume_without_pending_exception()
        await driver.wait_to_return(operation, self._existing_or_next_position(operation))
        self._failures.hold(operation, failure.error, operation.note)
        self._advance_cursor(operation)

    def _end_run_if_step_is_not_at_fault(self, failure: _Failure) -> None:
        """Keep the task from acting on a failure that the worker, the nodes or raftq have caused.

        The first two raise `Suspended`. An error of raftq's own still reaches the task, but ends
        it afterwards if it is an `@app.durable`. Any other task only gets a warning.
        """
        self._state.raise_if_stopped()  # The worker may have interrupted the step's function.
        self._state.requeue_and_raise_if_nodes_too_old(failure.error)
        if failure.raftq_error is not None:
            self._state.mark_fatal_or_warn(failure.raftq_error)

    def _existing_or_next_position(self, operation: DurableOperation) -> int:
        """Return the position that an outcome got when it was recorded, or else use up the next."""
        has_position = operation.position != 0  # A failure usually has none yet.
        return operation.position if has_position else self._outbox.take_position()

    def _advance_cursor(self, operation: DurableOperation) -> None:
        """Move the cursor past an outcome that the task receives, and past its failed tries."""
        self._cursor.advance_to_position(operation.position, operation.note)
        self._cursor.consume_records(operation.name)


async def _perform_and_catch(
    operation: DurableOperation, perform: Perform
) -> RecordedStep | _Failure:
    """Do an operation's work, and return its recorded step or its failure.

    Args:
        perform: It returns the exception of a step's function, and raises raftq's own errors, such
            as that for a value that is too large to store.
    """
    try:
        outcome = await perform(operation)
    except Exception as error:
        # If a child's unique key is taken, the task may handle that like a step's own failure.
        is_unique_key_taken = operation.note.is_spawn and isinstance(error, Conflict)
        return _Failure(error, raftq_error=None if is_unique_key_taken else error)
    if isinstance(outcome, RecordedStep):
        return outcome
    return _Failure(outcome, raftq_error=_find_rejected_call(outcome))


def _find_rejected_call(step_error: BaseException) -> InvalidStep | None:
    """Return the error of a call that raftq has rejected inside a step, such as a sleep, if any.

    Args:
        step_error: What the step's function has raised, which may be an exception group.
    """
    for leaf in leaves(step_error):
        if isinstance(leaf, InvalidStep):
            return leaf
    return None


async def _resume_without_pending_exception() -> None:
    """Yield to the event loop once, so that the next exception gets the right `__context__`.

    If an awaited future has failed, asyncio resumes the coroutine with `throw`. Until it next
    yields, Python can give a raised exception the wrong context. A sleep resumes it with `send`.
    """
    await asyncio.sleep(0)
