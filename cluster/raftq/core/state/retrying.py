"""Counts the tasks that wait for another attempt after a failure. It is derived from the tasks."""

from collections import Counter

from raftq.core.tasks.task import TaskRecord
from raftq.protocol.commands import WAITING


def is_retrying(task: TaskRecord) -> bool:
    return bool(task.failures or task.crashes) and task.state in WAITING


class Retrying:
    def __init__(self) -> None:
        self.by_queue: Counter[str] = Counter()
        self._queue_of: dict[int, str] = {}

    def update(self, task: TaskRecord) -> None:
        """Count a task again after its state or its queue has changed."""
        if (queue := self._queue_of.pop(task.sequence, None)) is not None:
            self.by_queue[queue] -= 1
            if not self.by_queue[queue]:
                del self.by_queue[queue]
        if is_retrying(task):
            self._queue_of[task.sequence] = task.queue
            self.by_queue[task.queue] += 1
