"""Finds the newest tasks, with which a full node continues."""

from bisect import bisect_left
from collections.abc import Iterable
from itertools import islice, takewhile

from raftq.core.machine import Machine
from raftq.core.tasks.task import LEASED, READY, TaskRecord, is_parked
from raftq.protocol import limits
from raftq.protocol.commands import WAITING


class NewestTasks:
    """Searches downwards, and passes each task that it does not select only once."""

    def __init__(self, queue: str | None) -> None:
        self.queue = queue
        """Selects a queue's ready, parked and leased tasks, or with None, all unfinished tasks."""
        self._stack: list[int] = []
        """The sequence numbers that have not been ruled out, ascending."""
        self._highest = 0
        self._lowest = 0
        """The search has covered the range between these two."""
        self._window: list[int] = []
        self._window_at: tuple[int, int] | None = None
        self.is_complete = False
        """Whether the last window lacks no task. A long search continues after the next entry."""

    def window(self, machine: Machine) -> list[int]:
        """Return up to `LEASE_WINDOW_TASKS` sequence numbers, newest first."""
        if self._window_at == (machine.index, machine.last_sequence):
            return self._window
        self._window_at, self._window = (machine.index, machine.last_sequence), []
        self._push_new(machine)
        for _ in range(limits.TASKS_LOOKED_AT_MAX):
            if not self._stack:
                self._push_older(machine)
            self.is_complete = not self._stack or len(self._window) == limits.LEASE_WINDOW_TASKS
            if self.is_complete:
                break
            task = machine.record_at(self._stack.pop())
            if task and self.selects(task):
                self._window.append(task.sequence)
        self._stack += reversed(self._window)
        return self._window

    def add_ready(self, tasks: Iterable[TaskRecord | None]) -> None:
        """Add tasks that have become ready, which the search may have passed."""
        self._window_at = None
        for task in tasks:
            if task is not None and self._lowest <= task.sequence <= self._highest:
                at = bisect_left(self._stack, task.sequence)
                if self._stack[at : at + 1] != [task.sequence]:
                    self._stack.insert(at, task.sequence)

    def selects(self, task: TaskRecord) -> bool:
        if self.queue is None:
            return task.state is LEASED or task.state in WAITING
        return task.queue == self.queue and (task.state in (READY, LEASED) or is_parked(task))

    def _push_new(self, machine: Machine) -> None:
        end = machine.last_sequence + 1
        if not self._lowest or end - self._highest > limits.TASKS_LOOKED_AT_MAX:
            self._stack, self._lowest = [], end
        else:
            sequences = machine.sequences_before(self.queue, end)
            self._stack += reversed([*takewhile(lambda x: x > self._highest, sequences)])
        self._highest = machine.last_sequence

    def _push_older(self, machine: Machine) -> None:
        sequences = machine.sequences_before(self.queue, self._lowest)
        self._stack = sorted(islice(sequences, limits.LEASE_WINDOW_TASKS))
        self._lowest = self._stack[0] if self._stack else 1
