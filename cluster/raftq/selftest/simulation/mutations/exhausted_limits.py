"""Mutations of what protects other work when a cluster-wide limit is reached."""

from collections.abc import Sequence
from typing import Final

from raftq.core.state.used_keys import UsedKeys
from raftq.core.tasks.names import Names
from raftq.protocol.options import NewTask
from raftq.selftest.simulation.mutations.mutation import Mutation, returning

_count_new: Final = Names.count_new


def _count_new_without_overflow(names: Names, tasks: Sequence[NewTask], _: object) -> object:
    return _count_new(names, tasks, False)


MUTATIONS: Final[dict[str, Mutation]] = {
    "used-keys": Mutation(
        "an idempotency key is evicted together with its response",
        lambda: returning(UsedKeys, "add", None),
        ("exhausted-limits",),
    ),
    "unnumbered-names": Mutation(
        "a task loses its name while all numbers are in use",
        lambda: [(Names, "count_new", _count_new_without_overflow)],
        ("exhausted-limits",),
    ),
}
