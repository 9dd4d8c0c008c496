"""`raftq sim`: runs many seeds, replays one, or tests the checks with mutations."""

import json
from time import monotonic
from types import SimpleNamespace
from typing import Final

from raftq.cli import output
from raftq.selftest.console import UsageError, run_program
from raftq.selftest.simulation import report
from raftq.selftest.simulation.mutations import MUTATIONS
from raftq.selftest.simulation.runner import (
    Hunt,
    Report,
    RunSpec,
    deferred_interrupts,
    hunt_all,
    is_stop_wanted,
    play,
    play_all,
    spread,
)
from raftq.selftest.simulation.scenarios import SCENARIOS

_SIZES: Final = (3, 5)


def main(options: SimpleNamespace) -> int:
    """Return the exit status: 1 for a violation or a surviving mutation, 130 if interrupted."""
    if options.scenario not in (None, *SCENARIOS):
        raise UsageError(f"--scenario: there is no {options.scenario!r}; see --list")
    if options.mutate not in (None, "all", *MUTATIONS):
        raise UsageError(f"--mutate: there is no {options.mutate!r}; see --list")
    if options.nodes not in (None, *_SIZES):
        raise UsageError(f"--nodes is {options.nodes}; expected 3 or 5")
    if options.names:
        report.print_names()
        return 0
    if options.seed is not None:
        return _replay(options)
    with deferred_interrupts():
        code = _search(options) if options.mutate is None else _hunt(options)
        return output.EXIT_INTERRUPTED if is_stop_wanted() else code


def _search(options: SimpleNamespace) -> int:
    scenarios = [options.scenario] if options.scenario else list(SCENARIOS)
    sizes: list[int] = [options.nodes] if options.nodes else list(_SIZES)
    jobs = spread(options.seeds, options.first, scenarios, sizes)
    started_at = monotonic()
    reports: list[Report] = []
    with report.progress(options.seeds, "runs", is_quiet=options.as_json) as step:
        for each in play_all(jobs, options.jobs):
            reports.append(each)
            step(bool(each.rules))
    bad = [each for each in reports if each.rules]
    if options.as_json:
        print(json.dumps([report.as_json(each) for each in reports], indent=1))
    else:
        report.print_summary(reports, monotonic() - started_at)
        report.print_missed(reports)
        for each in bad[:3]:
            report.print_violation(each)
    return 1 if bad else 0


def _replay(options: SimpleNamespace) -> int:
    if options.scenario is None:
        raise UsageError("--seed needs --scenario")
    if options.mutate == "all":
        raise UsageError("--seed takes one mutation, not all")
    nodes = options.nodes or SCENARIOS[options.scenario].nodes_min
    job = RunSpec(options.scenario, nodes, options.seed, options.mutate)
    found = play(job, whole_trace=True)
    if options.as_json:
        print(json.dumps(report.as_json(found), indent=1))
    else:
        print("\n".join(found.trace))
        report.print_missed([found])
        if found.rules:
            report.print_violation(found)
    return 1 if found.rules else 0


def _hunt(options: SimpleNamespace) -> int:
    shown = [name for name, known in MUTATIONS.items() if not known.not_shown_because]
    names: list[str] = shown if options.mutate == "all" else [options.mutate]
    hunts: list[Hunt] = []
    with report.progress(len(names), "mutations", is_quiet=options.as_json) as step:
        for each in hunt_all(names, options.budget, options.jobs):
            hunts.append(each)
            step(each.caught is None)
    if options.as_json:
        print(json.dumps([report.hunt_json(each) for each in hunts], indent=1))
    else:
        report.print_hunts(hunts)
    return 0 if all(each.caught is not None for each in hunts) else 1


if __name__ == "__main__":
    run_program(main)
