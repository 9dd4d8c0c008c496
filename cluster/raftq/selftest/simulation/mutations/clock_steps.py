"""Mutations of how a leader handles clocks that are corrected."""

from typing import Final

from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.selftest.simulation.mutations.mutation import Mutation, returning

MUTATIONS: Final[dict[str, Mutation]] = {
    "expected-step": Mutation(
        "a step of the clocks across a restart counts as time that has passed",
        lambda: returning(LeaderClock, "_held_back_ms", 0),
        ("corrected-clocks",),
    ),
}
