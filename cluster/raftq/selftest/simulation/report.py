"""The output of `raftq sim`: a progress bar, tables, and the trace around a violation."""

from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import asdict

from rich.console import Console
from rich.progress import TimeRemainingColumn
from rich.table import Table

from raftq.selftest.console import progress_bar
from raftq.selftest.simulation.mutations import MUTATIONS, UNSEEN
from raftq.selftest.simulation.runner import Hunt, Report, RunSpec
from raftq.selftest.simulation.scenarios import SCENARIOS


@contextmanager
def progress(total: int, what: str, *, is_quiet: bool) -> Generator[Callable[[bool], None]]:
    """Show a progress bar on stderr, and yield the function that advances it."""
    with progress_bar(TimeRemainingColumn(), is_quiet=is_quiet) as bar:
        task = bar.add_task(what, total=total)
        bad = 0

        def step(is_bad: bool) -> None:
            nonlocal bad
            bad += is_bad
            text = f"[red]{bad} bad[/red] {what}" if bad else what
            bar.update(task, advance=1, description=text)

        yield step


def command_of(job: RunSpec) -> str:
    mutation = f" --mutate {job.mutation}" if job.mutation else ""
    return f"raftq sim --scenario {job.scenario} --nodes {job.nodes} --seed {job.seed}{mutation}"


def as_json(report: Report) -> dict[str, object]:
    return {
        **asdict(report.job),
        "virtual_seconds": round(report.virtual_seconds, 3),
        "cpu_seconds": round(report.cpu_seconds, 3),
        "operations": report.operations,
        "entries": report.entries,
        "outcome": report.outcome,
        "missed": report.missed,
        "rules": report.rules,
        "violations": report.violations,
        "trace": report.trace,
    }


def hunt_json(hunt: Hunt) -> dict[str, object]:
    caught = hunt.caught
    return {
        "mutation": hunt.mutation,
        "is_caught": caught is not None,
        "seeds": hunt.seeds,
        "is_whole": hunt.is_whole,
        "stale_patches": hunt.stale_patches,
        "caught": None if caught is None else as_json(caught),
    }


def print_names() -> None:
    console = Console()
    scenarios = Table("scenario", "what happens")
    for name, scenario in SCENARIOS.items():
        scenarios.add_row(name, scenario.summary)
    mutations = Table("mutation", "injected bug", "scenarios")
    for name, mutation in MUTATIONS.items():
        where = ", ".join(mutation.scenarios)
        if mutation.not_shown_because:
            where += f" (no run shows it: {mutation.not_shown_because})"
        mutations.add_row(name, mutation.summary, where)
    unseen = Table("no mutation for", "because")
    for name, reason in UNSEEN.items():
        unseen.add_row(name, reason)
    for table in (scenarios, mutations, unseen):
        console.print(table)


def print_summary(reports: Sequence[Report], seconds: float) -> None:
    table = Table("scenario", "runs", "passed", "virtual s", "operations", "entries", "bad seeds")
    for name in SCENARIOS:
        found = [each for each in reports if each.job.scenario == name]
        if found:
            bad = [f"{each.job.seed}/{each.job.nodes}" for each in found if each.rules]
            table.add_row(
                name,
                str(len(found)),
                str(sum(run.outcome == "passed" for run in found)),
                f"{sum(each.virtual_seconds for each in found):.0f}",
                str(sum(each.operations for each in found)),
                str(sum(each.entries for each in found)),
                f"[red]{' '.join(bad[:8])}[/red]" if bad else "none",
            )
    console = Console()
    console.print(table)
    virtual = sum(each.virtual_seconds for each in reports)
    cpu = sum(each.cpu_seconds for each in reports)
    console.print(
        f"{len(reports)} runs, {virtual:.0f} virtual seconds in {seconds:.0f} s; "
        f"{virtual / max(cpu, 1e-9):.0f} virtual seconds per CPU second"
    )
    outcomes = Counter(report.outcome for report in reports)
    console.print(
        f"{outcomes['passed']} passed, {outcomes['failed']} failed, "
        f"{outcomes['missed']} missed their fault"
    )


def print_missed(reports: Sequence[Report]) -> None:
    """Explain one run of each scenario that missed its fault."""
    examples = {report.job.scenario: report for report in reports if report.outcome == "missed"}
    for report in examples.values():
        Console().print(f"[yellow]missed[/yellow]: {command_of(report.job)}\n  {report.missed}")


def print_violation(report: Report) -> None:
    console = Console()
    console.print(f"\n[red]{', '.join(report.rules)}[/red]: {command_of(report.job)}")
    for violation in report.violations:
        console.print(violation, markup=False, highlight=False)
    if report.trace:
        console.print("end of the trace:")
        for line in report.trace[-25:]:
            console.print(f"  {line}", markup=False, highlight=False)


def print_hunts(hunts: Sequence[Hunt]) -> None:
    table = Table("mutation", "runs", "caught by", "replay")
    for hunt in hunts:
        caught = hunt.caught
        if caught is None:
            end = "[red]survived[/red]" if hunt.is_whole else "interrupted"
            table.add_row(hunt.mutation, str(hunt.seeds), end, "; ".join(hunt.stale_patches))
        else:
            table.add_row(
                hunt.mutation, str(hunt.seeds), ", ".join(caught.rules[:3]), command_of(caught.job)
            )
    Console().print(table)
