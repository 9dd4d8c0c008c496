"""Generate the tables of docs/benchmarks.md from saved runs of `raftq bench`.

    python -m tests.tidy.performance                    write the tables
    python -m tests.tidy.performance record [RUN …]     measure and save, then write them

The runs are saved as docs/benchmarks/RUN.json. A missing figure is shown as not measured. No
figure causes a failure.
"""

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raftq.selftest.bench.report import short
from raftq.selftest.bench.results import BenchRecord, Figure, read_record
from raftq.selftest.bench.scaling import CHARTS

PAGE: Final = Path(__file__).parents[2] / "docs" / "benchmarks.md"
DIRECTORY: Final = PAGE.with_suffix("")
RUNS: Final[dict[str, tuple[str, ...]]] = {
    "standard": (),
    "curves": (*(word for curve in CHARTS for word in ("--case", curve.name)), "--seconds", "2"),
    "large-payloads": ("--case", "backlog", "--rounds", "1", "--payload-bytes", "4096"),
}
"""The arguments of `raftq bench` for each saved run."""

_SPEED_ROWS: Final = {
    "enqueue, batches of 100": ("enqueue-batched", "rate"),
    "life cycle, single calls": ("life-cycle", "rate"),
    "life cycle, batches of 100": ("life-cycle-batched", "rate"),
    "CPU of all nodes at 200/s": ("paced", "CPU of all nodes"),
    "failover, leader killed": ("leader-killed", "gap, median"),
    "failover, leader frozen": ("leader-hangs", "gap, median"),
}
"""The label of each row, and the case and name of its figure in the standard run."""
_BACKLOG_ROWS: Final = {
    "1,000,000 of 256 B": "standard",
    "1,000,000 of 4 KiB": "large-payloads",
}
_BACKLOG_COLUMNS: Final = {
    "memory": "memory of a node",
    "disk": "disk of a node",
    "restart": "restart until ready",
    "rebuild from empty": "rebuild from empty until ready",
}


def page(text: str, records: Mapping[str, BenchRecord]) -> str:
    """Return the page with its tables regenerated."""
    return with_tables(text, {"speed": _speed(records), "backlog": _backlog(records)})


def with_tables(text: str, tables: Mapping[str, str]) -> str:
    """Return the page with each table between the markers that have its name."""
    for name, table in tables.items():
        begin, end = f"<!-- begin: {name} -->", f"<!-- end: {name} -->"
        before, _, rest = text.partition(begin)
        _, found, after = rest.partition(end)
        if not found:
            raise ValueError(f"{PAGE.name} has no place for the table {name!r}")
        # Python-Markdown only recognizes a table between blank lines.
        text = f"{before}{begin}\n\n{table}\n{end}{after}"
    return text


def saved_records() -> dict[str, BenchRecord]:
    """Return the saved runs by name."""
    paths = {name: DIRECTORY / f"{name}.json" for name in RUNS}
    return {name: read_record(path) for name, path in paths.items() if path.exists()}


def _speed(records: Mapping[str, BenchRecord]) -> str:
    text = _head("measurement", "case", "median", "range")
    for label, (case, what) in _SPEED_ROWS.items():
        figure = _find(records.get("standard"), case, what)
        spread = f"{short(min(figure.values))} to {short(max(figure.values))}" if figure else ""
        text += _row(label, f"`{case}`", _value(figure), spread)
    return text


def _backlog(records: Mapping[str, BenchRecord]) -> str:
    text = _head("waiting tasks", *_BACKLOG_COLUMNS)
    for label, run in _BACKLOG_ROWS.items():
        figures = (_find(records.get(run), "backlog", what) for what in _BACKLOG_COLUMNS.values())
        text += _row(label, *map(_value, figures))
    return text


def _find(run: BenchRecord | None, case: str, what: str) -> Figure | None:
    figures = run.figures if run else []
    return next((each for each in figures if (each.case, each.what) == (case, what)), None)


def _value(figure: Figure | None) -> str:
    if figure is None:
        return "not measured"
    return f"{short(figure.value)} {figure.unit}".replace(" /", "/")


def _head(*cells: str) -> str:
    return _row(*cells) + "|---" * len(cells) + "|\n"


def _row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |\n"


def record(name: str) -> bool:
    """Measure and save a run, plot it if it has charts, and return whether it succeeded."""
    command = [sys.executable, "-m", "raftq.cli.main", "bench"]
    finished = subprocess.run(
        [*command, *RUNS[name], "--json"], stdout=subprocess.PIPE, check=False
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
    PAGE.write_text(page(PAGE.read_text(), saved_records()))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
