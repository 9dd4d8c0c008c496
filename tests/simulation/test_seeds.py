"""No run that once showed a bug violates a guarantee."""

from typing import Final

import pytest
from tests.support.examples import marked, variants

from raftq.selftest.simulation.runner import RunSpec, play

FOUND: Final = (
    ("bad-disks", 3, 17),  # A full disk at the sync marker went unreported.
    ("membership", 5, 1000),  # A removed node met a wiped node and never learned of its removal.
    ("takeovers", 3, 11),  # Leases that a client had received were requeued for a retry.
    ("takeovers", 3, 13),  # The same, across a leader change.
    ("events", 3, 5),  # A node was mistaken for another cluster's, and events for lost.
    ("clock-steps", 3, 7005),  # A new cluster started with the wrong one of two clocks.
    ("membership", 3, 20008),  # A clock reading arrived late, and a delay ended early.
    ("membership", 3, 930005),  # A single voter committed an entry whose sync had not finished.
    ("rot-in-use", 5, 940006),  # A damaged entry raised an unhandled error in the timer.
    ("recalls", 3, 22),  # A join lost a result to the first eviction of its cluster.
    ("resolved-dispute", 3, 0),  # A leader waited for a node that had ignored its snapshot.
)
"""Runs that once showed a bug in raftq."""

FOUND_IN_SIMULATOR: Final = (
    ("early-outage", 3, 7260002),  # The recovery check waited for an invalid command to commit.
    ("heavy", 5, 0),  # Unrecorded clients caused outcomes to be evicted.
    ("twins", 3, 930003),  # The check did not wait for the old node to dial again.
    ("freezes", 3, 930006),  # A deposed leader's discarded entry was checked for its time.
    ("recalls", 3, 18),  # A recall that failed after a rejected enqueue counted as a false denial.
    ("graceful-cancel", 3, 3),  # The scenario did not expect the empty retry of a requeued lease.
    ("home-outage", 5, 3),  # The check did not expect the current state from a retried enqueue.
    ("rot-in-use", 5, 0),  # Each node stops by itself, so the damage is the only fault.
    ("blocking-install", 3, 200),  # The log outgrew what a leader keeps for a follower.
)
"""Runs that once showed a bug in a scenario or a check."""


@pytest.mark.parametrize(
    ("scenario", "nodes", "seed"),
    [*variants(*FOUND), *marked(pytest.mark.extended, FOUND_IN_SIMULATOR)],
)
def test_run_has_no_violations(scenario: str, nodes: int, seed: int) -> None:
    report = play(RunSpec(scenario, nodes, seed))
    assert report.outcome == "passed", report.violations or report.missed
