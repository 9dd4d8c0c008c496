"""No scenario violates a guarantee, and together they apply every command.

`make simulate` runs more seeds.
"""

from functools import cache
from typing import Final, get_args

import pytest
from tests.support.examples import variants

from raftq.core.machine import Machine
from raftq.core.state.effects import Granted
from raftq.protocol.commands import Command, EndRuns, RunEnd
from raftq.protocol.replies import Done, Rejected, Settled, Swept
from raftq.selftest.patching import patched
from raftq.selftest.simulation.runner import RunSpec, play
from raftq.selftest.simulation.scenarios import SCENARIOS

ONLY_FIVE: Final = ("stale-acks", "stale-link")
"""These scenarios need five nodes."""

THREE_NODES: Final = [scenario for scenario in SCENARIOS if scenario not in ONLY_FIVE]
FIVE_NODES: Final = (
    *ONLY_FIVE,
    *("blackout", "power-loss", "crashes", "mixed"),
    *("partitions", "lagging", "membership", "clock-steps"),
)

WITH_ALL_COMMANDS: Final = (
    *("task-model", "topics", "schedules", "durable-steps", "administration"),
    *("feeds", "rounds", "graceful-cancel", "recalls", "corrected-clocks", "time-reset"),
    *("group-mixed", "group-retires", "group-deletion", "held-backlog"),
)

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
    ("recalls", 3, 18),  # A recall that failed after a rejected enqueue counted as a false denial.
    ("recalls", 3, 22),  # A join lost a result to the first eviction of its cluster.
    ("resolved-dispute", 3, 0),  # A leader waited for a node that had ignored its snapshot.
    ("graceful-cancel", 3, 3),  # The scenario did not expect the empty retry of a requeued lease.
    ("home-outage", 5, 3),  # The check did not expect the current state from a retried enqueue.
)
"""Runs that once showed a bug in raftq, or in its simulator."""


def successes(command, reply) -> set[type]:
    """Return the type of a command that had an effect, and the ways in which it ended runs."""
    match reply:
        case Rejected() | Done(False) | Swept(0) | Granted(leases=[]):
            return set()
        case Settled(items) if all(item.error_code for item in items):
            return set()
        case Settled(items) if isinstance(command, EndRuns):
            pairs = zip(command.items, items, strict=True)
            return {EndRuns, *(type(end) for end, item in pairs if not item.error_code)}
    return {type(command)}


@cache
def run_once(scenario: str, nodes: int, seed: int):
    """Return the report and the successful commands of a run, which both tests share."""
    apply, succeeded = Machine.apply, set()

    def recording(machine, entry, index):
        applied = apply(machine, entry, index)
        succeeded.update(*map(successes, applied.commands, applied.replies))
        return applied

    with patched([(Machine, "apply", recording)]):
        return play(RunSpec(scenario, nodes, seed)), succeeded


@pytest.mark.parametrize(
    ("scenario", "nodes", "seed"),
    [
        *variants(*((scenario, 3, 1) for scenario in THREE_NODES)),
        *variants(*((scenario, 5, 1) for scenario in FIVE_NODES)),
        *variants(*FOUND),
    ],
)
def test_run_has_no_violations(scenario: str, nodes: int, seed: int) -> None:
    report, _ = run_once(scenario, nodes, seed)
    assert not report.rules, report.violations


@pytest.mark.slow
@pytest.mark.timeout(600)  # On its own, it has to run the scenarios first.
def test_every_command_that_a_log_entry_can_hold_succeeds_in_a_scenario() -> None:
    missing = {*get_args(Command), *get_args(RunEnd)}
    for scenario in WITH_ALL_COMMANDS:
        missing -= run_once(scenario, 3, 1)[1]
    assert not missing, "use these commands in a scenario of WITH_ALL_COMMANDS"
