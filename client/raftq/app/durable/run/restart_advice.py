"""The advice on `raftq task retry --from-step` in an error, with the steps that it repeats."""

import shlex
from typing import Final
from uuid import UUID

from raftq.protocol.restart_points import RESTART_EFFECT, restart_points
from raftq.protocol.steps import RecordedStep, StepList

_NAMES_CHARACTERS_MAX: Final = 600
"""The list shares the limited size of an error with the traceback."""


class RestartAdvice:
    """Collects a task's records, so that an error can list the steps that a retry would repeat."""

    def __init__(self, task_id: UUID) -> None:
        self._record_list: Final = StepList(task_id.bytes)
        """A private list of the task's records, which serves only to write the advice."""

    def load(self, recorded: StepList) -> None:
        """Remember the records of earlier runs, so that the advice can list their steps."""
        self._record_list.steps[:] = recorded.steps
        self._record_list.failures[:] = recorded.failures

    def remember_completed_step(self, step: RecordedStep) -> None:
        """Remember a step that this run has completed, so that an error's advice can list it."""
        # The advice needs neither the time nor the value, which may be large.
        summary = RecordedStep(step.name, step.kind, at_ms=0, position=step.position)
        self._record_list.steps.append(summary)

    def text(self, from_step: str = "") -> str:
        """Return the command that retries the task from a step, and the steps that it repeats.

        If the task cannot be retried from `from_step`, or that is empty, the command has the
        placeholder STEP, and the operator chooses the step.
        """
        points = restart_points(self._record_list)
        possible_from_steps = points.kept.keys()
        if from_step in possible_from_steps:
            argument = shlex.quote(from_step)
            names = points.repeated(from_step)
            heading = "Successful steps that it repeats"
        else:
            argument = "STEP"
            names = points.steps
            heading = "Successful steps that it can repeat, in order"
        return (
            f"`raftq task retry {self._record_list.uuid} --from-step {argument}` {RESTART_EFFECT}. "
            f"{heading}: {_listed(names)}. Check them with --dry-run first"
        )


def _listed(names: list[str]) -> str:
    """Join as many names as fit into the limit, and count the rest."""
    length = 0
    for fitting_count, name in enumerate(names):
        length += len(name) + len(", ")
        if length > _NAMES_CHARACTERS_MAX:
            return f"{', '.join(names[:fitting_count])} and {len(names) - fitting_count:,} more"
    return ", ".join(names) or "none"
