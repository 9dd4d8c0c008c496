"""Neither a failing run nor Ctrl-C discards the reports of other runs."""

import json
import signal
from collections.abc import Callable
from dataclasses import replace

import pytest
from tests.support.benchmarks.bench_program import program_inside

from raftq.selftest.console import run_program
from raftq.selftest.simulation import runner
from raftq.selftest.simulation.harness.cluster import SimCluster, SimPlan
from raftq.selftest.simulation.runner import SCENARIO_FAILED, Report, RunSpec, play
from raftq.selftest.simulation.scenarios import SCENARIOS
from raftq.selftest.simulation.scenarios.cluster_faults import require_leader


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

    result = SimCluster("leaderless", SimPlan()).run(leaderless)
    assert result.entries and not result.violations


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
