"""Mutations of topics, the key-value store and queue expiry."""

from typing import Final

from raftq.consensus.state_machine import payload_store
from raftq.core.state.bindings import Bindings
from raftq.core.state.values import Values
from raftq.selftest.simulation.mutations.mutation import Mutation, returning
from raftq.server.presence.queue_expiry import QueueExpiry
from raftq.server.presence.queue_users import QueueUsers


def _without(summary: str, owner: object, name: str) -> Mutation:
    return Mutation(summary, lambda: returning(owner, name, b""), ("topics",))


def _no_queues(*_: object) -> set[str]:
    return set()


MUTATIONS: Final[dict[str, Mutation]] = {
    "bindings-dump": _without("snapshots leave bindings out", Bindings, "rows"),
    "values-dump": _without("snapshots leave values out", Values, "rows"),
    "copy-payload": _without(
        "a copy's payload is not found in the log", payload_store, "family_of"
    ),
    "queue-use": _without("a poll that finds nothing keeps no queue", QueueExpiry, "use"),
    "queue-workers": Mutation(
        "the queue of a busy worker counts as unused",
        lambda: [(QueueUsers, "served_queues", _no_queues)],
        ("topics",),
    ),
    "queue-workers-unknown": _without(
        "a new leader deletes queues before their workers have announced themselves",
        QueueExpiry,
        "_may_have_unknown_worker",
    ),
}
