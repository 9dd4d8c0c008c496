"""Mutations of the detection of diverged replicas."""

from raftq.consensus.health.divergence import DivergenceDetector
from raftq.consensus.syncobj.engine import Engine
from raftq.selftest.patching import Inside, Patch, replaces, returning
from raftq.selftest.simulation.mutations.mutation import mutation
from raftq.storage.divergence_marker import DivergenceMarker


@mutation(
    "rebuild-keeps-log",
    "a node discards its log when it takes the state that won a dispute",
    "resolved-dispute",
)
@replaces(Engine, "reload_state")
def _reload_without_log(engine: Inside) -> None:
    """Load the snapshot, and wrongly reduce the log to the snapshot's last two entries."""
    last, previous = engine._snapshots.load()
    engine.log.clear()
    engine.log.add(*previous)
    engine.log.add(*last)
    engine._raft.skip_to(last.index)
    engine.applied_index = last.index


@mutation("hash-comparison", "nodes do not compare state hashes", "diverged-state")
def _hash_comparison() -> list[Patch]:
    return returning(DivergenceDetector, "check", None)


@mutation("divergence-marker", "a diverged node restarts on its data", "diverged-state")
def _divergence_marker() -> list[Patch]:
    return returning(DivergenceMarker, "write", None)


@mutation(
    "dispute-suspension", "nodes keep serving while no state has a majority", "disputed-state"
)
def _dispute_suspension() -> list[Patch]:
    return returning(DivergenceDetector, "_update_suspension", None)


@mutation(
    "state-generations",
    "nodes do not notice that another state has won a dispute",
    "resolved-dispute",
)
def _state_generations() -> list[Patch]:
    return returning(DivergenceDetector, "compare_generations", None)


@mutation("disputed-snapshot", "a disputed state is sent to other nodes", "disputed-state")
def _disputed_snapshot() -> list[Patch]:
    return returning(DivergenceDetector, "may_send_snapshot", True)
