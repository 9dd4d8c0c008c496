"""The steps that a run has started, and of which the cluster has no record yet.

They may have had their effects, so a stopping worker records them as unfinished, and `run.patched`
then keeps the task on their branch. The worker does that itself, because the task's code may be
blocked.
"""

import threading
from collections.abc import Callable
from itertools import count
from typing import Final, NamedTuple, TypeAlias

from raftq.app.durable.run.operation import DurableOperation

_STEPS_MAX: Final = 100
"""A large fan-out must not use up the task's limit of failures. Its latest steps are kept, because
they show how far the run got."""


class InterruptedStep(NamedTuple):
    """What a stopping worker records of an interrupted step.

    A child process of another release may supply it, so the fields must not change.
    """

    name: str
    position: int
    note: bytes
    began_at: float
    """By `time.monotonic`, which the processes of a host share."""


SendStartedSteps: TypeAlias = Callable[[list[InterruptedStep]], None]


class UnrecordedSteps:
    """Tracks the steps that have started and have no record yet, for a worker that must stop.

    The task's threads and the worker may share this.

    Args:
        publish: In a child process, receives the steps whenever they change. The worker could not
            ask for them later, because a C call may hold the child's GIL until it is killed.
    """

    def __init__(self, *, publish: SendStartedSteps | None) -> None:
        self._publish: Final = publish
        self._publishing: Final = threading.RLock()
        self._steps: Final[dict[str, tuple[bytes, float]]] = {}
        """By name, the note to record with a step, and when it began."""
        self._last_position = 0
        """In a child process, the highest position that an outcome has taken."""

    def __bool__(self) -> bool:
        return bool(self._steps)

    def add(self, step: DurableOperation, note: bytes) -> None:
        self._steps[step.name] = note, step.began_at
        self._publish_steps()

    def remove(self, name: str) -> None:
        if self._steps.pop(name, None) is not None:
            self._publish_steps()

    def on_position_taken(self, position: int) -> None:
        """In a child process, renumber the published steps so that they follow `position`.

        If the child is killed, the worker records those steps as they were last published. Their
        positions must not collide with one that an outcome has taken since.
        """
        if self._publish is not None:
            with self._publishing:
                self._last_position = max(self._last_position, position)
                if self._steps:
                    self._publish_steps()

    def as_interrupted(self, next_position: Callable[[], int]) -> list[InterruptedStep]:
        """Return what a stopping worker records of the latest steps that have no record yet.

        Args:
            next_position: Returns a free position. It is called once for each step.
        """
        steps = self._steps.copy()  # Other threads may change the original.
        latest = list(steps.items())[-_STEPS_MAX:]
        return [
            InterruptedStep(name, next_position(), note, began_at)
            for name, (note, began_at) in latest
        ]

    def _publish_steps(self) -> None:
        """In a child process, pass the unrecorded steps to the worker, in case of a kill."""
        if self._publish is not None:
            with self._publishing:
                # Number them after the last outcome. The next outcome renumbers them.
                free_positions = count(self._last_position + 1)
                self._publish(self.as_interrupted(lambda: next(free_positions)))
