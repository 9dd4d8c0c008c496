"""The tables of docs/benchmarks.md match the saved runs."""

import json
import subprocess
from pathlib import Path

import pytest
from tests.support.benchmarks.bench_program import bench_inside
from tests.support.benchmarks.bench_records import record as any_record
from tests.tidy import performance
from tests.tidy.performance import PAGE, RUNS, main, page, saved_records

from raftq.selftest.bench.results import BenchRecord


def record(rate: float = 40_000.0) -> BenchRecord:
    """Return a run whose first figure is in the speed table."""
    run = any_record(rate)
    run.figures[0].case = "enqueue-batched"
    return run


def test_the_tables_are_up_to_date() -> None:
    written = PAGE.read_text()
    assert written == page(written, saved_records()), "run `python -m tests.tidy.performance`"


def test_the_saved_runs_have_every_figure_of_the_page() -> None:
    assert "| not measured |" not in page(PAGE.read_text(), saved_records())


def test_a_figure_is_shown_with_its_range_or_as_not_measured() -> None:
    text = page(PAGE.read_text(), {"standard": record(rate=35_000.0)})
    assert "| `enqueue-batched` | 35,000/s | 34,999 to 36,000 |" in text
    assert "| `life-cycle` | not measured |" in text


def test_page_without_a_table_marker_is_rejected() -> None:
    with pytest.raises(ValueError, match="no place for the table 'speed'"):
        page("# Performance\n", {})


def test_prose_is_kept_when_the_tables_change() -> None:
    text = PAGE.read_text() + "\n## Notes\n\nwords\n"
    changed = page(text, {"standard": record(), "curves": BenchRecord({}, {}, [])})
    assert changed != text and changed.endswith("\n## Notes\n\nwords\n")


# ---------------------------------------------------------------- recording


@pytest.fixture
def elsewhere(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Return a copy of the page, with saved runs in the same directory."""
    copy = tmp_path / PAGE.name
    copy.write_text(page(PAGE.read_text(), {}))
    monkeypatch.setattr(performance, "PAGE", copy)
    monkeypatch.setattr(performance, "DIRECTORY", copy.with_suffix(""))
    return copy


def test_a_recorded_run_is_kept_and_written_into_the_page(
    elsewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[list[str]] = []

    def measured(command: list[str], **_: object) -> subprocess.CompletedProcess[bytes]:
        asked.append(command[4:])
        if "--plot" in command:
            assert bench_inside(*command[4:]).code == 0
        return subprocess.CompletedProcess(command, 0, json.dumps(record().json()).encode())

    monkeypatch.setattr(subprocess, "run", measured)
    assert main(["record", "standard", "curves"]) == 0
    assert asked[:2] == [["--json"], [*RUNS["curves"], "--json"]]
    text = elsewhere.read_text()
    assert "| 40,000/s |" in text
    assert (elsewhere.with_suffix("") / "curves.png").read_bytes().startswith(b"\x89PNG")
    assert saved_records() == {"standard": record(), "curves": record()}


def test_failed_run_is_reported_and_other_runs_are_still_recorded(
    elsewhere: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def measured(command: list[str], **_: object) -> subprocess.CompletedProcess[bytes]:
        return subprocess.CompletedProcess(command, 1 if "4096" in command else 0, b"{}")

    monkeypatch.setattr(subprocess, "run", measured)
    monkeypatch.setattr(performance, "saved_records", dict)
    assert main(["record", "large-payloads", "standard"]) == 1
    assert capsys.readouterr().err == "large-payloads was not measured\n"
    assert [each.name for each in elsewhere.with_suffix("").iterdir()] == ["standard.json"]


@pytest.mark.parametrize("arguments", [["record", "everything"], ["standard"]])
def test_a_run_that_does_not_exist_is_not_recorded(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    assert f"{arguments[-1]} is not a run" in capsys.readouterr().err
