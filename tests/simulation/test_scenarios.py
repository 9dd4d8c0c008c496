"""Each scenario reaches its fault without a violation, and together they apply every command.

`make simulate` runs more seeds.
"""

from functools import cache
from typing import Final, get_args

import pytest
from tests.support.examples import marked

from raftq.core.machine import Machine
from raftq.core.state.effects import Granted
from raftq.protocol.commands import Command, EndRuns, RunEnd
from raftq.protocol.replies import Done, Rejected, Settled, Swept
from raftq.selftest.patching import patched
from raftq.selftest.simulation.runner import RunSpec, play
from raftq.selftest.simulation.scenarios import SCENARIOS

ONLY_FIVE: Final = tuple(name for name, scenario in SCENARIOS.items() if scenario.nodes_min == 5)
QUICK: Final = ("mixed", "membership", "lagging-power", "transfer", "resolved-dispute")
AT_SCALE: Final = ("many-groups",)
OTHERS: Final = [name for name in SCENARIOS if name not in QUICK + ONLY_FIVE + AT_SCALE]
ALSO_FIVE: Final = (
    *("blackout", "power-loss", "crashes", "partitions"),
    *("lagging", "membership", "clock-steps"),
)
RUNS: Final = [
    *((name, 3, 1) for name in QUICK),
    *marked(pytest.mark.slow, [(name, 3, 1) for name in OTHERS]),
    *marked(pytest.mark.slow, [(name, 5, 1) for name in (*ONLY_FIVE, "mixed")]),
    *marked(pytest.mark.extended, [(name, 3, 1) for name in AT_SCALE]),
    *marked(pytest.mark.extended, [(name, 5, 1) for name in ALSO_FIVE]),
]

WITH_ALL_COMMANDS: Final = (
    *("task-model", "topics", "schedules", "durable-steps", "administration"),
    *("open-waits", "tenants"),
    *("feeds", "rounds", "graceful-cancel", "recalls", "corrected-clocks", "time-reset"),
    *("group-mixed", "group-retires", "group-deletion", "held-backlog", "full-memory"),
)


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
        succeeded.update(*map(successes, applied.commands, applied.replies, strict=False))
        return applied

    with patched([(Machine, "apply", recording)]):
        return play(RunSpec(scenario, nodes, seed)), succeeded


@pytest.mark.parametrize(("scenario", "nodes", "seed"), RUNS)
def test_run_has_no_violations(scenario: str, nodes: int, seed: int) -> None:
    report, _ = run_once(scenario, nodes, seed)
    assert report.outcome == "passed", report.violations or report.missed


@pytest.mark.slow
@pytest.mark.timeout(600)  # On its own, it has to run the scenarios first.
def test_every_command_that_a_log_entry_can_hold_succeeds_in_a_scenario() -> None:
    missing = {*get_args(Command), *get_args(RunEnd)}
    for scenario in WITH_ALL_COMMANDS:
        missing -= run_once(scenario, 3, 1)[1]
    assert not missing, "use these commands in a scenario of WITH_ALL_COMMANDS"
