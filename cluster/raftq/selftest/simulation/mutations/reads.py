"""Mutations in which a query changes the state machine."""

from typing import Final

from raftq.core.machine import Machine
from raftq.core.tasks.task import READY
from raftq.protocol.fields import TaskId
from raftq.protocol.replies import Why
from raftq.selftest.patching import Patch
from raftq.selftest.simulation.mutations.mutation import Inside, Mutation


def _read_reorders_queue() -> list[Patch]:
    original = Machine.why

    def why(self: Inside, task_id: TaskId) -> Why | None:
        tasks = self._table.tasks
        task = tasks.get(tasks.find(task_id))
        if task.state is READY and task.extras is None:
            queue = self._table.queues[task.queue]
            queue.remove(task.sequence, task.priority)
            queue.push_front(task.sequence, task.priority)
        return original(self, task_id)

    return [(Machine, "why", why)]


MUTATIONS: Final[dict[str, Mutation]] = {
    "read-only-queries": Mutation(
        "a query on one node moves a task to the front of its queue",
        _read_reorders_queue,
        ("backlog",),
    ),
}
