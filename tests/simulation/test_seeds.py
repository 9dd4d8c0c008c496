"""Each scenario keeps all promises; `make test-variants` adds some dozens, `make sim` thousands."""

from typing import Final

import pytest
from tests.support.examples import variants

from raftq.selftest.simulation.runner import Job, play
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
"""How many seeds of the scenarios whose runs take least; of all others there is one."""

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
"""With three nodes nothing happens in these."""

FOUND: Final = (
    ("bad-disks", 3, 17),  # The mark behind a sync found the disk full, and nobody was told.
    ("membership", 5, 1000),  # A removed node met one with an empty disk, and was never told.
    ("takeovers", 3, 11),  # Leases that a caller had heard of were given back for a repetition.
    ("takeovers", 3, 13),  # The same, of another leadership.
    ("events", 3, 5),  # Another node was taken for one of another cluster, and events for lost.
    ("clock-steps", 3, 7005),  # A new cluster began with the wrong one of two clocks.
    ("membership", 3, 20008),  # A clock was heard late over a slow link, and a delay ended early.
    ("heavy", 5, 0),  # Outcomes were pushed out by callers that the checks do not see.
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
def test_three_nodes_keep_every_promise(scenario: str, seed: int) -> None:
    report = play(Job(scenario, 3, seed))
    assert not report.rules, report.violations


@pytest.mark.parametrize(("scenario", "seed"), FIVE)
def test_five_nodes_keep_every_promise(scenario: str, seed: int) -> None:
    report = play(Job(scenario, 5, seed))
    assert not report.rules, report.violations


@pytest.mark.parametrize(("scenario", "nodes", "seed"), variants(*FOUND))
def test_a_run_that_once_showed_a_bug_is_clean(scenario: str, nodes: int, seed: int) -> None:
    report = play(Job(scenario, nodes, seed))
    assert not report.rules, report.violations
