"""The output of `raftq chaos`: progress, the summary table and the location of the evidence."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from statistics import median

from rich.console import Console
from rich.table import Table

from raftq.selftest.chaos.faults import FAULTS
from raftq.selftest.chaos.planted_violations import PLANTED_VIOLATIONS
from raftq.selftest.chaos.rounds import RoundReport

_COLUMNS = {
    "fault": "fault",
    "rounds": "rounds",
    "operations": "calls",
    "unknown": "unknown",
    "unavailable_ms_p50": "gap p50",
    "unavailable_ms_max": "gap max",
    "redelivered": "redelivered",
    "lost": "lost",
    "recorded_twice": "twice",
    "history_gaps": "history gaps",
    "violations": "violations",
}
"""Maps JSON keys to column titles."""
_TABLE_WIDTH = 145
_SHOWN = 3


def progress_line(report: RoundReport) -> str:
    result = f"{len(report.violations)} violations" if report.violations else "clean"
    return f"{report.fault} {report.number}: {result}, {report.seconds:.1f} s"


def print_names() -> None:
    table = Table("fault", "what happens", "needs")
    for fault in FAULTS.values():
        table.add_row(fault.name, fault.summary, ", ".join(sorted(fault.needs)))
    proofs = Table("planted violation", "what happens", "must be reported")
    for name, planted in PLANTED_VIOLATIONS.items():
        proofs.add_row(name, planted.summary, " or ".join(sorted(planted.rules)))
    for each in (table, proofs):
        _wide_console().print(each)


def _wide_console() -> Console:
    console = Console()
    return console if console.width >= _TABLE_WIDTH else Console(width=_TABLE_WIDTH)


def _row(name: str, reports: Sequence[RoundReport]) -> list[object]:
    gaps = [each.figures.unavailable_ms for each in reports]
    return [
        name,
        len(reports),
        sum(each.figures.operations for each in reports),
        sum(each.figures.unknown for each in reports),
        round(median(gaps)),
        round(max(gaps)),
        sum(each.figures.redelivered for each in reports),
        sum(each.figures.lost for each in reports),
        sum(each.figures.recorded_twice for each in reports),
        sum(each.figures.history_gaps for each in reports),
        sum(len(each.violations) for each in reports),
    ]


def _rows(reports: Sequence[RoundReport]) -> list[list[object]]:
    names = dict.fromkeys(report.fault for report in reports)
    return [_row(name, [each for each in reports if each.fault == name]) for name in names]


def print_summary(
    reports: Sequence[RoundReport], left_out: Mapping[str, str], seed: str, seconds: float
) -> None:
    table = Table()
    for key, column in _COLUMNS.items():
        table.add_column(column, justify="left" if key == "fault" else "right")
    for row in _rows(reports):
        style = "red" if row[-1] else None
        table.add_row(*map(str, row), style=style)
    console = _wide_console()
    console.print(table)
    for name, reason in left_out.items():
        console.print(f"left out: {name} {reason}", highlight=False)
    bad = [report for report in reports if report.violations]
    for report in bad:
        console.print(f"\n[red]{report.fault} {report.number}[/red]: evidence in {report.evidence}")
        for violation in report.violations[:_SHOWN]:
            console.print(str(violation), markup=False, highlight=False)
    console.print("gap: the longest time between two successful enqueue calls of a round, in ms")
    console.print(
        f"{len(reports)} rounds in {seconds:.0f} s, {len(bad)} with violations, "
        f"{len(left_out)} faults left out; seed {seed}"
    )


def as_json(
    reports: Sequence[RoundReport], left_out: Mapping[str, str], seed: str
) -> dict[str, object]:
    return {
        "seed": seed,
        "faults": [dict(zip(_COLUMNS, row, strict=True)) for row in _rows(reports)],
        "left_out": dict(left_out),
        "rounds": [_round_json(report) for report in reports],
    }


def _round_json(report: RoundReport) -> dict[str, object]:
    figures = report.figures
    return {
        "fault": report.fault,
        "round": report.number,
        "seconds": round(report.seconds, 1),
        **asdict(figures),
        "unavailable_ms": round(figures.unavailable_ms),
        "violations": [str(violation) for violation in report.violations],
        "rules": sorted({violation.rule for violation in report.violations}),
        "notes": report.notes,
        "evidence": None if report.evidence is None else str(report.evidence),
    }
