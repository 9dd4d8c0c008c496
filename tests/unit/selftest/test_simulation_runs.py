"""Neither a failing run nor Ctrl-C discards the reports of other runs."""

import asyncio
import json
import signal
from collections.abc import Callable
from dataclasses import replace

import pytest
from tests.support.benchmarks.bench_program import program_inside
from tests.support.examples import variants

from raftq.selftest.console import run_program
from raftq.selftest.simulation import runner
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.cluster import SimCluster, SimPlan
from raftq.selftest.simulation.runner import SCENARIO_FAILED, Report, RunSpec, play, spread
from raftq.selftest.simulation.scenarios import SCENARIOS, Scenario
from raftq.selftest.simulation.scenarios.cluster_faults import attempts, require_leader
from raftq.selftest.workload import Load

IDLE = SimPlan(load=Load(producers=1, workers=0, runners=0, readers=0, pause=0.5, delay_max=0.1))


async def broken(_cluster: SimCluster) -> None:
    """Fail at once."""
    raise IndexError("nothing to choose from")


def test_a_scenario_that_fails_is_reported_with_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SCENARIOS, "calm", replace(SCENARIOS["calm"], act=broken))
    report = play(RunSpec("calm", 3, 0))
    assert report.rules == [SCENARIO_FAILED]
    assert "nothing to choose from" in report.violations[0]


def test_scenario_without_a_leader_ends_early_and_is_healed() -> None:
    async def leaderless(cluster: SimCluster) -> None:
        for node in cluster.nodes:
            node.kill()
        await require_leader(cluster)
        raise AssertionError("the scenario continued")

    result = SimCluster("leaderless", IDLE).run(leaderless)
    assert result.entries and result.missed and not result.violations


async def returns_early(cluster):
    pass


async def kills_a_node(cluster):
    cluster.nodes[0].kill()


async def violates_a_rule(cluster):
    cluster.expect(False, "planted", "a violation before any fault")


async def has_a_late_leader(cluster):
    for node in cluster.nodes:
        node.kill()
    cluster.world.after(6.0, cluster.start_nodes)
    await require_leader(cluster)


async def needs_three_rounds(cluster):
    for number in attempts(cluster, rounds=1):
        await asyncio.sleep(0.01)
        if number == 2:
            cluster.nodes[0].kill()


@pytest.mark.parametrize(
    ("act", "goal", "nodes_min", "outcome", "status"),
    variants(
        (returns_early, Goal.FAULT, 3, "missed", 0),
        (kills_a_node, Goal.FAULT, 3, "passed", 0),
        (has_a_late_leader, Goal.FAULT, 3, "passed", 0),
        (needs_three_rounds, Goal.FAULT, 3, "passed", 0),
        (kills_a_node, Goal.FAILED_SYNC, 3, "missed", 0),
        (kills_a_node, Goal.FAULT, 5, "missed", 0),
        (violates_a_rule, Goal.FAULT, 3, "failed", 1),
    ),
)
def test_run_passes_only_if_it_reaches_its_fault(
    monkeypatch, act, goal, nodes_min, outcome, status
):
    scenario = Scenario("", act, replace(IDLE, goals=(goal,)), nodes_min)
    monkeypatch.setitem(SCENARIOS, "planted", scenario)
    ended = program_inside("sim", "--scenario", "planted", "--nodes", "3", "--seeds", "1", "--json")
    (run,) = json.loads(ended.out)
    assert (run["outcome"], ended.code) == (outcome, status)


def test_summary_counts_a_missed_run_separately(monkeypatch):
    monkeypatch.setattr(runner, "play", lambda job: Report(job, 1.0, 1.0, 1, 1, missed="a reason"))
    ended = program_inside("sim", "--seeds", "1")
    assert "0 passed, 0 failed, 1 missed" in ended.out and "a reason" in ended.out


def test_search_skips_clusters_that_are_too_small():
    jobs = spread(4, 0, ["calm", "readded"], [3, 5])
    assert {(job.scenario, job.nodes) for job in jobs} == {("calm", 3), ("calm", 5), ("readded", 5)}


def interrupted_in(number: int) -> Callable[[RunSpec], Report]:
    """Return a clean run of which one is interrupted by Ctrl-C."""
    played: list[RunSpec] = []

    def run(job: RunSpec, **_options: bool) -> Report:
        played.append(job)
        if len(played) == number:
            signal.raise_signal(signal.SIGINT)
        return Report(job, 1.0, 1.0, 1, 1)

    return run


def test_interrupted_search_reports_finished_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "play", interrupted_in(3))
    ended = program_inside("sim", "--seeds", "50", "--json")
    assert ended.code == 130
    assert len(json.loads(ended.out)) == 3


def test_interrupted_hunt_reports_finished_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "play", interrupted_in(4))
    ended = program_inside("sim", "--mutate", "fencing", "--json")
    assert ended.code == 130
    (hunt,) = json.loads(ended.out)
    assert (hunt["seeds"], hunt["is_whole"]) == (4, False)


def test_the_second_ctrl_c_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(_job: RunSpec, **_options: bool) -> Report:
        signal.raise_signal(signal.SIGINT)
        signal.raise_signal(signal.SIGINT)
        raise AssertionError("still running")

    monkeypatch.setattr(runner, "play", run)
    ended = program_inside("sim", "--seeds", "50", "--json")
    assert ended.code == 130


@pytest.mark.parametrize("option", ["--scenario", "--mutate", "--nodes", "--seed"])
def test_invalid_option_is_a_usage_error(option: str) -> None:
    ended = program_inside("sim", option, "4")
    assert ended.code == 2 and option in ended.err


def test_module_rejects_the_flags_of_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["simulation", "--list"])
    with pytest.raises(SystemExit) as ended:
        run_program(lambda _options: 0)
    assert ended.value.code == 2
