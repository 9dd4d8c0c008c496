"""Warns about a sleep that races a step, and cannot win because its timer starts after the step.

A sleep that overlaps a step is not yet a mistake: `gather` waits for both. The warning needs
two of these three signs, each of which also occurs alone in correct programs:

- A step has outlasted the sleep: the sleep's time had already passed when the step ended.
- A step has won an `asyncio.wait` for the first result against the sleep.
- The task has abandoned the sleep, by cancelling it or by returning.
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
    last_finished_step_name: str | None = None
    """The latest step that has ended during the sleep."""
    has_step_outlasted_sleep: bool = False
    has_other_wait_ended: bool = False
    has_other_operation_failed: bool = False
    has_step_won_asyncio_wait: bool = False
    """Whether the sleep was still pending when an `asyncio.wait` returned a step's result."""

    @property
    def looks_like_timeout_of_step(self) -> bool:
        """Whether a sleep that the task has cancelled or left open was meant to limit a step."""
        if self.has_step_won_asyncio_wait:
            return True  # The task has explicitly raced the sleep against a step.
        if self.has_other_operation_failed:
            return False  # `gather` may have raised, and left the sleep open without any race.
        # A sleep of 5 s that is no longer needed after a step of 60 s was probably its timeout.
        return self.has_step_outlasted_sleep


class SleepRaces:
    """Observes the unrecorded async sleeps of one run. It has no effect on their order."""

    def __init__(self, attempt: DurableAttempt, state: RunState) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self.sleeps_by_asyncio_task: Final[dict[object, _Sleep]] = {}

    @contextmanager
    def warn_if_used_as_step_timeout(self, item: WaitItem) -> Generator[None]:
        """Track a sleep during the block, and warn if the task has used it as a step's timeout.

        A sleep's timer starts when the task is suspended, which happens only once no step is
        running. So a step of 60 s wins against a sleep of 5 s, and the task then cancels the sleep.
        """
        sleep = _Sleep(item.name, _due_at(item))
        asyncio_task = asyncio.current_task()
        self.sleeps_by_asyncio_task[asyncio_task] = sleep
        try:
            yield  # Meanwhile, the `on_…` methods below collect evidence in `sleep`.
        except asyncio.CancelledError, Suspended:  # The sleep is abandoned before it has ended.
            if sleep.looks_like_timeout_of_step and not self._is_run_ending_early():
                self._warn(sleep)
            raise
        finally:
            del self.sleeps_by_asyncio_task[asyncio_task]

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
        """Store on each open sleep how another operation has ended, as evidence for the warning.

        `outcome` is None if the operation was interrupted, which is no evidence either way.
        """
        for sleep in list(self.sleeps_by_asyncio_task.values()):
            if isinstance(outcome, Exception):  # A failure is a valid reason to cancel the sleep.
                sleep.has_other_operation_failed = True
            elif isinstance(outcome, RecordedStep):
                if outcome.kind is not StepKind.VALUE:  # Another wait has ended, not a step.
                    sleep.has_other_wait_ended = True
                elif operation.has_started:  # A step has really run, and was not just replayed.
                    sleep.last_finished_step_name = operation.name
                    # A step that beats an overdue sleep is evidence for the warning.
                    sleep.has_step_outlasted_sleep = time.time() > sleep.due_at

    def on_asyncio_wait_returned(self, losers: Collection[object]) -> None:
        """After an `asyncio.wait`, warn of each sleep that has lost to a step that took longer.

        For example, a step of 60 s has won against a sleep of 5 s, which the user meant as its
        timeout. `losers` are the asyncio tasks that were pending when `asyncio.wait` returned.
        """
        for asyncio_task, sleep in self.sleeps_by_asyncio_task.items():
            if asyncio_task not in losers or sleep.last_finished_step_name is None:
                continue  # The sleep has not lost, or no step has finished during it.
            if sleep.has_other_wait_ended:
                continue  # A signal or another sleep may be the winner, which is no mistake.
            sleep.has_step_won_asyncio_wait = True  # Cancelling this sleep will now log a warning.
            if sleep.has_step_outlasted_sleep:
                self._warn(sleep)

    def _warn(self, sleep: _Sleep) -> None:
        self._attempt.warn(
            "sleep_races_step", sleep=sleep.name, step=sleep.last_finished_step_name, advice=_ADVICE
        )


def _due_at(sleep: WaitItem) -> float:
    """Return the `time.time` at which a sleep would end if its timer started now."""
    if sleep.until_ms != 0:  # The sleep was given a datetime instead of a duration.
        return sleep.until_ms / 1_000
    now_ms = time.time() * 1_000
    return (now_ms + (sleep.timeout_ms or 0)) / 1_000
