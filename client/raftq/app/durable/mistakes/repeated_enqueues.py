"""Warns about an enqueue outside of steps, which every replay repeats with a new id."""

from typing import Final

from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState

_ADVICE: Final = "every replay enqueues this again; use run.spawn, run.follow_up or a step"


def warn_if_outside_step(attempt: DurableAttempt, state: RunState, *, has_steps: bool) -> None:
    """Warn if the task enqueues a job outside of a step, because every replay would repeat that."""
    may_be_replayed = has_steps or attempt.is_strict
    is_outside_steps = attempt.current_step is None
    if may_be_replayed and is_outside_steps and not state.has_function_ended:
        attempt.warn("enqueue_outside_step", advice=_ADVICE)
