"""Mutations of the detection of diverged replicas."""

from typing import Final

from raftq.consensus.health.divergence import DivergenceDetector
from raftq.consensus.syncobj.engine import Engine
from raftq.selftest.simulation.harness.observer import Inside
from raftq.selftest.simulation.mutations.mutation import Mutation, replaces, returning
from raftq.storage.divergence_marker import DivergenceMarker


def _stubbed(summary: str, scenario: str, owner: type, name: str, result: object) -> Mutation:
    return Mutation(summary, lambda: returning(owner, name, result), (scenario,))


@replaces(Engine, "reload_state")
def _reload_without_log(engine: Inside) -> None:
    last, previous = engine._snapshots.load()
    engine.log.clear()
    engine.log.add(*previous)
    engine.log.add(*last)
    engine._raft.skip_to(last.index)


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
    "state-generations": _stubbed(
        "nodes do not notice that another state has won a dispute",
        "resolved-dispute",
        DivergenceDetector,
        "compare_generations",
        None,
    ),
    "rebuild-keeps-log": Mutation(
        "a node discards its log when it takes the state that won a dispute",
        _reload_without_log,
        ("resolved-dispute",),
    ),
    "disputed-snapshot": _stubbed(
        "a disputed state is sent to other nodes",
        "disputed-state",
        DivergenceDetector,
        "may_send_snapshot",
        True,
    ),
}
