"""The speed targets, and whether a run meets them. This table is printed, but not published."""

import operator
from dataclasses import dataclass

from tests.peers.measuring import DRAIN, Kind
from tests.peers.record import BASELINE, CURRENT, STEPS_BASELINE, Record
from tests.peers.tables import DURABLE_DRAMATIQ, FAILOVER, MISSING, STEPS, markdown, ratio, summary
from tests.peers.transports import CONCURRENT, HTTP, NATIVE

COMPARISONS = {"at most": operator.le, "at least": operator.ge}


@dataclass(frozen=True)
class Target:
    """A limit on the ratio of two figures of one table.

    Attributes:
        reference: The column by which the figure is divided.
        column: The figure's column.
        reference_row: The row by which the figure is divided. Defaults to the figure's row.
    """

    label: str
    table: str
    row: str
    reference: str = BASELINE
    comparison: str = "at most"
    limit: float = 1
    column: str = CURRENT
    reference_row: str | None = None

    def cells(self, record: Record) -> list[object]:
        values = record.values(self.table, self.column, self.row)
        references = record.values(self.table, self.reference, self.reference_row or self.row)
        found = ratio(values, references)
        verdict = found and self._verdict(found.value)
        if found and self._verdict(found.low) != self._verdict(found.high):
            verdict = f"{verdict}; turns differ"
        against = f"{self.reference_row or self.reference}: {summary(references) or MISSING}"
        limit = f"{self.comparison} {self.limit:g}"
        return [self.label, summary(values), against, found, limit, verdict]

    def _verdict(self, value: float) -> str:
        return "met" if COMPARISONS[self.comparison](value, self.limit) else "MISSED"


ENQUEUE, ROUND_TRIP = "single enqueue, p50 ms", "enqueue, run and result, p50 ms"
PLAIN = f"{Kind.PLAIN}: total"
TARGETS = (
    *(
        Target(f"{kind}, µs", "kinds", f"{kind}: total", CURRENT, limit=1.25, reference_row=PLAIN)
        for kind in (Kind.OPTIONS, Kind.RESULT_TTL, Kind.MODEL, Kind.NAMES)
    ),
    Target(f"{Kind.PLAIN}, µs", "kinds", PLAIN),
    Target("backlog with `result_ttl` /s", "result_ttl", DRAIN, DURABLE_DRAMATIQ, "at least", 4),
    Target("three nodes at 200/s, cores", "steady", "200/s: nodes, cores", limit=0.7),
    Target(f"HTTP, {CONCURRENT}", "http", CONCURRENT, NATIVE.name, "at least", 0.25, HTTP.name),
    *(
        Target(f"steps /s, {label}", "steps", row, STEPS_BASELINE, "at least", 0.95)
        for label, row in STEPS.items()
    ),
    *(Target(row, "single_calls", row) for row in (ENQUEUE, ROUND_TRIP)),
    *(Target(f"failover, {label}, ms", "failover", row) for label, row in FAILOVER.items()),
)


def targets_table(record: Record) -> str:
    head = ["measurement", "raftq", "compared with", "ratio", "target", "result"]
    settings = record.settings
    return markdown(head, [target.cells(record) for target in TARGETS]) + (
        f"\nRevision {settings['revision']}, baseline {settings['baseline']}, and loops of "
        f"{settings['seconds']:g} s. A ratio divides the medians.\n"
        '"Turns differ" means that some turns met the target and others missed it.\n'
    )
