"""The figures of the README and the manual match the saved runs."""

import json
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from tests.generators import performance
from tests.generators.performance import (
    MARKED_PLACE,
    PAGE,
    PAGES,
    RUNS,
    SIZING,
    main,
    publish_peers,
    saved_peers,
    saved_records,
    tables,
    with_tables,
)
from tests.peers.record import CURRENT, Record
from tests.peers.tables import FAILOVER, MISSING
from tests.support.benchmarks.bench_program import bench_inside
from tests.support.benchmarks.bench_records import record as any_record

from raftq.selftest.bench.results import BenchRecord


def record(rate: float = 40_000.0) -> BenchRecord:
    """Return a run whose first figure is the rate of batched life cycles."""
    run = any_record(rate)
    run.figures[0].case = "life-cycle-batched"
    return replace(run, machine={**run.machine, "file_system": "ext4", "python": "3.11"})


def page(text: str, records: dict[str, BenchRecord]) -> str:
    return with_tables(text, tables(records, Record({})))


def test_the_pages_have_every_table_once_and_up_to_date() -> None:
    written = "".join(path.read_text() for path in PAGES)
    contents = tables(saved_records(), saved_peers())
    assert sorted(MARKED_PLACE.findall(written)) == sorted(contents)
    assert written == with_tables(written, contents), "run `python -m tests.generators.performance`"


def test_every_table_is_measured_and_names_its_machine() -> None:
    contents = tables(saved_records(), saved_peers())
    assert not [name for name, text in contents.items() if MISSING in text]
    assert not [name for name, text in contents.items() if "Machine: " not in text]


def test_the_sizing_page_plans_with_rates_that_the_benchmarks_page_shows() -> None:
    rates = re.findall(r"^\| [^|]+ \| [\d,]+/s", SIZING.read_text(), re.MULTILINE)
    assert rates and all(rate in PAGE.read_text() for rate in rates)


def test_the_plan_leaves_headroom_and_rounds_the_groups_up() -> None:
    assert "| 40,000/s | 28,000/s | 4 |" in page(SIZING.read_text(), {"standard": record()})


def test_a_figure_is_shown_with_its_range_or_as_not_measured() -> None:
    text = page(PAGE.read_text(), {"standard": record(rate=35_000.0)})
    assert "| life cycles, batches of 100 | 35,000/s (34,999 to 36,000) |" in text
    assert "| life cycles, single calls | not measured |" in text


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
    monkeypatch.setattr(performance, "PAGES", [copy])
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
    assert asked[:2] == [[*RUNS[name].split(), "--json"] for name in ("standard", "curves")]
    text = elsewhere.read_text()
    assert "| 40,000/s " in text
    assert (elsewhere.with_suffix("") / "curves.png").read_bytes().startswith(b"\x89PNG")
    assert saved_records() == {"standard": record(), "curves": record()}


@pytest.fixture
def changed_places(monkeypatch, tmp_path):
    """Copy the real pages and runs, and return a function that finds the rewritten places."""
    pages = [Path(shutil.copy(path, tmp_path)) for path in PAGES]
    directory = shutil.copytree(performance.DIRECTORY, tmp_path / "runs")
    monkeypatch.setattr(performance, "PAGES", pages)
    monkeypatch.setattr(performance, "DIRECTORY", directory)

    def places():
        text = "".join(path.read_text() for path in pages)
        return {place[1]: place[0] for place in MARKED_PLACE.finditer(text)}

    before = places()
    return lambda: {name: text for name, text in places().items() if text != before[name]}


def test_a_run_on_another_machine_changes_only_its_own_tables(changed_places, monkeypatch):
    printed = json.dumps(record().json()).encode()
    finished = subprocess.CompletedProcess([], 0, printed)
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: finished)
    assert main(["record", "standard"]) == 0
    changed = changed_places()
    assert changed.keys() == {"standard", "plan"}
    assert all("Machine: P, 2 cores" in text for text in changed.values())


def test_a_peers_table_from_another_machine_changes_only_itself_and_the_headline(changed_places):
    run = Record({"machine": record().machine})
    run.add("failover", CURRENT, dict.fromkeys(FAILOVER.values(), 50.0))
    publish_peers(run)
    changed = changed_places()
    assert changed.keys() == {"failover", "headline"}
    assert "Machine: P, 2 cores" in changed["failover"]
    assert "Machine of the failover: P, 2 cores" in changed["headline"]
    assert f"Machine: {saved_peers().machines['frameworks']['processor']}," in changed["headline"]


def test_failed_run_is_reported_and_other_runs_are_still_recorded(
    elsewhere: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def measured(command: list[str], **_: object) -> subprocess.CompletedProcess[bytes]:
        return subprocess.CompletedProcess(command, 1 if "backlog" in command else 0, b"{}")

    monkeypatch.setattr(subprocess, "run", measured)
    monkeypatch.setattr(performance, "saved_records", dict)
    assert main(["record", "backlog", "standard"]) == 1
    assert capsys.readouterr().err == "backlog was not measured\n"
    assert [each.name for each in elsewhere.with_suffix("").iterdir()] == ["standard.json"]


@pytest.mark.parametrize("arguments", [["record", "everything"], ["standard"]])
def test_a_run_that_does_not_exist_is_not_recorded(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    assert f"{arguments[-1]} is not a run" in capsys.readouterr().err
