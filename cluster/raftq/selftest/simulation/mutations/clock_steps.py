"""Mutations of how a leader handles clocks that are corrected."""

from typing import Final

from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.selftest.patching import Patch
from raftq.selftest.simulation.mutations.mutation import Inside, Mutation


def _expected_step() -> list[Patch]:
    def nothing(_self: Inside) -> int:
        return 0

    return [(LeaderClock, "_held_back_ms", nothing)]


MUTATIONS: Final[dict[str, Mutation]] = {
    "expected-step": Mutation(
        "a step of the clocks across a restart counts as time that has passed",
        _expected_step,
        ("corrected-clocks",),
    ),
}
