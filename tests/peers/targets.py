"""The speed targets, and whether a run meets them. This table is printed, but not published."""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from tests.peers.measuring import CONCURRENT, DRAIN, ONE_CALLER, Kind
from tests.peers.record import BASELINE, CONTROL, CPU_BASELINE, CURRENT, ONE_NODE, Record, column_of
from tests.peers.tables import (
    CONTROLLED_ROWS,
    DURABLE_DRAMATIQ,
    PLAIN,
    control_ratio,
    markdown,
    ratio,
    summary,
)

TOLERANCE = 0.05
"""How much raftq may differ from itself, and how much slower than the baseline it may be."""


@dataclass(frozen=True)
class Target:
    """The allowed range for the ratio of two figures of one table.

    Attributes:
        reference: The column by which the figure is divided.
        column: The figure's column.
        reference_row: The row by which the figure is divided. Defaults to the figure's row.
    """

    table: str
    row: str
    reference: str
    low: float = 0
    high: float = math.inf
    column: str = CURRENT
    reference_row: str | None = None

    def cells(self, record: Record) -> list[object]:
        values = record.values(self.table, self.column, self.row)
        references = record.values(self.table, self.reference, self.reference_row or self.row)
        found = ratio(values, references)
        verdict = found and self._verdict(found.value)
        if found and {self._verdict(found.low), self._verdict(found.high)} != {verdict}:
            verdict = f"{verdict}; rounds differ"
        label = f"{self.table}, {self.column}: {self.row}"
        against = self.reference_row or self.reference
        return [label, summary(values), against, found, self._range(), verdict]

    def _verdict(self, value: float) -> str:
        return "met" if self.low <= value <= self.high else "MISSED"

    def _range(self) -> str:
        if self.high == math.inf:
            return f"at least {self.low:g}"
        return f"{self.low:g} to {self.high:g}" if self.low else f"at most {self.high:g}"


CONTROLS = tuple(
    Target(table, row, column_of(CURRENT, CONTROL), 1 - TOLERANCE, 1 + TOLERANCE)
    for table, row in CONTROLLED_ROWS.values()
)
TARGETS = (
    *CONTROLS,
    Target("plain", PLAIN, column_of(CURRENT, CPU_BASELINE), high=1.05),
    Target("frameworks", ONE_CALLER, "Celery + Redis, fsync", low=1.6, column=ONE_NODE),
    *(
        Target("kinds", f"{kind}: total", CURRENT, high=1.25, reference_row=PLAIN)
        for kind in (Kind.OPTIONS, Kind.RESULT_TTL, Kind.MODEL, Kind.NAMES)
    ),
    Target("result_ttl", DRAIN, DURABLE_DRAMATIQ, low=4),
    Target("transports", CONCURRENT, "native", low=0.25, column="HTTP"),
)


def is_noisy(record: Record, table: str) -> bool:
    """Return whether raftq differs from itself by more than the tolerance in a table."""
    ratios = [control_ratio(record, table, each.row) for each in CONTROLS if each.table == table]
    return any(found and abs(found.value - 1) > TOLERANCE for found in ratios)


def is_rate(row: str) -> bool:
    """Return whether more is better. The other rows are times and costs."""
    return row in (DRAIN, ONE_CALLER) or row.endswith("/s")


def regression_targets(record: Record) -> Iterator[Target]:
    """Yield a target for every row that the baseline has measured too."""
    for table, columns in record.figures.items():
        for column, rows in columns.items():
            if (reference := column_of(column, BASELINE)) not in columns:
                continue
            for row in rows:
                if is_rate(row):
                    yield Target(table, row, reference, low=1 - TOLERANCE, column=column)
                else:
                    yield Target(table, row, reference, high=1 + TOLERANCE, column=column)


def targets_table(record: Record) -> str:
    head = ["measurement", "value", "divided by", "ratio", "target", "result"]
    targets = [target for target in TARGETS if target.table in record.figures]
    rows = [target.cells(record) for target in (*targets, *regression_targets(record))]
    revisions = {CURRENT: record.settings["revision"], **record.settings["revisions"]}
    return markdown(head, rows) + (
        f"\nRevisions: {', '.join(' '.join(pair) for pair in revisions.items())}.\n"
        "A ratio is the median of the rounds' ratios.\n"
        '"Rounds differ" means that some rounds met the target and others missed it.\n'
    )
