"""Warns about a sleep that races a step. It cannot win, as its timer starts only after the steps.

A sleep that overlaps a step is not yet a mistake: `gather` waits for both. The warning needs
two of these three signs, each of which also occurs alone in correct programs:

- The sleep was *overdue*: its time had passed when a step ended.
- It has *lost* an `asyncio.wait` for the first result to a branch that has only run steps.
- The task has *dropped* it, by cancelling it or by returning.
"""

import asyncio
import time
from collections.abc import Collection, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation, Outcome
from raftq.app.durable.run.state import RunState
from raftq.app.errors import Suspended
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import RecordedStep, StepKind

_ADVICE: Final = (
    "a sleep starts only once the running steps have ended, so it can never win against one; limit "
    "the step with run.options(timeout=…), or spawn the work and use run.first(…, timeout=…)"
)


@dataclass(slots=True)
class _Sleep:
    """An async sleep that the task is awaiting, and what has happened during it so far."""

    name: str
    due_at: float
    """When it should end, by `time.time`."""
    step: str | None = None
    """The latest step that has overlapped it."""
    has_other_wait_ended: bool = False
    """If so, it may have lost to that wait instead of a step, which is not a mistake."""
    has_other_failed: bool = False
    """If so, `gather` may have raised, and left the sleep behind."""
    is_overdue: bool = False
    """Whether its time had passed when `step` ended."""
    has_lost: bool = False
    """Whether it was still pending when an `asyncio.wait` returned its first result."""


class SleepRaces:
    """Observes the unrecorded async sleeps of one run. It has no effect on their order."""

    def __init__(self, attempt: DurableAttempt, state: RunState) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._open: Final[dict[object, _Sleep]] = {}
        """By the asyncio task that awaits it."""

    @contextmanager
    def watching(self, item: WaitItem) -> Generator[None]:
        """Track a sleep during the block, and warn if the task drops it after a race with a step.

        For example, the task uses a sleep of 5 s as the timeout of a step. The step takes 60 s and
        still wins, because the sleep starts only after it. The task then cancels the sleep.
        """
        due_ms = item.until_ms or time.time() * 1_000 + (item.timeout_ms or 0)
        task = asyncio.current_task()
        sleep = self._open[task] = _Sleep(item.name, due_ms / 1_000)
        try:
            yield
        except asyncio.CancelledError, Suspended:
            # After a failure, `gather` may have left the sleep behind without any race.
            should_have_won = sleep.is_overdue and not sleep.has_other_failed
            has_raced = sleep.has_lost or should_have_won
            if has_raced and not self._is_run_ending_early():
                self._warn(sleep)
            raise
        finally:
            del self._open[task]

    def _is_run_ending_early(self) -> bool:
        """Return whether the run is stopped or failed, which ends a sleep without any mistake."""
        state = self._state
        return bool(
            state.stop
            or state.fatal_error
            or state.has_function_raised
            or self._attempt.is_interrupted
        )

    def on_outcome(self, operation: DurableOperation, outcome: Outcome | None) -> None:
        """Note on each open sleep how another operation has ended, as evidence of a race.

        A step that has overlapped a sleep may have raced it. A failure or another wait's result is
        an innocent reason to drop the sleep. `outcome` is None if the operation was interrupted.
        """
        for sleep in list(self._open.values()):
            if not isinstance(outcome, RecordedStep):
                sleep.has_other_failed |= isinstance(outcome, Exception)
            elif outcome.kind is not StepKind.VALUE:  # The other kinds are the results of waits.
                sleep.has_other_wait_ended = True
            elif operation.began_at:  # The step has really run. A replayed one takes no time.
                sleep.step = operation.name
                sleep.is_overdue = time.time() > sleep.due_at

    def on_race_ended(self, pending: Collection[object]) -> None:
        """Mark the sleeps that have lost an `asyncio.wait` to a step, and warn of overdue ones.

        For example, a step of 60 s has won against a sleep of 5 s, which the user meant as its
        timeout. `pending` are the losers: the asyncio tasks that had not finished at the first
        result.
        """
        for task, sleep in self._open.items():
            has_only_steps_as_rivals = sleep.step and not sleep.has_other_wait_ended
            if task in pending and has_only_steps_as_rivals:
                sleep.has_lost = True
                if sleep.is_overdue:
                    self._warn(sleep)

    def _warn(self, sleep: _Sleep) -> None:
        self._attempt.warn("sleep_races_step", sleep=sleep.name, step=sleep.step, advice=_ADVICE)
