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
    """The exception that the task receives."""
    fatal_error: Exception | None = None
    """raftq's own error, which ends an `@app.durable` even if caught. `error` is or contains it."""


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
        self, driver: StepDriver, operation: DurableOperation, do_work: Perform
    ) -> Outcome:
        """Check that a new operation may begin, do its work, and return its record or exception.

        Args:
            do_work: For example, calls a step's function and records the value. It returns the
                record, or the exception of a step's function. It raises only the errors of raftq
                itself, for example if a value is too large to store.
        """
        if not self._attempt.nodes_store_failures:  # Such old nodes may not even store steps.
            await self._recorder.require_step_support(driver)
        self._raise_unless_operation_may_begin(operation)
        self._report_new_operation(operation)
        has_task_received_failures = operation.failure_count_at_call > 0
        if has_task_received_failures or self._recorder.has_unsent_records:
            await self._send_outbox_and_caught_failures(driver, operation)

        self._calls.mark_started(operation)
        result: RecordedStep | _Failure
        try:
            outcome = await do_work(operation)
        except Exception as raftq_error:
            result = _failure_from_raftq(operation, raftq_error)
        else:
            result = outcome if isinstance(outcome, RecordedStep) else _failure_from_step(outcome)
        operation.ended_at = time.monotonic()
        operation.is_running = False

        if isinstance(result, _Failure):
            self._suspend_or_mark_fatal_if_raftq_failed(result)
            await self._wait_for_turn_and_hold_failure(driver, operation, result.error)
            return result.error
        operation.new_record = result
        if operation.position == 0:  # Most outcomes get their position when they are recorded.
            operation.position = self._outbox.take_position()
        if not driver.is_blocking:  # Outcomes return by position, as they will in a replay.
            await driver.wait_to_return(operation, operation.position)
        self._mark_outcome_received(operation)
        return result

    # ------------------------------------------------------------ before it begins

    def _raise_unless_operation_may_begin(self, operation: DurableOperation) -> None:
        """Stop a new operation if the run is ending, is a dry run, or has diverged.

        The run diverges if the operation would skip or repeat recorded work. That raises only in an
        `@app.durable`, and logs a warning in any other task.
        """
        self._raise_if_run_stopped_or_function_raised()
        if self._repair.is_dry_run:
            self._raise_end_of_dry_run(operation)
        if operation.note.is_nested_or_threaded:
            return  # A nested or threaded call has no fixed order, so it cannot skip a record.
        if self._cursor.uncalled_required:
            self._diverge_for_skipped_records(operation)
        self._repeated_work.check_for_repeat_and_mark_insertion(operation)

    def _raise_if_run_stopped_or_function_raised(self) -> None:
        """Keep an operation from beginning after the run has stopped or its function has raised."""
        if self._state.has_function_raised:
            self._state.raise_if_ending()  # The function has ended, so this always raises.
        else:  # Even if the function has returned, a step that a subtask had called may begin.
            self._state.raise_if_stopped()

    def _raise_end_of_dry_run(self, operation: DurableOperation) -> NoReturn:
        """End a dry run of `raftq task repair` at a new operation, which it must not begin."""
        # The first (baseline) dry run is an ordinary replay, so it must not skip any record. The
        # second omits some failures, so it may skip records, such as those of an `except` block.
        if self._repair.is_baseline_dry_run and self._cursor.uncalled_required:
            self._diverge_for_skipped_records(operation)
        self._repair.end_dry_run(self._calls.open_operations)

    def _diverge_for_skipped_records(self, operation: DurableOperation) -> None:
        """Diverge, because the task has reached a new operation before all required ones.

        For example, the task calls a new "ship" without having called the recorded "charge".
        """
        event = f"reached the new step {operation.name!r}"
        diverge_if_records_skipped(self._state, self._cursor, event)

    def _report_new_operation(self, operation: DurableOperation) -> None:
        """Report to `raftq replay` and to the feed that the task has reached a new operation."""
        if self._attempt.deployment_observer is not None:  # Only `raftq replay` sets an observer.
            self._attempt.deployment_observer(operation)
        if self._feed.is_replaying and not operation.is_nested:
            # A new top-level call ends the replay, so `emit` no longer repeats earlier items.
            self._feed.end_replay(self._calls.open_operations)

    async def _send_outbox_and_caught_failures(
        self, driver: StepDriver, operation: DurableOperation
    ) -> None:
        """Before a new operation begins, record the failures that the task has caught.

        If the task catches a failed "ship" and calls "refund", every replay must see "ship" fail.
        The same request sends the other unsent records.
        """
        caught_failures = self._failures.held_before(operation)
        # A loop that only calls a failed step again needs no request for each failure. Those
        # failures are recorded later, together with the step's value.
        is_same_step_again = all(
            failure.stored.name == operation.name for failure in caught_failures
        )
        failures_to_record = [] if is_same_step_again else caught_failures
        has_sent_request = await self._recorder.flush(driver, failures_to_record)
        if has_sent_request:  # The run may have stopped during the request.
            self._raise_if_run_stopped_or_function_raised()

    # ------------------------------------------------------------ after it has ended

    def _suspend_or_mark_fatal_if_raftq_failed(self, failure: _Failure) -> None:
        """Keep the task from handling a failure that comes from raftq, and not from its own code.

        Raise `Suspended` if the worker is stopping or the nodes are too old, because a later run
        may succeed.
        """
        self._state.raise_if_stopped()  # A stopping worker interrupts the step's function.
        self._state.requeue_and_raise_if_nodes_too_old(failure.error)
        if failure.fatal_error is not None:  # For example, the step's value is too large to store.
            self._state.mark_fatal_or_warn(failure.fatal_error)

    async def _wait_for_turn_and_hold_failure(
        self, driver: StepDriver, operation: DurableOperation, error: BaseException
    ) -> None:
        """Wait for a failed operation's turn to return, and hold its failure in memory."""
        if not driver.is_blocking:
            # After an awaited future has failed, asyncio resumes this coroutine with `throw`. Until
            # the coroutine yields again, raising `error` could give it the wrong `__context__`.
            await asyncio.sleep(0)
        await driver.wait_to_return(operation, operation.position or self._outbox.take_position())
        self._failures.hold(operation, error, operation.note)
        self._mark_outcome_received(operation)

    def _mark_outcome_received(self, operation: DurableOperation) -> None:
        """Update the cursor, which tracks this run's progress, when a new operation returns."""
        self._cursor.mark_position_received(operation.position, operation.note)
        # Discard the failed tries of earlier runs, so that a later call of the name starts afresh.
        self._cursor.consume_records(operation.name)


def _failure_from_raftq(operation: DurableOperation, error: Exception) -> _Failure:
    """Return the failure for an error that raftq itself has raised during an operation's work."""
    if operation.note.is_spawn and isinstance(error, Conflict):
        return _Failure(error)  # The child's unique key is taken. The task may catch it.
    return _Failure(error, fatal_error=error)


def _failure_from_step(error: BaseException) -> _Failure:
    """Return the failure for an exception, or an exception group, from a step's function.

    The failure is fatal only if raftq has rejected a call inside the step, such as `run.sleep`.
    """
    for leaf in leaves(error):
        if isinstance(leaf, InvalidStep):
            return _Failure(error, fatal_error=leaf)
    return _Failure(error)
