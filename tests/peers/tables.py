"""The tables of figures for docs/benchmarks.md, which show neither targets nor the baseline."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median

from tests.peers.record import BASELINE, CURRENT, Record

MISSING = "not measured"
FLOOR = "floor, p50 ms"
DRAINS = ("backlog drained, text /s", "backlog drained, bytes /s")
TITLES = {
    "frameworks": "tasks",
    "bridges": "Celery's broker and backend",
    "brokers": "three-node brokers",
}


@dataclass(frozen=True)
class Summary:
    """A median with the range of the turns."""

    value: float
    low: float
    high: float

    def __str__(self) -> str:
        low, high = number(self.low), number(self.high)
        return number(self.value) + (f" ({low} to {high})" if low != high else "")


def number(value: float) -> str:
    return f"{value:,.{2 if value < 10 else 1 if value < 100 else 0}f}"


def summary(values: list[float]) -> Summary | None:
    return Summary(median(values), min(values), max(values)) if values else None


def ratio(values: list[float], references: list[float]) -> Summary | None:
    """Return the ratio of the medians, with the range of the ratios of the single turns."""
    if not values or not references:
        return None
    value = median(values) / median(references)
    turns = [value, *(each / other for each, other in zip(values, references, strict=False))]
    return Summary(value, min(turns), max(turns))


def markdown(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    cells = [head, *([str(cell or MISSING) for cell in row] for row in rows)]
    first, *others = (f"| {' | '.join(line)} |\n" for line in cells)
    return first + "|---" * len(head) + "|\n" + "".join(others)


def page_tables(record: Record) -> dict[str, str]:
    """Return the text for each marked place of the page that the run has measured."""
    builders = {
        **{table: partial(_peers, table=table) for table in TITLES},
        "single_calls": _single_calls,
        "transports": _transports,
    }
    settings = record.settings
    return {
        **{name: build(record) for name, build in builders.items() if name in record.figures},
        "versions": (
            f"The comparisons are medians of up to {settings['rounds']} rounds, with "
            f"{', '.join(settings['versions'])}.\n"
        ),
    }


def _single_calls(record: Record) -> str:
    def row(label: str, name: str) -> list[object]:
        p50, p99 = (record.values("single_calls", CURRENT, f"{name}, p{n} ms") for n in (50, 99))
        floor = record.values("single_calls", CURRENT, FLOOR)
        return [label, summary(p50), summary(p99), ratio(p50, floor)]

    rows = [
        row("floor: a bare replicated, fsynced write in Python", "floor"),
        *(row(name, name) for name in ("single enqueue", "enqueue, run and result")),
    ]
    return markdown(["one blocking caller", "p50 ms", "p99 ms", "p50 divided by the floor"], rows)


def _peers(record: Record, table: str) -> str:
    columns = {name: rows for name, rows in record.figures[table].items() if name != BASELINE}
    names = dict.fromkeys(name for rows in columns.values() for name in rows)
    names = sorted(names, key=lambda name: name not in DRAINS)
    rows = [
        [name, *(number(median(each[name])) if name in each else None for each in columns.values())]
        for name in names
    ]
    return markdown([TITLES[table], *columns], rows)


def _transports(record: Record) -> str:
    transports = record.figures["transports"]
    rows = [
        [name, *(number(median(values)) for values in figures.values())]
        for name, figures in transports.items()
    ]
    return markdown(["enqueues", *next(iter(transports.values()))], rows)
