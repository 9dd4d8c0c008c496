"""Ends a run whose function has returned or raised, and decides what the worker reports.

A stop, such as a suspension, takes precedence over a fatal error of raftq's own, and both over the
function's outcome. But a stop never hides an interrupt, such as a time limit.
"""

import asyncio
from typing import Final

from raftq.app.durable.code_changes.repeated_work import RepeatedWorkGuard
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.ending.dry_run_end import DryRunEnd
from raftq.app.durable.ending.escapes import Escapes, name_of_escaped_wait
from raftq.app.durable.ending.final_stops import FinalStops, is_interrupt
from raftq.app.durable.ending.return_checks import ReturnChecks
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.operations.signal_values import SignalValues
from raftq.app.durable.ordering.turns import POLL_SECONDS
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.run.attempt import DurableAttempt, LeasedRun
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.errors import Suspended
from raftq.app.errors.groups import leaves
from raftq.protocol.commands import SuspendItem
from raftq.protocol.errors import RaftqError


class RunEnd:
    """Finishes the open operations of a run, sends its last records, and chooses its outcome.

    Args:
        dry_run: Replaces the final checks in a dry run of `raftq task repair`. Otherwise None.
    """

    def __init__(
        self,
        run: LeasedRun,
        driver: StepDriver,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        recorder: StepRecorder,
        signal_values: SignalValues,
        repeated_work: RepeatedWorkGuard,
        escapes: Escapes,
        final_stops: FinalStops,
        return_checks: ReturnChecks,
        dry_run: DryRunEnd | None,
    ) -> None:
        self._run: Final = run
        self._driver: Final = driver
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._recorder: Final = recorder
        self._signal_values: Final = signal_values
        self._repeated_work: Final = repeated_work
        self._escapes: Final = escapes
        self._final_stops: Final = final_stops
        self._return_checks: Final = return_checks
        self._dry_run: Final = dry_run

    async def end(self, error: BaseException | None) -> bool:
        """End the run. Return True to report its stop, and False to report the function's outcome.

        For example, a task that sleeps is suspended, whatever its function has returned or raised.

        Args:
            error: What the task's function has raised, or None if it has returned.

        Raises:
            Exception: An error of raftq's own that replaces the function's outcome.
        """
        await self._finish_and_record(error)
        stop = self._state.stop
        if stop is None:
            self._raise_fatal_error_if_caught(error)
            return False
        if is_interrupt(error):  # A stop must not hide a time limit, for example.
            return False
        if stop.error is not None:  # For example, a codec has failed.
            raise stop.error
        self._warn_if_suspension_was_swallowed(stop, error)
        return True

    async def _finish_and_record(self, error: BaseException | None) -> None:
        """Finish a run whose function has returned or raised `error`, and send its last records."""
        try:
            if self._dry_run is None:
                await self._finish_real_run(error)
            else:
                await self._finish_dry_run(self._dry_run, error)
            has_returned = error is None and self._state.stop is None
            self._repeated_work.warn_if_recorded_step_was_replaced(has_returned=has_returned)
            await self._send_last_records(error)
        except Suspended:
            pass  # The run was stopped meanwhile, for example by a lost lease. `end` reports that.
        finally:
            self._state.mark_function_ended()
            self._run.has_new_steps = self._recorder.has_new_steps

    async def _finish_dry_run(self, dry_run: DryRunEnd, error: BaseException | None) -> None:
        """Let the open operations of a repair's dry run end, and then store its result."""
        await self._finish_open_operations(error)
        await dry_run.finish(self._driver, error)

    async def _finish_real_run(self, error: BaseException | None) -> None:
        """Check the replay, wait for running steps, and decide whether a stop replaces `error`."""
        # The check comes first, because subtasks that outlive the function may still have to repeat
        # their recorded calls, and `_finish_open_operations` rejects all further calls.
        if error is None:
            await self._return_checks.check(self._driver)
            self._return_checks.send_withheld_feed_items()
        await self._finish_open_operations(error)
        self._final_stops.suspend_requeue_or_cancel_if_needed(error)

    async def _finish_open_operations(self, error: BaseException | None) -> None:
        """Reject new calls, and wait until the open operations of an async task have ended.

        For example, one step in a `gather` has failed. The others are still running, and their
        values must be recorded.
        """
        self._state.mark_function_ended(has_failed=error is not None)
        if self._driver.turns is None:  # Only an async task waits for concurrent operations.
            return
        self._driver.turns.wake_all()  # Wake the operations that wait for their turn.
        stop = self._state.stop
        if is_interrupt(error) or (stop is not None and stop.is_abandoned):
            return  # The run must end now, or may record nothing more.
        if self._calls.open_operations:
            await asyncio.sleep(0)  # That is enough for the operations that were only waiting.
        while self._calls.open_operations:
            await asyncio.sleep(POLL_SECONDS)

    async def _send_last_records(self, error: BaseException | None) -> None:
        """Send what the task's next run must know. After a success there is no next run."""
        if self._must_act_as_if_crashed():
            return
        if (fatal_error := self._state.fatal_error) is not None:
            self._escapes.record_step_that_raised(fatal_error)
            await self._send_outbox_or_warn()
        elif self._state.stop is not None:  # For example, the task is suspended.
            await self._send_outbox_or_warn()
        elif error is not None:
            await self._record_failed_attempt(error)

    def _must_act_as_if_crashed(self) -> bool:
        """Return whether the run must send nothing more, for example after losing its lease."""
        stop = self._state.stop
        # A run that an error has abandoned, such as a codec's, keeps its lease and may still send.
        is_abandoned_without_error = stop is not None and stop.is_abandoned and stop.error is None
        return self._attempt.is_lost_or_stopping or is_abandoned_without_error

    async def _record_failed_attempt(self, error: BaseException) -> None:
        """Record which steps and waits a retry repeats, after the task's function has raised."""
        last_record = self._calls.last_returned_record
        self._apply_verdict(error)
        # If the task's last operation was a wait, its malformed signal or its timeout may be what
        # has ended the attempt. A retry can then wait again.
        self._signal_values.prepare_retry_of_malformed_signals(last_record)
        await self._send_outbox_or_warn(escaped_wait_name=name_of_escaped_wait(last_record, error))

    def _apply_verdict(self, error: BaseException) -> None:
        """Decide whether the task is retried after its error, and which steps then run again."""
        verdict = self._escapes.verdict_of(error)
        # An `@app.durable` that caught its time limit and ran a step, such as a refund, is not
        # retried: the retry would continue the work that it has just undone.
        has_handled_time_limit = self._attempt.is_strict and self._state.has_stepped_after_limit
        self._run._is_final = verdict.ends_task or has_handled_time_limit
        self._escapes.warn_if_handled_step_runs_again(verdict)
        self._escapes.explain_if_step_stays_failed(verdict, error)
        self._escapes.withdraw_failures(verdict)
        # These records are for `run.patched`, which only an `@app.durable` may call.
        if self._attempt.is_strict:
            self._escapes.record_start_of_unrecorded_steps(verdict)

    async def _send_outbox_or_warn(self, *, escaped_wait_name: str | None = None) -> None:
        """Send the queued records, and only log a warning if the cluster rejects them.

        Args:
            escaped_wait_name: The wait whose error ended the attempt. A manual retry restarts it.
        """
        caught_failures: list[StepFailure] = []  # No further operation can act on a failure.
        try:
            await self._recorder.flush(self._driver, caught_failures, escaped_wait_name)
        except RaftqError as rejection:  # It must not hide the task's own error.
            self._attempt.warn("failure_not_recorded", error=str(rejection))

    def _raise_fatal_error_if_caught(self, error: BaseException | None) -> None:
        """Fail the attempt with its fatal error, such as a divergence, if the function caught it.

        Args:
            error: What the function has ended with instead, or None if it has returned.
        """
        fatal_error = self._state.fatal_error
        if fatal_error is not None and fatal_error is not error:
            # `from` keeps its cause, and leaves `error` out of the traceback.
            raise fatal_error from fatal_error.__cause__

    def _warn_if_suspension_was_swallowed(self, stop: Stop, error: BaseException | None) -> None:
        """Warn if the function caught the `Suspended` of a wait, and ended in another way."""
        if isinstance(stop.suspension, SuspendItem) and self._has_swallowed_suspended(error):
            self._attempt.warn(
                "suspension_swallowed",
                step=stop.suspension.name,
                ended_with="a result" if error is None else type(error).__qualname__,
                advice="let raftq.Suspended propagate; the task is suspended anyway",
            )

    def _has_swallowed_suspended(self, error: BaseException | None) -> bool:
        """Return whether the function caught `Suspended`, and returned or raised something else."""
        if self._state.is_waiting_for_other_code:
            return False  # That suspension is decided only after the function has ended.
        has_propagated = error is not None and all(
            isinstance(leaf, Suspended) for leaf in leaves(error)
        )
        return self._state.was_suspended_raised_in_function and not has_propagated
