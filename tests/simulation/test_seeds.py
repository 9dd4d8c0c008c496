"""No scenario violates a guarantee. `make test-variants` and `make simulate` run more seeds."""

from typing import Final

import pytest
from tests.support.examples import variants

from raftq.selftest.simulation.runner import RunSpec, play
from raftq.selftest.simulation.scenarios import SCENARIOS

CHEAP: Final = {
    "rejoin": 3,
    "blackout": 8,
    "power-loss": 7,
    "calm": 2,
    "lonely": 2,
    "short-memory": 4,
    "hasty": 3,
    "new-disk": 3,
    "mixed": 8,
    "crashes": 8,
    "lagging": 4,
    "divergence": 3,
    "failed-sync": 3,
    "takeovers": 3,
    "schedules": 3,
    "events": 2,
}
"""The number of seeds for the fastest scenarios. The others get one."""

FIVE_NODES: Final = {
    "stale-acks": 2,
    "stale-link": 2,
    "blackout": 2,
    "power-loss": 2,
    "crashes": 2,
    "mixed": 2,
    "partitions": 1,
    "lagging": 1,
    "membership": 1,
    "clock-steps": 1,
}

ONLY_FIVE: Final = ("stale-acks", "stale-link")
"""These scenarios need five nodes."""

FOUND: Final = (
    ("bad-disks", 3, 17),  # A full disk at the sync marker went unreported.
    ("membership", 5, 1000),  # A removed node met a wiped node and never learned of its removal.
    ("takeovers", 3, 11),  # Leases that a client had received were requeued for a retry.
    ("takeovers", 3, 13),  # The same, across a leader change.
    ("events", 3, 5),  # A node was mistaken for another cluster's, and events for lost.
    ("clock-steps", 3, 7005),  # A new cluster started with the wrong one of two clocks.
    ("early-outage", 3, 7260002),  # The recovery check waited for an invalid command to commit.
    ("membership", 3, 20008),  # A clock reading arrived late, and a delay ended early.
    ("heavy", 5, 0),  # Unrecorded clients caused outcomes to be evicted.
    ("membership", 3, 930005),  # A single voter committed an entry whose sync had not finished.
    ("twins", 3, 930003),  # The check did not wait for the old node to dial again.
    ("freezes", 3, 930006),  # A deposed leader's discarded entry was checked for its time.
    ("rot-in-use", 5, 940006),  # A damaged entry raised an unhandled error in the timer.
)
"""Runs that once showed a bug in raftq, or in its simulator."""


def runs(counts):
    return [
        run
        for scenario, count in counts.items()
        for run in variants(*((scenario, seed) for seed in range(1, count + 1)))
    ]


THREE: Final = runs({each: CHEAP.get(each, 1) for each in SCENARIOS if each not in ONLY_FIVE})
FIVE: Final = runs(FIVE_NODES)


@pytest.mark.parametrize(("scenario", "seed"), THREE)
def test_three_nodes_have_no_violations(scenario: str, seed: int) -> None:
    report = play(RunSpec(scenario, 3, seed))
    assert not report.rules, report.violations


@pytest.mark.parametrize(("scenario", "seed"), FIVE)
def test_five_nodes_have_no_violations(scenario: str, seed: int) -> None:
    report = play(RunSpec(scenario, 5, seed))
    assert not report.rules, report.violations


@pytest.mark.parametrize(("scenario", "nodes", "seed"), variants(*FOUND))
def test_regression_seed_has_no_violations(scenario: str, nodes: int, seed: int) -> None:
    report = play(RunSpec(scenario, nodes, seed))
    assert not report.rules, report.violations
