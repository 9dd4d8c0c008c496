"""Warns about a sleep that races a step. It cannot win, as its timer starts only after the steps.

A sleep that overlaps a step is not yet a mistake: `gather` waits for both. The warning needs
two of these three signs, each of which also occurs alone in correct programs:

- The sleep was *overdue*: its time had passed when a step ended.
- It has *lost* an `asyncio.wait` for the first result to a subtask that has only run steps.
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
    rival_step_name: str | None = None
    """The latest step that has ended during the sleep."""
    was_overdue_when_step_ended: bool = False
    has_other_wait_ended: bool = False
    has_other_operation_failed: bool = False
    has_lost_asyncio_wait: bool = False
    """Whether it was still pending when an `asyncio.wait` returned a step's result."""

    @property
    def has_only_steps_as_rivals(self) -> bool:
        """Whether a step has ended during the sleep, and no wait. Losing to a wait is correct."""
        return self.rival_step_name is not None and not self.has_other_wait_ended

    @property
    def looks_like_timeout_of_step(self) -> bool:
        """Whether the task, if it now drops the sleep, has probably meant it to limit a step."""
        if self.has_lost_asyncio_wait:
            return True  # The task has explicitly raced it against a step.
        if self.has_other_operation_failed:
            return False  # `gather` may have raised, and left the sleep behind without any race.
        return self.was_overdue_when_step_ended  # A real timer would have fired before that.


class SleepRaces:
    """Observes the unrecorded async sleeps of one run. It has no effect on their order."""

    def __init__(self, attempt: DurableAttempt, state: RunState) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._sleeps_by_asyncio_task: Final[dict[object, _Sleep]] = {}

    @contextmanager
    def watching(self, item: WaitItem) -> Generator[None]:
        """Track a sleep during the block, and warn if the task drops it after a race with a step.

        For example, the task uses a sleep of 5 s as the timeout of a step. The step takes 60 s and
        still wins, because the sleep starts only after it. The task then cancels the sleep.
        """
        sleep = _Sleep(item.name, _due_at(item))
        asyncio_task = asyncio.current_task()
        self._sleeps_by_asyncio_task[asyncio_task] = sleep
        try:
            yield  # Meanwhile, `on_outcome` and `on_race_ended` collect evidence in `sleep`.
        except asyncio.CancelledError, Suspended:  # The sleep is dropped before it has ended.
            if sleep.looks_like_timeout_of_step and not self._is_run_ending_early():
                self._warn(sleep)
            raise
        finally:
            del self._sleeps_by_asyncio_task[asyncio_task]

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
        """Store on each open sleep how another operation has ended, as evidence of a race.

        A step that ends during a sleep may have raced it. A failure or another wait's result is
        an innocent reason to drop the sleep. `outcome` is None if the operation was interrupted.
        """
        for sleep in list(self._sleeps_by_asyncio_task.values()):
            if isinstance(outcome, Exception):
                sleep.has_other_operation_failed = True
            elif isinstance(outcome, RecordedStep):
                is_result_of_wait = outcome.kind is not StepKind.VALUE
                if is_result_of_wait:
                    sleep.has_other_wait_ended = True
                elif operation.has_started:  # A replayed step never starts, and takes no time.
                    sleep.rival_step_name = operation.name
                    sleep.was_overdue_when_step_ended = time.time() > sleep.due_at

    def on_race_ended(self, pending: Collection[object]) -> None:
        """Mark the sleeps that have lost an `asyncio.wait` to a step, and warn of overdue ones.

        For example, a step of 60 s has won against a sleep of 5 s, which the user meant as its
        timeout. `pending` are the losers: the asyncio tasks that had not finished at the first
        result.
        """
        for asyncio_task, sleep in self._sleeps_by_asyncio_task.items():
            if asyncio_task in pending and sleep.has_only_steps_as_rivals:
                sleep.has_lost_asyncio_wait = True
                if sleep.was_overdue_when_step_ended:
                    self._warn(sleep)

    def _warn(self, sleep: _Sleep) -> None:
        self._attempt.warn(
            "sleep_races_step", sleep=sleep.name, step=sleep.rival_step_name, advice=_ADVICE
        )


def _due_at(sleep: WaitItem) -> float:
    """Return the `time.time` at which a sleep would end if its timer started now."""
    if sleep.until_ms != 0:  # The sleep was given a datetime instead of a duration.
        return sleep.until_ms / 1_000
    now_ms = time.time() * 1_000
    return (now_ms + (sleep.timeout_ms or 0)) / 1_000
