"""Ends a run whose function has returned or raised, and decides what the worker reports.

A stop, such as a suspension, takes precedence over a fatal error of raftq's own, and both over the
function's outcome. But a stop never hides an interrupt, such as a time limit.
"""

import asyncio
from typing import Final

from raftq.app.durable.code_changes.repeated_work import RepeatedWorkGuard
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.ending.dry_run_end import DryRunEnd
from raftq.app.durable.ending.escapes import Escapes, escaped_wait
from raftq.app.durable.ending.final_stops import FinalStops, is_interrupt
from raftq.app.durable.ending.return_checks import ReturnChecks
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
        dry_run: Replaces the final checks in a dry run of `raftq task repair`, and is else None.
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
        """End the run, and return whether a stop, such as a suspension, replaces its outcome.

        Args:
            error: What the function has raised, or None if it has returned.

        Raises:
            Exception: An error of raftq's own that replaces the function's outcome.
        """
        try:
            if self._dry_run is None:
                # This check comes before new calls are rejected, because asyncio tasks that outlive
                # the function may still have to repeat their recorded calls.
                if error is None:
                    await self._return_checks.check(self._driver)
                await self._finish_open_operations(error)
                self._final_stops.stop_unless_task_is_at_fault(error)
            else:
                # A dry run skips that check: a missing call is a result, which `finish` evaluates.
                await self._finish_open_operations(error)
                await self._dry_run.finish(self._driver, error)
            await self._record_ending(error)
        except Suspended:
            pass  # The lease was lost meanwhile, and the state has that stop.
        finally:
            self._state.mark_function_ended()
            self._run.has_new_steps = self._recorder.has_new_steps
        return self._resolve_outcome(error)

    async def _finish_open_operations(self, error: BaseException | None) -> None:
        """Reject new calls, and let running steps be recorded, such as a failed one's siblings."""
        self._state.mark_function_ended(has_failed=error is not None)
        if self._driver.turns is None:  # Only an async task waits for concurrent operations.
            return
        self._driver.turns.release_all()  # Wake the operations that wait for their turn.
        stop = self._state.stop
        if is_interrupt(error) or (stop is not None and stop.is_abandoned):
            return  # The run must end now, or may record nothing more.
        if self._calls.open:
            await asyncio.sleep(0)  # That is enough for the operations that were only waiting.
        while self._calls.open:
            await asyncio.sleep(POLL_SECONDS)

    async def _record_ending(self, error: BaseException | None) -> None:
        """Send what the next run must know: withdrawn failures, and any other unsent records."""
        stop, fatal = self._state.stop, self._state.fatal_error
        self._repeated_work.warn_if_replaced(has_returned=error is None and stop is None)
        # An abandoned run, such as one that lost its lease, sends nothing, as if it had crashed.
        # One that carries an error, such as a codec's, fails the attempt, and does send records.
        ends_like_crash = stop is not None and stop.is_abandoned and stop.error is None
        if ends_like_crash or self._attempt.is_lost_or_stopping:
            return
        if stop is not None or fatal is not None:  # Either replaces the function's outcome.
            self._escapes.record_fatal(fatal)
            await self._send_records(escaped_wait_name=None)
        elif error is not None:  # The attempt fails with the function's own exception.
            self._apply_verdict(error)
            self._signal_values.advise_and_mark_escaped(self._calls.last_received_step)
            await self._send_records(escaped_wait(self._calls.last_received_step, error))

    def _apply_verdict(self, error: BaseException) -> None:
        """Decide whether the task is retried after its error, and which steps then run again."""
        verdict = self._escapes.verdict_of(error)
        # An `@app.durable` that caught its time limit and ran a step, such as a refund, is not
        # retried: the retry would continue the work that it has just undone.
        has_handled_time_limit = self._attempt.is_strict and self._state.has_stepped_after_limit
        self._run._is_final = verdict.is_final or has_handled_time_limit
        self._escapes.explain(verdict, error)
        self._escapes.withdraw(verdict)

    async def _send_records(self, escaped_wait_name: str | None) -> None:
        """Send the outbox and the wait whose error has escaped. Only warn if that is rejected."""
        try:
            await self._recorder.flush(self._driver, [], escaped_wait_name)
        except RaftqError as rejection:  # It must not hide the task's own error.
            self._attempt.warn("failure_not_recorded", error=str(rejection))

    def _resolve_outcome(self, error: BaseException | None) -> bool:
        """Return whether a stop, such as a suspension, replaces the function's result or `error`.

        Raises:
            Exception: An error replaces them instead: that of the stop, such as a CodecError, or
                a fatal one that the function has caught, such as a divergence.
        """
        stop, fatal = self._state.stop, self._state.fatal_error
        if stop is not None:
            if is_interrupt(error):  # A stop never hides a time limit, for example.
                return False
            if stop.error is not None:
                raise stop.error
            self._warn_if_swallowed(stop, error)
            return True
        if fatal is not None and fatal is not error:  # The function did not let it propagate.
            raise fatal from fatal.__cause__
        return False

    def _warn_if_swallowed(self, stop: Stop, error: BaseException | None) -> None:
        """Warn if the function caught `Suspended`, and then returned or raised something else."""
        if self._state.is_waiting_for_other_code:
            return  # This stop was requested after the function ended, so nothing swallowed it.
        has_propagated = error is not None and all(
            isinstance(leaf, Suspended) for leaf in leaves(error)
        )
        is_swallowed = self._state.was_suspended_raised_in_function and not has_propagated
        if isinstance(stop.suspension, SuspendItem) and is_swallowed:
            self._attempt.warn(
                "suspension_swallowed",
                step=stop.suspension.name,
                ended_with="a result" if error is None else type(error).__qualname__,
                advice="let raftq.Suspended propagate; the task is suspended anyway",
            )
