"""Mutations of the rules for prefetch and crash isolation."""

from typing import Final

from raftq.core.commands import lease
from raftq.selftest.simulation.mutations.mutation import Mutation, returning


def _always(summary: str, name: str, *, result: bool) -> Mutation:
    return Mutation(summary, lambda: returning(lease, name, result), ("prefetch",))


MUTATIONS: Final[dict[str, Mutation]] = {
    "prefetch-task": _always(
        "a task with an expiry or a crash limit is prefetched", "task_allows_prefetch", result=True
    ),
    "prefetch-queue": _always(
        "a task of a queue with a rate is prefetched", "queue_allows_prefetch", result=True
    ),
    "crash-isolation": _always(
        "tasks that crashed are granted together", "previous_attempt_crashed", result=False
    ),
}
