"""The steps that a run has started, and of which the cluster has no record yet.

They may have had their effects, so a stopping worker records them as unfinished, and `run.patched`
then keeps the task on their branch. The worker does that itself, because the task's code may be
blocked.
"""

import threading
from collections.abc import Callable
from itertools import count
from typing import Final, NamedTuple, TypeAlias

from msgspec import Struct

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


class _StartedStep(Struct, frozen=True):
    note: bytes
    began_at: float


class UnrecordedSteps:
    """Tracks the steps that have started and have no record yet, for a worker that must stop.

    The task's threads and the worker may share this.

    Args:
        send_to_worker: If the task runs in a child process, sends the steps to the worker's process
            whenever they change. The worker could not ask for them later, because a C call may hold
            the child's GIL until it is killed. It is None in the worker's own process.
    """

    def __init__(self, *, send_to_worker: SendStartedSteps | None) -> None:
        self._send_to_worker: Final = send_to_worker
        self.is_in_child_process: Final = send_to_worker is not None
        self._send_lock: Final = threading.RLock()
        self._steps_by_name: Final[dict[str, _StartedStep]] = {}
        self._last_taken_position = 0
        """In a child process, the highest position that an outcome has taken."""

    def __bool__(self) -> bool:
        return bool(self._steps_by_name)

    def add(self, step: DurableOperation, note: bytes) -> None:
        """Remember a step that has started, with the note to record if it is interrupted."""
        self._steps_by_name[step.name] = _StartedStep(note, step.began_at)
        if self.is_in_child_process:
            self._number_and_send_to_worker()

    def remove(self, name: str) -> None:
        """Stop tracking a step, because the cluster now has a record of it."""
        was_tracked = self._steps_by_name.pop(name, None) is not None
        if was_tracked and self.is_in_child_process:
            self._number_and_send_to_worker()

    def keep_provisional_positions_above(self, taken_position: int) -> None:
        """In a child process, send the started steps to the worker again, with higher positions.

        If the child is killed, the worker records the started steps as unfinished, at the positions
        that the child sent last. No other record may have one of those positions.

        Args:
            taken_position: A position that another record now has.
        """
        if not self.is_in_child_process:
            return  # Without a child process, the worker assigns the positions only when it stops.
        with self._send_lock:
            self._last_taken_position = max(self._last_taken_position, taken_position)
            if self._steps_by_name:
                self._number_and_send_to_worker()

    def as_interrupted(self, next_position: Callable[[], int]) -> list[InterruptedStep]:
        """Return what a stopping worker records of the latest steps that have no record yet.

        Args:
            next_position: Returns a free position. It is called once for each step.
        """
        steps_by_name = self._steps_by_name.copy()  # Other threads may change the original.
        latest_steps = list(steps_by_name.items())[-_STEPS_MAX:]
        return [
            InterruptedStep(name, next_position(), step.note, step.began_at)
            for name, step in latest_steps
        ]

    def _number_and_send_to_worker(self) -> None:
        """Send the steps to the worker, which records them if this child process is killed."""
        assert self._send_to_worker is not None
        with self._send_lock:
            free_positions = count(self._last_taken_position + 1)
            numbered_steps = self.as_interrupted(next_position=lambda: next(free_positions))
            self._send_to_worker(numbered_steps)
