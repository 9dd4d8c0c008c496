"""Runs a new operation, which has no record.

Before it begins, the replay must have repeated all required calls, and the failures that the task
has seen must be recorded, because the operation may act on them.
"""

import asyncio
import time
from typing import Final, NoReturn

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
from raftq.app.durable.run.divergence import check_nothing_skipped
from raftq.app.durable.run.operation import DurableOperation, Outcome, Perform
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.app.errors.groups import leaves
from raftq.protocol.errors import Conflict
from raftq.protocol.steps import RecordedStep


class Performer:
    """Runs an operation for the first time, and delivers its outcome to the task."""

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
        """Check that a new operation may begin, run it, and return its recorded step or its error.

        Concurrent operations return in the order of their positions, which a replay repeats.

        Args:
            perform: Does the operation's own work, such as calling and recording a step.
        """
        await self._recorder.require_step_support(driver)
        self._check_may_begin()
        self._end_replay(operation)
        if operation.failure_count_at_call or self._recorder.has_unsent_records:
            await self._record_seen_failures(driver, operation)

        self._calls.begin(operation)
        outcome, raftq_error = await _run_and_classify(operation, perform)
        operation.ended_at = time.monotonic()
        operation.is_running = False
        if isinstance(outcome, RecordedStep):
            operation.new_record = outcome
        else:
            await self._prepare_to_raise(driver, outcome, raftq_error)

        # A value got its position when it was recorded. A failure gets one now.
        position = operation.position or self._outbox.next_position()
        await driver.wait_to_return(operation, position)
        if not isinstance(outcome, RecordedStep):
            # Keep it in memory. It is recorded for replays once the task calls another operation.
            self._failures.hold(operation, outcome, operation.note)
        self._cursor.on_received(operation.position, operation.note)
        self._cursor.consume_records(operation.name)
        return outcome

    def _check_may_begin(self) -> None:
        """Raise `Suspended` if the run has stopped, or if the task's function has raised.

        If the function has returned normally, a step that one of its branches had already called
        still begins.
        """
        self._state.raise_if_stopped()
        if self._state.has_function_raised:
            self._state.raise_if_ending()  # This raises, because the function has ended.

    def _end_replay(self, operation: DurableOperation) -> None:
        """Switch from replaying to new work, unless the task has diverged or this is a dry run.

        If "charge" is recorded, and the code reaches a new "ship" without calling it, the task has
        diverged.
        """
        if self._repair.is_dry_run:
            self._end_dry_run(operation)
        if (
            not operation.note.is_nested_or_threaded
        ):  # A nested or threaded call may come at any point.
            self._check_nothing_skipped(operation)
            self._repeated_work.check_new_operation(operation)
        if (
            self._attempt.deployment_observer is not None
        ):  # `raftq replay` is checking a deployment.
            self._attempt.deployment_observer(operation)
        if self._feed.is_replaying and operation.enclosing_step is None:
            self._feed.end_replay(self._calls.open)

    def _end_dry_run(self, operation: DurableOperation) -> NoReturn:
        """Stop a dry run of `raftq task repair`, which must not begin a new operation."""
        # The first dry run, the survey, replays the records as they are, and so must repeat every
        # call. The second hides some failures, precisely to see which calls are then missing.
        if self._repair.is_survey:
            self._check_nothing_skipped(operation)
        self._repair.halt(self._calls.open)

    def _check_nothing_skipped(self, operation: DurableOperation) -> None:
        if self._cursor.uncalled_required:
            event = f"reached the new step {operation.name!r}"
            check_nothing_skipped(self._state, self._cursor, event)

    async def _record_seen_failures(self, driver: StepDriver, operation: DurableOperation) -> None:
        """Record the failures that the task has caught, before a new operation can act on them.

        If it catches a failed "ship" and calls "refund", every replay must see "ship" fail too.
        """
        held = self._failures.held_before(operation)
        is_only_retrying = all(failure.stored.name == operation.name for failure in held)
        if is_only_retrying:  # A loop calls the failed step again.
            held = []  # Those failures are recorded with its value.
        if await self._recorder.flush(driver, held):
            self._check_may_begin()  # The run may have stopped during the request.

    async def _prepare_to_raise(
        self, driver: StepDriver, error: BaseException, raftq_error: Exception | None
    ) -> None:
        """Prepare to raise an operation's exception in the task, or stop the run instead.

        Args:
            raftq_error: The part of `error` that is raftq's own, which is fatal for a strict task.
        """
        self._state.raise_if_stopped()  # The worker's interruption may have caused the failure.
        self._state.requeue_if_nodes_too_old(error)
        if raftq_error is not None:
            self._state.mark_fatal_or_warn(raftq_error)
        if not driver.is_blocking:
            # asyncio may have resumed this coroutine with `throw`, during which a raised error gets
            # the wrong `__context__`. After a sleep it uses `send`; see `failures/tracebacks.py`.
            await asyncio.sleep(0)


async def _run_and_classify(
    operation: DurableOperation, perform: Perform
) -> tuple[Outcome, Exception | None]:
    """Run an operation, and return its outcome and any error in it that is raftq's own.

    A replay repeats the failure of a user's function, but not an error of raftq's, such as a value
    that is too large to store.
    """
    try:
        outcome = await perform(operation)
    except Exception as error:  # raftq has failed. A user's exception would have been returned.
        is_spawn = operation.note.is_spawn
        if is_spawn and isinstance(error, Conflict):
            # A child's unique key is taken. The task may handle that like a step's own failure.
            return error, None
        return error, error
    if isinstance(outcome, RecordedStep):
        return outcome, None
    # The user's function has raised, possibly an exception group.
    for leaf in leaves(outcome):
        if isinstance(leaf, InvalidStep):  # raftq has rejected a call in it, such as a sleep.
            return outcome, leaf
    return outcome, None
