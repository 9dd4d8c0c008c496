"""Ends a dry run of a repair: requeues the task for the next stage, or lets it die again."""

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
    """Ends a run of `raftq task repair` that has only replayed records."""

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
        self._request: Final = repair.request
        self._attempt: Final = attempt
        self._state: Final = state
        self._records: Final = records
        self._cursor: Final = cursor
        self._recorder: Final = recorder
        self._escapes: Final = escapes
        self._final_stops: Final = final_stops

    async def finish(self, driver: StepDriver, error: BaseException | None) -> None:
        """Evaluate the dry run and store its result, unless something has cut it short.

        Args:
            error: What the task's function has raised, if anything.
        """
        if self._attempt.is_lost_or_stopping:
            self._state.abandon_and_raise("the worker has stopped the attempt")
        if self._attempt.is_past_time_limit and self._state.stop is None:
            self._reject_repair("its replay has reached the task's timeout", can_continue=False)
        elif self._was_cut_short(error):
            self._repeat_later_or_drop_repair(error)
        else:
            self._evaluate(error)
            # Send the result here, where a rejected request fails the attempt. `RunEnd` would only
            # warn, and the same dry run would then repeat forever.
            await self._recorder.flush(driver, [])

    def _was_cut_short(self, error: BaseException | None) -> bool:
        """Return whether the dry run has ended for another reason than reaching its own end."""
        if is_interrupt(error) or self._state.stop not in (None, END_OF_DRY_RUN):
            return True
        # The first dry run replays the real records, so a fatal error is the task's own. In the
        # second one it is a result: the task diverges without the hidden failures.
        return self._repair.is_baseline_dry_run and self._state.fatal_error is not None

    def _repeat_later_or_drop_repair(self, error: BaseException | None) -> None:
        """End an incomplete dry run like any other run, and drop the repair if the attempt fails.

        If the run is only stopped, for example to wait for newer code, the next one repeats it.
        """
        self._final_stops.stop_unless_task_is_at_fault(error)
        is_attempt_failing = self._state.stop is None
        if is_attempt_failing:
            self._request.close()

    def _evaluate(self, error: BaseException | None) -> None:
        """Act on the result of a dry run that has reached its end."""
        self._state.changed_order_message = (
            None  # A changed order is harmless, because no step has run.
        )
        if self._repair.is_baseline_dry_run:
            self._finish_first_dry_run(error)
        else:
            self._finish_second_dry_run()

    def _finish_first_dry_run(self, error: BaseException | None) -> None:
        """Store which steps should run again, and requeue the task for the second dry run."""
        calls = self._repair.observed_calls
        choice = choose_failures(
            ended_task=self._recorded_failures_behind(error),
            ended_subtasks=self._escapes.recorded_failures_of_subtasks(),
            calls=calls,
        )
        can_continue = bool(calls.names_about_to_begin)  # An ordinary retry would begin these.
        if not choice.positions_to_withdraw:
            self._reject_repair("no recorded failure has ended it", can_continue=can_continue)
            return
        progress = RepairProgress(
            self._request.progress.request,
            positions_to_hide=choice.positions_to_hide,
            positions_to_withdraw=choice.positions_to_withdraw,
            would_retry_begin_step=can_continue,
            baseline_name_digests=calls.name_digests(),
        )
        self._request.save_progress(progress)
        self._state.stop_unless_stopped(END_OF_DRY_RUN)

    def _recorded_failures_behind(self, error: BaseException | None) -> list[StepFailure]:
        """Return the step failures that have led to `error`, and that a retry would raise again."""
        return [] if error is None else self._escapes.verdict_of(error).failures_kept_recorded()

    def _finish_second_dry_run(self) -> None:
        """Let the failed steps run again, unless the task has acted on their failures."""
        progress = self._request.progress
        reason = DependentCalls(
            self._state,
            self._records,
            self._cursor,
            hidden_failures=self._request.hidden_failures(),
            calls=self._repair.observed_calls,
            first_name_digests=progress.baseline_name_digests,
        ).reason_to_reject_repair()
        # This run has replayed altered records, so a fatal error or a divergence is no fault of the
        # task. Neither may be stored, or end the task.
        self._state.fatal_error = None
        self._state.divergence = None
        if reason is None:
            self._request.withdraw_chosen_failures()
        else:
            self._reject_repair(reason, can_continue=progress.would_retry_begin_step)

    def _reject_repair(self, reason: str, *, can_continue: bool) -> None:
        """Let the task die again, with an error that explains why it was not repaired.

        Args:
            can_continue: Whether an ordinary retry would begin a step, and so is worth advising.
        """
        task_id = self._attempt.task_id
        if can_continue:
            advice = f"`raftq task retry {task_id}` continues it with its unfinished steps"
        else:
            advice = (
                f"`raftq task show {task_id}` lists the work that is done, so do only the rest in "
                "a new task"
            )
        self._state.stop = None  # The stop that ends a dry run would requeue the task instead.
        self._state.fatal_error = InvalidStep(f"{NOT_REPAIRED}: {reason}. {advice}")
        self._request.close()
