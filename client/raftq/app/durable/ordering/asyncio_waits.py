"""Watches a durable task's calls of `asyncio.wait` for likely mistakes and for endless loops."""

import asyncio
import sys
from collections.abc import Collection, Iterable
from typing import Any, Final

from raftq.app.durable.mistakes.sleep_races import SleepRaces
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.errors import Suspended

_TIMEOUT_ADVICE: Final = (
    "this step finished after asyncio.wait had timed out, and nothing recorded that order; in a "
    "replay the step returns immediately, so it can meet the deadline that it missed; if that "
    "matters, make the requests and apply the deadline inside one step"
)


class AsyncioWaits:
    """Receives the results of one run's `asyncio.wait` calls from `asyncio_order.py`.

    Args:
        sleep_races: Receives the losers of `asyncio.wait`, to warn of a race with a durable sleep.
    """

    def __init__(self, attempt: DurableAttempt, state: RunState, sleep_races: SleepRaces) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._sleep_races: Final = sleep_races
        self.has_timed_out_since_last_operation = False
        """Whether an `asyncio.wait` has timed out since the last call or end of an operation."""
        self._has_returned_suspended_subtask = False
        """Whether an `asyncio.wait` has returned a subtask that raised `Suspended`."""

    def remember_result_for_warnings(
        self, done: Collection[object], pending: Collection[object], return_when: object
    ) -> None:
        """Remember whether an `asyncio.wait` has timed out, or else which subtasks lost its race.

        A timeout leads to a warning if a step then ends too late. The losers of a race lead to a
        warning if the task has raced a step against a durable sleep, which cannot win.
        """
        waits_for_all = return_when in (None, asyncio.ALL_COMPLETED)
        has_timed_out = len(pending) > 0 and (waits_for_all or len(done) == 0)
        if has_timed_out:
            self.has_timed_out_since_last_operation = True
            self._state.has_asyncio_wait_timed_out = True  # The dry runs of a repair read this.
        elif return_when == asyncio.FIRST_COMPLETED:
            self._sleep_races.on_asyncio_wait_returned(pending)

    def warn_if_step_ended_after_timeout(self, ended: DurableOperation) -> None:
        """Warn if a new step is the first operation to end after an `asyncio.wait` timed out.

        The timeout is not recorded, and a replayed step takes no time. In a replay, `asyncio.wait`
        would therefore return the finished step instead of timing out. This does not check that
        `asyncio.wait` was waiting for this step. Nothing is logged if the task has since called an
        operation, or has waited with a timeout again.
        """
        has_recorded_value_in_this_run = ended.new_record is not None
        if self.has_timed_out_since_last_operation and has_recorded_value_in_this_run:
            self._attempt.warn("timeout_not_recorded", step=ended.name, advice=_TIMEOUT_ADVICE)

    def clear_last_timeout(self) -> None:
        """Let steps end from now on without a warning that they missed the last timeout."""
        self.has_timed_out_since_last_operation = False

    def raise_if_looping_after_run_stopped(self, done: Iterable[asyncio.Future[Any]]) -> None:
        """Raise `Suspended` if the task keeps calling `asyncio.wait` while its run is ending.

        Once the run is ending, every new operation raises `Suspended`. `asyncio.wait` does not
        propagate a subtask's exception, so a loop that restarts failed subtasks would never end.

        Args:
            done: The finished subtasks that `asyncio.wait` is about to return.
        """
        if not self._state.is_ending:
            return
        if sys.exception() is not None:
            return  # Cleanup code that is handling an exception may wait any number of times.
        if not any(_has_raised_suspended(subtask) for subtask in done):
            return
        if self._has_returned_suspended_subtask:
            self._state.raise_if_ending()  # This is the second time, so the task is looping.
        # The first time, `asyncio.wait` returns, so that the task can cancel its other subtasks.
        self._has_returned_suspended_subtask = True


def _has_raised_suspended(finished: asyncio.Future[Any]) -> bool:
    return not finished.cancelled() and isinstance(finished.exception(), Suspended)
