"""Ends the replay of a function that has returned, perhaps before it has called every record."""

from contextlib import suppress
from typing import Final

from raftq.app.durable.code_changes.repeated_work import RepeatedWorkGuard
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.feeds.run_feed import RunFeed
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.divergence import diverge_if_records_skipped
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep, Suspended


class ReturnChecks:
    """Detects a replay that has returned without making all the calls of earlier runs."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        feed: RunFeed,
        repeated_work: RepeatedWorkGuard,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._records: Final = records
        self._cursor: Final = cursor
        self._feed: Final = feed
        self._repeated_work: Final = repeated_work

    async def check(self, driver: StepDriver) -> None:
        """Check that the task's function has made all the calls of earlier runs before returning.

        A failed check stores a stop or a fatal error in the run's state, which sets `is_ending`.
        Only the first problem is reported.
        """
        if self._cursor.uncalled_required and not self._state.is_ending:
            await self._diverge_if_records_were_skipped(driver)
        if self._records.unfinished_steps and not self._state.is_ending:
            self._store_problem_if_unfinished_step_was_skipped()

    def send_withheld_feed_items(self) -> None:
        """After the function has returned, send the items emitted since its last recorded call.

        A replay withholds feed items, because an earlier run has probably sent them. No recorded
        call has followed these items, so they count as new.
        """
        has_feed = self._feed.writer is not None
        # After a stop or a fatal error the replay may be incomplete, so its items may be repeats.
        if has_feed and not self._state.is_ending:
            self._feed.end_replay(self._calls.open_operations)

    async def _diverge_if_records_were_skipped(self, driver: StepDriver) -> None:
        """Let the subtasks finish their replay, and then report any uncalled required record."""
        self._state.raise_if_stopped()  # The worker may have interrupted the replay.
        if self._attempt.is_strict:
            await self._wait_for_subtasks_to_replay(driver)
        with suppress(InvalidStep):  # It is stored as the run's fatal error, and raised later.
            diverge_if_records_skipped(self._state, self._cursor, event="returned")

    def _store_problem_if_unfinished_step_was_skipped(self) -> None:
        """Store a fatal error or a stop if the task has returned and skipped an unfinished step.

        An earlier run has started that step, so it may have had an effect.
        """
        # The check stores the error or the stop in the run's state, where `RunEnd` finds it. It
        # also raises in order to unwind the task's function, but that has already returned.
        with suppress(InvalidStep, Suspended):
            self._repeated_work.stop_if_unfinished_step_skipped(event="returned")

    async def _wait_for_subtasks_to_replay(self, driver: StepDriver) -> None:
        """Let asyncio tasks that outlive the function finish their replay.

        After `create_task(notify())` and `return`, the recorded step in `notify` may not have been
        called yet, and would look skipped. A new operation gets its turn to begin only after the
        replay has finished. So this method waits for the turn of a placeholder operation.
        """
        if driver.turns is None:  # The task is not async.
            return
        placeholder = DurableOperation(
            "",
            Note(),
            self._attempt.token,
            enclosing_step=None,
            loaded_record=None,
            failed_tries=[],
            failure_count_at_call=0,
        )
        driver.turns.on_called(placeholder)
        try:
            await driver.wait_to_begin(placeholder)
        finally:
            driver.turns.on_ended(placeholder)
