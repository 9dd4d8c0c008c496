"""Ends a dry run of a repair: requeues the task for the next stage, or lets it die again."""

from typing import Final

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.ending.escapes import Escapes
from raftq.app.durable.ending.final_stops import FinalStops, is_interrupt
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.repair.dry_run import Repair
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState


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
        self._attempt: Final = attempt
        self._state: Final = state
        self._records: Final = records
        self._cursor: Final = cursor
        self._recorder: Final = recorder
        self._escapes: Final = escapes
        self._final_stops: Final = final_stops

    async def finish(self, driver: StepDriver, error: BaseException | None) -> None:
        """Evaluate the dry run and store its result, unless something has cut it short."""
        if self._attempt.is_lost_or_stopping:
            self._state.abandon_run("the worker has stopped the attempt")
        if self._attempt.is_past_time_limit and self._state.stop is None:
            self._repair.reject("its replay has reached the task's timeout")
        elif is_interrupt(error) or not self._repair.is_conclusive:
            # It was cut short. If the run is stopped, for example to wait for newer code, the next
            # run repeats the dry run. Otherwise the repair is dropped.
            self._final_stops.stop_unless_task_is_at_fault(error)
            if self._state.stop is None:
                self._repair.close_request()
        else:
            self._conclude(error)
            # Send the result here, where a rejection fails the attempt. `RunEnd` would only warn,
            # and the same dry run would then repeat forever.
            await self._recorder.flush(driver, [])

    def _conclude(self, error: BaseException | None) -> None:
        """Evaluate one of the two dry runs of a repair.

        The first, the *survey*, chooses the failures whose steps should run again. The second, the
        *check*, shows whether the task makes the same calls without those failures.
        """
        self._state.lost_order = None  # A changed order is harmless, because no step has run.
        if self._repair.is_survey:
            # The candidates are the recorded failures that ended the task or an asyncio task of it.
            ended_task = (
                [] if error is None else self._escapes.verdict_of(error).failures_kept_recorded()
            )
            self._repair.finish_survey(ended_task, self._escapes.recorded_failures_of_subtasks())
        else:
            self._repair.finish_check(self._records, self._cursor)
