"""Mutations that each disable one safeguard, to prove that the checks detect its absence.

A mutation patches production code from the outside for one run. A surviving mutation indicates a
check that cannot fail, a missing scenario or an unnecessary safeguard.
"""

from raftq.selftest.simulation.mutations.catalog import MUTATIONS, UNSEEN, mutated
from raftq.selftest.simulation.mutations.mutation import Mutation

__all__ = ["MUTATIONS", "UNSEEN", "Mutation", "mutated"]
