"""Warns about a sleep that races a step. It cannot win, as its timer starts only after the steps.

An open sleep beside a running step is not yet a mistake: `gather` waits for both. The warning needs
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
    name: str
    due_at: float
    step: str | None = None
    """The latest step that has run beside it."""
    has_other_wait_ended: bool = False
    has_other_failed: bool = False
    """If so, `gather` may have raised, and left the sleep behind."""
    is_overdue: bool = False
    has_lost: bool = False


class SleepRaces:
    """Observes the unrecorded async sleeps of one run. It has no effect on their order."""

    def __init__(self, attempt: DurableAttempt, state: RunState) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._open: Final[dict[object, _Sleep]] = {}
        """By the asyncio task that awaits it."""

    @contextmanager
    def watching(self, item: WaitItem) -> Generator[None]:
        """Track a sleep during the block, and warn if the task drops it after a race."""
        due_ms = item.until_ms or time.time() * 1_000 + (item.timeout_ms or 0)
        task = asyncio.current_task()
        sleep = self._open[task] = _Sleep(item.name, due_ms / 1_000)
        try:
            yield
        except asyncio.CancelledError, Suspended:
            is_stopped = self._state.stop or self._state.fatal or self._state.has_failed
            has_raced = sleep.has_lost or (sleep.is_overdue and not sleep.has_other_failed)
            if has_raced and not (is_stopped or self._attempt.is_interrupted):
                self._warn(sleep)
            raise
        finally:
            del self._open[task]

    def note_outcome(self, operation: DurableOperation, outcome: Outcome | None) -> None:
        """Note on each open sleep how another operation has ended."""
        for sleep in list(self._open.values()):
            if not isinstance(outcome, RecordedStep):
                sleep.has_other_failed |= isinstance(outcome, Exception)
            elif outcome.kind is not StepKind.VALUE:
                sleep.has_other_wait_ended = True
            elif operation.began_at:  # A replayed step takes no time.
                sleep.step = operation.name
                sleep.is_overdue = time.time() > sleep.due_at

    def note_losers(self, pending: Collection[object]) -> None:
        """Note the asyncio tasks that were pending at the first result of an `asyncio.wait`."""
        for task, sleep in self._open.items():
            if task in pending and sleep.step and not sleep.has_other_wait_ended:
                sleep.has_lost = True
                if sleep.is_overdue:
                    self._warn(sleep)

    def _warn(self, sleep: _Sleep) -> None:
        self._attempt.warn("sleep_races_step", sleep=sleep.name, step=sleep.step, advice=_ADVICE)
