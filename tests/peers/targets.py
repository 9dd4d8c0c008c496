"""The speed targets, and whether a run meets them. This table is printed, but not published."""

import operator
from dataclasses import dataclass

from tests.peers.record import BASELINE, CURRENT, Record
from tests.peers.tables import DRAINS, FLOOR, MISSING, markdown, number, ratio, summary
from tests.peers.transports import BULK, DISTANT

COMPARISONS = {"at most": operator.le, "under": operator.lt, "at least": operator.ge}


@dataclass(frozen=True)
class Target:
    """A limit on a figure of the current code.

    Attributes:
        reference: The column by which the figure is divided, or FLOOR. Without a reference, the
            limit applies to the worst value of the figure itself.
        column: The figure's column.
    """

    label: str
    table: str
    row: str
    reference: str | None
    comparison: str
    limit: float
    column: str = CURRENT

    def cells(self, record: Record) -> list[object]:
        values = record.values(self.table, self.column, self.row)
        start = [self.label, summary(values)]
        limit = f"{self.comparison} {self.limit:g}"
        if self.reference is None:
            worst = min if self.comparison == "at least" else max
            verdict = self._verdict(worst(values)) if values else None
            return [*start, "-", "-", f"always {limit}", verdict]
        place = (CURRENT, FLOOR) if self.reference == FLOOR else (self.reference, self.row)
        references = record.values(self.table, *place)
        names = {FLOOR: "floor", BASELINE: record.settings["baseline"] or BASELINE}
        name = names.get(self.reference, self.reference)
        found = ratio(values, references)
        verdict = found and self._verdict(found.value)
        if found and self._verdict(found.low) != self._verdict(found.high):
            verdict = f"{verdict}; turns differ"
        against = f"{name}: {summary(references) or MISSING}"
        return [*start, against, found, f"ratio {limit}", verdict]

    def _verdict(self, value: float) -> str:
        return "met" if COMPARISONS[self.comparison](value, self.limit) else "MISSED"


def _no_worse(label: str, table: str, row: str | None = None) -> Target:
    row = row or label
    comparison = "at least" if row.endswith("/s") else "at most"
    return Target(f"no worse: {label}", table, row, BASELINE, comparison, 1)


ENQUEUE, ROUND_TRIP = "single enqueue, p50 ms", "enqueue, run and result, p50 ms"
TARGETS = (
    Target(ENQUEUE, "single_calls", ENQUEUE, FLOOR, "at most", 3.2),
    Target(ROUND_TRIP, "single_calls", ROUND_TRIP, FLOOR, "at most", 7),
    *(
        Target(row, "brokers", row, peer, "under", 1)
        for row in ("enqueue at 200/s, p50 ms", "enqueue to delivery at 200/s, p50 ms")
        for peer in ("RabbitMQ quorum queue", "NATS, fsync")
    ),
    *(Target(row, "frameworks", row, "Dramatiq + Redis", "at least", 4) for row in DRAINS),
    Target(f"{BULK}, {DISTANT.name}", "transports", BULK, None, "at least", 35, DISTANT.name),
    _no_worse("CPU of all nodes at 200/s, µs/task", "bench", "paced: CPU, all nodes µs/task"),
    Target(
        "Celery, one thread /s",
        "bridges",
        "sent by one thread /s",
        "Redis, fsync",
        "at least",
        0.6,
    ),
    *(
        _no_worse(f"{call}, {percentile} ms", "single_calls")
        for call in ("single enqueue", "enqueue, run and result")
        for percentile in ("p50", "p99")
    ),
    *(
        _no_worse(f"{call} at 200/s, {percentile} ms", "bench", f"paced: {call}, {percentile} ms")
        for call in ("enqueue", "enqueue to delivery")
        for percentile in ("p50", "p99")
    ),
    _no_worse("Celery, one thread, p99 ms", "bridges", "sent by one thread, p99 ms"),
    _no_worse("128 callers /s", "bench", "enqueue-128: rate /s"),
    _no_worse("32 threads /s", "bench", "blocking-enqueue: rate, blocking /s"),
    _no_worse("batches of 100 /s", "bench", "enqueue-batched: rate /s"),
    *(_no_worse(row, "frameworks") for row in DRAINS),
    _no_worse("failover, leader killed, ms", "bench", "leader-killed: gap, median ms"),
    _no_worse("failover, leader frozen, ms", "bench", "leader-hangs: gap, median ms"),
    Target(
        "wait during 10,000 unique keys, ms",
        "bench",
        "heavy-calls: 10,000 keys: wait of another caller ms",
        None,
        "under",
        250,
    ),
    Target("start of a node, s", "bench", "backlog: restart until ready s", None, "at most", 2.5),
    Target(
        "stall while a peer is rebuilt, ms",
        "bench",
        "backlog: longest stall, catch-up ms",
        None,
        "under",
        50,
    ),
)


def targets_table(record: Record) -> str:
    head = ["measurement", "raftq", "compared with", "ratio", "target", "result"]
    settings = record.settings
    return markdown(head, [target.cells(record) for target in TARGETS]) + (
        f"\nRevision {settings['revision']}, loops of {settings['seconds']:g} s, and a rebuild "
        f"with {number(settings['tasks'])} tasks. A ratio divides the medians.\n"
        '"Turns differ" means that some turns met the target and others missed it.\n'
    )
