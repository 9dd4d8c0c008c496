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
from raftq.app.durable.run.divergence import check_nothing_skipped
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
        """Check that the function has repeated the calls and the feed items of earlier runs.

        A failed check stores its stop or its fatal error in `RunState`, where `RunEnd` finds it.
        The remaining checks are then skipped, which is why each one tests `is_ending`.
        """
        if self._cursor.uncalled_required and not self._state.is_ending:
            self._state.raise_if_stopped()
            if self._attempt.is_strict:
                await self._wait_for_asyncio_tasks(driver)
            with suppress(InvalidStep):  # The state keeps it as the fatal error.
                check_nothing_skipped(self._state, self._cursor, "returned")
        if self._records.unfinished_steps and not self._state.is_ending:
            with suppress(InvalidStep, Suspended):  # The state keeps both.
                self._repeated_work.check_unfinished_steps("returned")
        if self._feed.writer is not None and not self._state.is_ending:
            self._feed.end_replay(self._calls.open)

    async def _wait_for_asyncio_tasks(self, driver: StepDriver) -> None:
        """Let asyncio tasks that outlive the function finish their replay.

        After `create_task(notify())` and `return`, the recorded step in `notify` may not have been
        called yet, and would look skipped. A new operation may begin only after the replay, so this
        waits by pretending to be one.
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
