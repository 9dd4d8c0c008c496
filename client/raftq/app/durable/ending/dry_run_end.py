"""Ends a dry run of a repair: requeues the task for its next run, or lets it die again.

Read `repair/dry_run.py` first, which explains the two dry runs with an example.
"""

from typing import Final

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.ending.escapes import Escapes
from raftq.app.durable.ending.final_stops import FinalStops, is_interrupt
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import RepairProgress
from raftq.app.durable.repair.choice import choose_failures
from raftq.app.durable.repair.dependent_calls import DependentCalls
from raftq.app.durable.repair.dry_run import END_OF_DRY_RUN, Repair
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.protocol.repairs import NOT_REPAIRED


class DryRunEnd:
    """Evaluates a dry run, and continues, postpones or rejects the repair."""

    def __init__(
        self,
        repair: Repair,
        attempt: DurableAttempt,
        state: RunState,
        records: LoadedRecords,
        cursor: ReplayCursor,
        recorder: StepRecorder,
        escapes: Escapes,
        final_stops: FinalStops,
    ) -> None:
        self._repair: Final = repair
        self._repair_request: Final = repair.request
        self._attempt: Final = attempt
        self._state: Final = state
        self._records: Final = records
        self._cursor: Final = cursor
        self._recorder: Final = recorder
        self._escapes: Final = escapes
        self._final_stops: Final = final_stops

    async def finish(self, driver: StepDriver, error: BaseException | None) -> None:
        """End a dry run of `raftq task repair`, and store its result if it has one.

        Args:
            error: What the task's function has raised, if anything.
        """
        if self._attempt.is_lost_or_stopping:
            self._state.abandon_and_raise("the worker has stopped the attempt")
        # A stopped replay, such as one that has reached a new operation, needs no more time.
        has_stopped_in_time = self._state.stop is not None
        if self._attempt.is_past_time_limit and not has_stopped_in_time:
            reason = "its replay has reached the task's timeout"
            self._reject_repair(reason, should_advise_retry=False)
        elif self._is_inconclusive(error):
            self._postpone_or_drop_repair(error)
        else:
            self._advance_repair(error)
            await self._send_result(driver)

    async def _send_result(self, driver: StepDriver) -> None:
        """Send the records that hold a dry run's result, and raise if the cluster rejects them.

        `RunEnd` would send them too, but only warns of a rejection. The same dry run would then
        repeat forever.
        """
        caught_failures: list[StepFailure] = []  # A dry run calls no step, so it has no new ones.
        await self._recorder.flush(driver, caught_failures)

    def _is_inconclusive(self, error: BaseException | None) -> bool:
        """Return whether something unrelated to the repair has ended its dry run early."""
        if is_interrupt(error):
            return True
        has_unrelated_stop = self._state.stop not in (None, END_OF_DRY_RUN)
        if has_unrelated_stop:
            return True
        # The first dry run replays the real records, so an ordinary run would have its fatal error
        # too. In the second, hiding the failures may have caused the error, which is a result.
        return self._repair.is_baseline_dry_run and self._state.fatal_error is not None

    def _postpone_or_drop_repair(self, error: BaseException | None) -> None:
        """After an inconclusive dry run, drop the repair unless the task's next run can repeat it.

        A stopped run, such as one that waits for newer code, leaves the repair pending.
        """
        stop = self._final_stops.suspend_requeue_or_cancel_if_needed(error)
        if stop is None:
            self._repair_request.drop()

    def _advance_repair(self, error: BaseException | None) -> None:
        """Continue or reject the repair, after one of its two dry runs has reached its end."""
        # A dry run has no effects, so a changed order of its calls is not reported to operators.
        self._state.changed_order_message = None
        if self._repair.is_baseline_dry_run:
            self._finish_baseline_dry_run(error)
        else:
            self._finish_dry_run_with_failures_hidden()

    def _finish_baseline_dry_run(self, error: BaseException | None) -> None:
        """Choose the failures to repair, save them, and requeue the task for its second dry run.

        The second dry run *hides* failures, by treating their steps as still running. If no call
        depends on them, the repair *withdraws* some or all of them, so that their steps run again.
        """
        calls = self._repair.observed_calls
        choice = choose_failures(
            task_ending_failures=self._recorded_causes_of(error),
            subtask_ending_failures=self._escapes.recorded_failures_of_subtasks(),
            calls=calls,
        )
        # `raftq task retry` replays the same records, and would begin what this dry run did not.
        would_plain_retry_begin_a_step = len(calls.names_about_to_begin) > 0
        if not choice.positions_to_withdraw:
            reason = "no recorded failure has ended it"
            self._reject_repair(reason, should_advise_retry=would_plain_retry_begin_a_step)
            return
        progress = RepairProgress(
            self._repair_request.progress.request,
            positions_to_hide=choice.positions_to_hide,
            positions_to_withdraw=choice.positions_to_withdraw,
            would_plain_retry_begin_a_step=would_plain_retry_begin_a_step,
            baseline_name_digests=calls.name_digests(),
        )
        self._repair_request.save_progress(progress)
        self._state.stop_unless_stopped(END_OF_DRY_RUN)  # This stop requeues the task.

    def _recorded_causes_of(self, error: BaseException | None) -> list[StepFailure]:
        """Return the step failures that have led to `error`, and that a retry would raise again."""
        return [] if error is None else self._escapes.verdict_of(error).failures_kept_recorded()

    def _finish_dry_run_with_failures_hidden(self) -> None:
        """Let the failed steps run again, or reject the repair if the task has acted on a failure.

        This second dry run has replayed the task as if those steps were still running. If the task
        has left out a call, such as a refund, that call depended on a failure.
        """
        progress = self._repair_request.progress
        dependent_calls = DependentCalls(
            self._state,
            self._records,
            self._cursor,
            hidden_failures=self._repair_request.hidden_failures(),
            calls=self._repair.observed_calls,
            baseline_name_digests=progress.baseline_name_digests,
        )
        reason_to_reject = dependent_calls.reason_to_reject_repair()
        # Hiding the failures may have caused a fatal error or a divergence. The real records have
        # not, so neither may be stored or end the task.
        self._state.fatal_error = None
        self._state.divergence = None
        if reason_to_reject is None:
            self._repair_request.withdraw_chosen_failures()
        else:
            self._reject_repair(
                reason_to_reject, should_advise_retry=progress.would_plain_retry_begin_a_step
            )

    def _reject_repair(self, reason: str, *, should_advise_retry: bool) -> None:
        """Give up the repair, and let the task die again with an error that explains why.

        Args:
            should_advise_retry: Whether `raftq task retry` would begin a step, and so help.
        """
        task_id = self._attempt.task_id
        if should_advise_retry:
            advice = f"`raftq task retry {task_id}` continues it with its unfinished steps"
        else:
            advice = (
                f"`raftq task show {task_id}` lists the work that is done, so do only the rest in "
                "a new task"
            )
        self._state.stop = None  # The stop that ends a dry run would requeue the task instead.
        self._state.fatal_error = InvalidStep(f"{NOT_REPAIRED}: {reason}. {advice}")
        self._repair_request.drop()
