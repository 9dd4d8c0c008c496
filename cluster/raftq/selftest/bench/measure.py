"""Selects cases and charts, and measures them in rounds, each on its own cluster."""

import tempfile
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from itertools import chain
from pathlib import Path
from statistics import median
from typing import Final

from rich.progress import TimeElapsedColumn

from raftq.cli import output
from raftq.selftest.bench import machine
from raftq.selftest.bench.bench_cluster import BenchCluster, Scale, opened_cluster
from raftq.selftest.bench.cases import CASES, DEFAULT_CASES, FRAMEWORK_CASES, Case
from raftq.selftest.bench.machine import describe_machine
from raftq.selftest.bench.profile import HotFunction, find_py_spy, profile_case
from raftq.selftest.bench.results import BenchRecord, Point, Sample, gather
from raftq.selftest.bench.scaling import CHARTS, Chart
from raftq.selftest.console import UsageError, progress_bar

_SIZES: Final = (1, 3, 5)


@dataclass(frozen=True, slots=True)
class BenchRequest:
    names: list[str]
    rounds: int
    scale: Scale
    directory: Path
    has_charts: bool = False
    """Whether to measure all charts if none is named."""
    is_framework: bool = False
    """Whether to run the App cases, and other cases only if they are named."""


def measured(request: BenchRequest) -> BenchRecord:
    cases, charts = _chosen(request)
    machine = describe_machine(request.directory)
    samples: list[tuple[str, Sample]] = []
    points: dict[str, list[list[Point]]] = {chart.name: [] for chart in charts}
    plan: list[tuple[int, Case | Chart]] = []
    for number in range(request.rounds):
        again = [case for case in cases if number == 0 or request.names or not case.is_long]
        plan += [(number, case) for case in again]
        plan += [(number, chart) for chart in charts]
    with _progress(len(plan)) as advance:
        for number, each in plan:
            advance(f"round {number + 1}, {each.name}")
            with _temporary_cluster(request, each.name) as bench:
                if isinstance(each, Case):
                    # `list` makes an interrupt arrive inside the case, which then cleans up first.
                    samples += [(each.name, sample) for sample in list(each.measure(bench))]
                else:
                    points[each.name].append(list(each.measure(bench)))
    settings = {**asdict(request.scale), "rounds": request.rounds}
    merged = {name: merged_points(found) for name, found in points.items()}
    return BenchRecord(machine, settings, gather(samples), merged)


def profiled(request: BenchRequest, stacks_directory: Path) -> list[HotFunction]:
    """Run each selected case once under py-spy, and write the stacks to a directory."""
    cases, _ = _chosen(request)
    disruptive = [case for case in cases if case.disrupts_leader]
    if request.names and disruptive:
        raise UsageError(f"{disruptive[0].name} cannot be profiled: it kills or freezes the leader")
    cases = [case for case in cases if case not in disruptive]
    if (py_spy := find_py_spy()) is None:
        raise UsageError("--profile needs py-spy; install it with `pip install py-spy`")
    found: list[HotFunction] = []
    with _progress(len(cases)) as advance:
        for case in cases:
            advance(case.name)
            with _temporary_cluster(request, case.name) as bench:
                found += profile_case(py_spy, case, bench, stacks_directory)
    return found


def merged_points(rounds: list[list[Point]]) -> list[Point]:
    """Return one point for each x value, with the medians of all rounds."""
    measurements: dict[float, list[tuple[float, float, float]]] = {}
    for point in chain(*rounds):
        measurements.setdefault(point.at, []).append((point.rate, point.p50_ms, point.p99_ms))
    return [Point(at, *map(median, zip(*rows, strict=True))) for at, rows in measurements.items()]


def _chosen(request: BenchRequest) -> tuple[list[Case], list[Chart]]:
    if not machine.is_supported():
        raise UsageError("`raftq bench` reads /proc, which only Linux has")
    if request.scale.nodes not in _SIZES:
        raise UsageError(f"nodes is {request.scale.nodes}; expected 1, 3 or 5")
    known = {each.name for each in (*CASES, *CHARTS)}
    for name in request.names:
        if name not in known:
            raise UsageError(f"there is no case {name!r}; `raftq bench --list` prints them")
    if not request.directory.is_dir():
        raise UsageError(f"--directory {request.directory} is not a directory")
    cases = [case for case in CASES if _is_wanted(case, request)]
    charts = [chart for chart in CHARTS if chart.name in request.names]
    if request.has_charts and not charts:
        charts = list(CHARTS)
    if request.scale.nodes == 1:
        disruptive = [case for case in cases if case.disrupts_leader]
        if request.names and disruptive:
            raise UsageError(f"{disruptive[0].name} needs three nodes or more")
        cases = [case for case in cases if case not in disruptive]
    return cases, charts


def _is_wanted(case: Case, request: BenchRequest) -> bool:
    if request.is_framework:
        return case in FRAMEWORK_CASES or case.name in request.names
    if request.names:
        return case.name in request.names
    return case in DEFAULT_CASES


@contextmanager
def _temporary_cluster(request: BenchRequest, case: str) -> Generator[BenchCluster]:
    """Run a cluster for one case, and add the case's name to the message of a failure."""
    try:
        with (
            tempfile.TemporaryDirectory(prefix="raftq-bench-", dir=request.directory) as data,
            opened_cluster(Path(data), request.scale) as bench,
        ):
            yield bench
    except RuntimeError as error:
        raise RuntimeError(f"{case}: {error}") from None


@contextmanager
def _progress(steps: int) -> Generator[Callable[[str], None]]:
    """Show a progress bar on a terminal, and print one line per step elsewhere."""
    with progress_bar(TimeElapsedColumn()) as progress:
        bar = progress.add_task("", total=steps)
        started = 0

        def advance(text: str) -> None:
            nonlocal started
            progress.update(bar, description=text, completed=started)
            started += 1
            if progress.disable:
                output.notify(f"{started}/{steps} {text}")

        yield advance
        progress.update(bar, description="done", completed=steps)
