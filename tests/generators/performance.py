"""Generate the figures of the README and the manual from saved benchmark runs.

    python -m tests.generators.performance                    write the tables
    python -m tests.generators.performance record [RUN …]     measure and save, then write them

The runs of `raftq bench` are saved as docs/benchmarks/RUN.json, and `make bench-peers` saves
peers.json. A missing figure is shown as not measured. Each table is stored and shown with its own
machine, so it can be measured alone.
"""

import json
import math
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.peers.record import Record
from tests.peers.tables import MISSING, machine_line, markdown, page_tables

from raftq.selftest.bench.report import short
from raftq.selftest.bench.results import RATE_TO_SEPARATE, BenchRecord, Figure, read_record
from raftq.selftest.bench.scaling import CHARTS
from raftq.selftest.bench.task_memory import KEY_KINDS

_ROOT: Final = Path(__file__).parents[2]
PAGE: Final = _ROOT / "docs" / "benchmarks.md"
SIZING: Final = _ROOT / "docs" / "operating" / "sizing.md"
PAGES: Final = (PAGE, SIZING, _ROOT / "README.md")
DIRECTORY: Final = PAGE.with_suffix("")
RUNS: Final = {
    "standard": "--case enqueue-batched --case life-cycle --case life-cycle-batched --seconds 3",
    "backlog": "--case backlog --rounds 1",
    "task_memory": "--case task-memory --nodes 1 --rounds 1",
    "history": "--case history --case history-cost --seconds 1 --rounds 1",
    "feeds": "--case feeds --tasks 300",
    "groups": "--case groups-throughput",
    "groups_cost": "--case groups-batching --rounds 2",
    "curves": " ".join(f"--case {chart.name}" for chart in CHARTS) + " --seconds 1 --rounds 1",
}
"""The arguments of `raftq bench` for each saved run."""

_LIFE_CYCLES: Final = {
    "life cycles, batches of 100": ("life-cycle-batched", "rate"),
    "life cycles, single calls": ("life-cycle", "rate"),
}
_PLANNED_UTILIZATION: Final = 0.7
_PLANNED_RATE: Final = 100_000
_ROWS: Final = {
    "standard": {"enqueues, batches of 100": ("enqueue-batched", "rate"), **_LIFE_CYCLES},
    "backlog": {
        "memory, without the history process": ("backlog", "memory of a node"),
        "disk": ("backlog", "disk of a node"),
        "restart": ("backlog", "restart until ready"),
        "rebuild from an empty directory": ("backlog", "rebuild from empty until ready"),
    },
    "history": {
        "memory of a node and its history": (
            "history",
            "memory of a node with its history process",
        ),
        "disk of a node's history": ("history", "disk of a node's history"),
        "read a result by id, p99": ("history", "read a result by id, p99"),
        "first page of a filtered search": ("history", "search by name, state and time, slowest"),
        "search by text in all tasks": ("history", "search by text in 1,000,000 tasks"),
        "batched life cycles, relative to no history": (
            "history-cost",
            "the same, relative to no history",
        ),
        "time of an enqueue, relative to no history": (
            "history-cost",
            "its time, relative to no history",
        ),
    },
    "feeds": {
        "items delivered": ("feeds", "items"),
        "emit to reader, p50": ("feeds", "emit to reader, p50"),
        "emit to reader, p99": ("feeds", "emit to reader, p99"),
        "CPU of the leader, of one core": ("feeds", "CPU of the leader"),
        "p50 of an enqueue, relative to idle": ("feeds", "enqueue, relative to idle"),
    },
    "groups": {
        f"{load}, {RATE_TO_SEPARATE}": ("groups-throughput", f"{load}: {RATE_TO_SEPARATE}")
        for load in (
            "1 group, batches",
            "2 groups, batches",
            "4 groups, batches",
            "4 groups, single calls",
        )
    },
    "groups_cost": {
        "nodes' CPU for a light load in 4 groups, relative to 1": (
            "groups-batching",
            "4 groups: CPU per task, nodes, relative to 1 group",
        ),
    },
}
"""For each run's table, the label of each row, and the case and name of its figure."""
MARKED_PLACE: Final = re.compile(r"<!-- begin: (\w+) -->.*?<!-- end: \1 -->", re.DOTALL)


def tables(records: Mapping[str, BenchRecord], peers: Record) -> dict[str, str]:
    """Return the text for each marked place of the pages."""
    own = {name: _table(name, records.get(name)) for name in _ROWS}
    return {
        **page_tables(peers),
        **own,
        "task_memory": _task_memory(records.get("task_memory")),
        "curves": _machine(records.get("curves")),
        "plan": _plan(records),
    }


def with_tables(text: str, contents: Mapping[str, str]) -> str:
    """Return a page with each table between the markers that have its name."""

    def filled(place: re.Match[str]) -> str:
        name = place[1]
        # Python-Markdown only recognizes a table between blank lines.
        return f"<!-- begin: {name} -->\n\n{contents[name]}\n<!-- end: {name} -->"

    return MARKED_PLACE.sub(filled, text)


def saved_records() -> dict[str, BenchRecord]:
    """Return the saved runs by name."""
    paths = {name: DIRECTORY / f"{name}.json" for name in RUNS}
    return {name: read_record(path) for name, path in paths.items() if path.exists()}


def saved_peers() -> Record:
    path = DIRECTORY / "peers.json"
    return Record.load(path) if path.exists() else Record({})


def publish_peers(run: Record) -> None:
    """Save the tables that a run of `make bench-peers` has measured, and write the pages."""
    run.published_over(saved_peers()).save(DIRECTORY / "peers.json")
    _write()


def _table(name: str, run: BenchRecord | None) -> str:
    rows = [[label, _value(_find(run, *figure))] for label, figure in _ROWS[name].items()]
    return markdown(["measurement", "result"], rows) + _origin(name, run)


def _task_memory(run: BenchRecord | None) -> str:
    def row(label: str) -> list[str]:
        names = (f"task with {label}", f"task with {label}, after a restart")
        return [label, *(_value(_find(run, "task-memory", name)) for name in names)]

    head = ["a waiting task with", "memory", "after a restart"]
    return markdown(head, [row(kind.label) for kind in KEY_KINDS]) + _origin("task_memory", run)


def _origin(name: str, run: BenchRecord | None) -> str:
    return f"\n{_machine(run)}\nCommand: `raftq bench {RUNS[name]}`\n"


def _machine(run: BenchRecord | None) -> str:
    return machine_line(run.machine if run else None)


def _plan(records: Mapping[str, BenchRecord]) -> str:
    def row(label: str) -> list[object]:
        rate = _find(records.get("standard"), *_LIFE_CYCLES[label])
        if rate is None:
            return [label, None, None, None]
        per_group = rate.value * _PLANNED_UTILIZATION
        groups = math.ceil(_PLANNED_RATE / per_group)
        return [label, f"{short(rate.value)}/s", f"{round(per_group, -2):,.0f}/s", groups]

    head = [
        "Load",
        "One group, measured",
        f"At {_PLANNED_UTILIZATION:.0%}",
        f"Groups for {_PLANNED_RATE:,}/s",
    ]
    table = markdown(head, [row(label) for label in _LIFE_CYCLES])
    return f"{table}\n{_machine(records.get('standard'))}"


def _find(run: BenchRecord | None, case: str, what: str) -> Figure | None:
    figures = run.figures if run else []
    return next((each for each in figures if (each.case, each.what) == (case, what)), None)


def _value(figure: Figure | None) -> str:
    if figure is None:
        return MISSING
    unit = {"x": "", "/s": "/s", "%": "%"}.get(figure.unit, f" {figure.unit}")
    low, high = short(min(figure.values)), short(max(figure.values))
    return short(figure.value) + unit + (f" ({low} to {high})" if low != high else "")


def record(name: str) -> bool:
    """Measure and save a run, plot it if it has charts, and return whether it succeeded."""
    command = [sys.executable, "-m", "raftq.cli.main", "bench"]
    finished = subprocess.run(
        [*command, *RUNS[name].split(), "--json"], stdout=subprocess.PIPE, check=False
    )
    if finished.returncode:
        print(f"{name} was not measured", file=sys.stderr)
        return False
    DIRECTORY.mkdir(exist_ok=True)
    path = DIRECTORY / f"{name}.json"
    path.write_text(json.dumps(json.loads(finished.stdout), indent=1, ensure_ascii=False) + "\n")
    if name == "curves":
        picture = ("--from", str(path), "--plot", str(path.with_suffix(".png")))
        subprocess.run([*command, *picture], stdout=subprocess.DEVNULL, check=True)
    return True


def main(arguments: list[str]) -> int:
    is_recording = arguments[:1] == ["record"]
    unknown = [name for name in arguments[is_recording:] if name not in RUNS or not is_recording]
    if unknown:
        print(f"{unknown[0]} is not a run; expected one of {', '.join(RUNS)}", file=sys.stderr)
        return 2
    failed = 0
    for name in (arguments[1:] or RUNS) if is_recording else ():
        failed += not record(name)
        _write()  # Write after each run, because the next may be slow or fail.
    _write()
    return 1 if failed else 0


def _write() -> None:
    contents = tables(saved_records(), saved_peers())
    for page in PAGES:
        page.write_text(with_tables(page.read_text(), contents))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
