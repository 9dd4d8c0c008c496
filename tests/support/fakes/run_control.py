"""A fake of the executor's side of a running task."""

from collections.abc import Sequence
from uuid import UUID

from raftq.protocol.options import NewTask


class Control:
    """Records what a task's context requests from its executor."""

    def __init__(self, deadline: float | None = None) -> None:
        self.deadline = deadline
        self.is_lost = False
        self.is_cancelled = False
        self.told: list[bytes] = []
        self.waits: list[list[UUID]] = []
        self.follow_ups: list[tuple[str, NewTask]] = []

    def extend(self, seconds: float) -> None:
        self.deadline = seconds

    def tell(self, progress: bytes) -> None:
        self.told.append(progress)

    def wait_for(self, ids: Sequence[UUID]) -> None:
        self.waits.append(list(ids))

    def follow_up(self, tasks: Sequence[tuple[str, NewTask]]) -> None:
        self.follow_ups += tasks
