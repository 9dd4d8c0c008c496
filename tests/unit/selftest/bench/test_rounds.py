"""The order and frequency with which cases and charts are measured."""

import signal
import time
from _thread import interrupt_main
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from raftq.local_cluster import LocalCluster
from raftq.selftest.bench.bench_cluster import BenchCluster, Scale
from raftq.selftest.bench.cases import Case
from raftq.selftest.bench.measure import BenchRequest, measured
from raftq.selftest.bench.results import Point, Sample
from raftq.selftest.bench.scaling import Chart


@pytest.fixture
def order(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace cases, charts and clusters with fakes that record the order of measurement."""
    found: list[str] = []

    def sample(name: str, _: BenchCluster) -> Iterator[Sample]:
        found.append(name)
        yield Sample("rate", "/s", float(len(found)))

    def points(_: BenchCluster) -> Iterator[Point]:
        found.append("chart")
        yield Point(1, len(found))

    @contextmanager
    def no_stage(directory: Path, scale: Scale) -> Generator[BenchCluster]:
        assert list(directory.iterdir()) == [], "each has its own directory"
        yield BenchCluster(LocalCluster(directory / "cluster"), scale)

    cases = [
        Case("short", "", partial(sample, "short")),
        Case("long", "", partial(sample, "long"), is_long=True),
        Case("app", "", partial(sample, "app")),
    ]
    monkeypatch.setattr("raftq.selftest.bench.measure.CASES", cases)
    monkeypatch.setattr("raftq.selftest.bench.measure.DEFAULT_CASES", cases[:2])
    monkeypatch.setattr("raftq.selftest.bench.measure.FRAMEWORK_CASES", cases[2:])
    monkeypatch.setattr("raftq.selftest.bench.measure.CHARTS", [Chart("chart", "", points)])
    monkeypatch.setattr("raftq.selftest.bench.measure.opened_cluster", no_stage)
    return found


def test_rounds_are_interleaved_and_long_cases_measured_once(
    order: list[str], tmp_path: Path
) -> None:
    record = measured(BenchRequest([], 3, Scale(), tmp_path))
    assert order == ["short", "long", "short", "short"]
    assert [(each.case, each.values) for each in record.figures] == [
        ("short", [1, 3, 4]),
        ("long", [2]),
    ]
    assert record.charts == {} and record.settings["rounds"] == 3
    assert list(tmp_path.iterdir()) == [], "nothing is left behind"


def test_named_case_is_measured_in_every_round(order: list[str], tmp_path: Path) -> None:
    measured(BenchRequest(["long", "chart"], 2, Scale(), tmp_path))
    assert order == ["long", "chart", "long", "chart"]


@pytest.mark.parametrize(
    ("names", "is_framework", "expected"),
    [
        ([], False, ["short", "long"]),
        ([], True, ["app"]),
        (["app"], False, ["app"]),
        (["short"], True, ["short", "app"]),
    ],
)
def test_cases_that_run_apps_are_measured_only_when_asked_for(
    names: list[str], is_framework: bool, expected: list[str], order: list[str], tmp_path: Path
) -> None:
    measured(BenchRequest(names, 1, Scale(), tmp_path, is_framework=is_framework))
    assert order == expected


def test_plot_measures_all_charts(order: list[str], tmp_path: Path) -> None:
    record = measured(BenchRequest(["short"], 2, Scale(), tmp_path, has_charts=True))
    assert order == ["short", "chart", "short", "chart"]
    assert record.charts == {"chart": [Point(1, 3)]}


@pytest.mark.usefixtures("order")
def test_interrupted_case_cleans_up_before_its_directory_is_removed(tmp_path, monkeypatch):
    had_directory = []

    def interrupted(bench):
        try:
            yield from map(interrupt_main, [signal.SIGUSR1])  # It arrives during the yield.
            time.sleep(0.01)
        finally:
            had_directory.append(bench.cluster.directory.exists())

    monkeypatch.setattr("raftq.selftest.bench.measure.CASES", [Case("case", "", interrupted)])
    handler = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            measured(BenchRequest(["case"], 1, Scale(), tmp_path))
    finally:
        signal.signal(signal.SIGUSR1, handler)
    assert had_directory == [True]
