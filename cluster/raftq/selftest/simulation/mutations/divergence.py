"""Mutations of the detection of diverged replicas."""

from typing import Final

from raftq.consensus.health.divergence import DivergenceDetector
from raftq.selftest.simulation.mutations.mutation import Mutation
from raftq.storage.divergence_marker import DivergenceMarker


def _stubbed(summary: str, scenario: str, owner: type, name: str, result: object) -> Mutation:
    def stub(*_: object, **__: object) -> object:
        return result

    return Mutation(summary, lambda: [(owner, name, stub)], (scenario,))


MUTATIONS: Final[dict[str, Mutation]] = {
    "hash-comparison": _stubbed(
        "nodes do not compare state hashes", "diverged-state", DivergenceDetector, "check", None
    ),
    "divergence-marker": _stubbed(
        "a diverged node restarts on its data", "diverged-state", DivergenceMarker, "write", None
    ),
    "dispute-suspension": _stubbed(
        "nodes keep serving while no state has a majority",
        "disputed-state",
        DivergenceDetector,
        "_update_suspension",
        None,
    ),
    "disputed-snapshot": _stubbed(
        "a disputed state is sent to other nodes",
        "disputed-state",
        DivergenceDetector,
        "may_send_snapshot",
        True,
    ),
}
