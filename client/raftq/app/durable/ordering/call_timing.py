"""Stores with each async call when the task made it, so that a replay can repeat the order."""

import time
from typing import Final

from raftq.app.durable.records.notes import Note
from raftq.app.durable.run.attempt import DurableAttempt

_BLOCKING_GAP_SECONDS: Final = 0.002
"""A call this soon after another call or a return has not waited for a timer or for I/O."""


class CallTiming:
    """Tracks the task's latest outcome, and whether a timer or I/O has woken the task since."""

    def __init__(self, attempt: DurableAttempt) -> None:
        self._attempt: Final = attempt
        self.highest_returned_position = 0
        """The highest position among the outcomes that the task has received in this run."""
        self._last_call_or_return_at = time.monotonic()
        # This object is created on first use, and the task may have slept before that.
        has_time_passed = attempt.elapsed_ms > _BLOCKING_GAP_SECONDS * 1_000
        self._timer_or_io_ended_at_run_ms = attempt.elapsed_ms if has_time_passed else None
        """How long the run had lasted when a timer or I/O last woke the task, or None if none has
        done so since the last operation ended."""

    def store_in_note(self, note: Note, now: float, *, were_all_coroutines_waiting: bool) -> None:
        """Store in a new call's note which outcome preceded it, and when a timer or I/O ended.

        For example, the task receives outcome 3, awaits `asyncio.sleep(1)`, and calls a step. The
        note then lets a replay wait for that call before the replay returns outcome 4.

        Args:
            were_all_coroutines_waiting: Whether the task was idle just before this call. If so, no
                outcome has woken the calling coroutine, so a timer or I/O must have.
        """
        # A blocking wait, such as `time.sleep`, shows only as a gap in time.
        has_blocked = now - self._last_call_or_return_at > _BLOCKING_GAP_SECONDS
        if were_all_coroutines_waiting or has_blocked:
            self._timer_or_io_ended_at_run_ms = max(self._attempt.elapsed_ms, 1)
        # One timer may lead to several calls, which share its time. A note stores "no timer" as 0.
        note.woken_at_run_ms = self._timer_or_io_ended_at_run_ms or 0
        note.called_after_position = self.highest_returned_position
        self._last_call_or_return_at = now

    def on_outcome_returned(self, position: int) -> None:
        """Remember that the task is receiving the outcome at a position."""
        if position > self.highest_returned_position:
            self.highest_returned_position = position

    def on_operation_ended(self) -> None:
        """Remember that the next calls follow the end of an operation, and not a timer or I/O."""
        self._last_call_or_return_at = time.monotonic()
        self._timer_or_io_ended_at_run_ms = None
