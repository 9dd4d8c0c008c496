"""Mutations of topics, values and queues that expire."""

from typing import Final

from raftq.consensus.state_machine import payload_store
from raftq.core.state.bindings import Bindings
from raftq.core.state.values import Values
from raftq.selftest.simulation.mutations.mutation import Mutation
from raftq.server.queue_expiry import UnusedQueues


def _without(summary: str, owner: object, name: str) -> Mutation:
    def nothing(*_: object) -> bytes:
        return b""

    return Mutation(summary, lambda: [(owner, name, nothing)], ("topics",))


MUTATIONS: Final[dict[str, Mutation]] = {
    "bindings-dump": _without("snapshots leave bindings out", Bindings, "rows"),
    "values-dump": _without("snapshots leave values out", Values, "rows"),
    "copy-payload": _without(
        "a copy's payload is not found in the log", payload_store, "family_of"
    ),
    "queue-use": _without("a poll that finds nothing keeps no queue", UnusedQueues, "use"),
}
