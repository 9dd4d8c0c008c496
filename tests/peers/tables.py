"""The published tables of `make bench-peers`, which show neither targets nor baselines."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from tests.peers.measuring import DRAIN, ONE_CALLER, RATES, Kind
from tests.peers.record import CURRENT, Record

MISSING = "not measured"
FLOOR = "floor, p50 ms"
DURABLE_DRAMATIQ = "Dramatiq + Redis, fsync, no results"
HEADLINE = (CURRENT, "Dramatiq + Redis, no results", "Dramatiq + Redis", "Celery + Redis")
FAILOVER = {
    "leader killed": "leader-killed: gap, median ms",
    "leader frozen": "leader-hangs: gap, median ms",
}
STEPS = {"async": "steps-100: steps, async /s", "in threads": "steps-100: steps, sync /s"}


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


def machine_line(machine: Mapping[str, Any] | None, table: str = "", label: str = "Machine") -> str:
    """Describe the machine that measured a table, and the versions of the peers that it shows."""
    if not machine:
        return f"{label}: {MISSING}\n"
    disk = machine["file_system"]
    if "fdatasync_ms" in machine:
        disk += f" ({machine['fdatasync_ms']:.1f} ms per fsync)"
    peers = [version for version in machine.get("versions", ()) if version.split()[0] in table]
    parts = [
        machine["processor"],
        f"{machine['cores']} cores",
        disk,
        f"CPython {machine['python']}",
    ]
    return f"{label}: {', '.join([*parts, *peers])}\n"


def page_tables(record: Record) -> dict[str, str]:
    """Return the text for each marked place of the pages."""
    tables = {
        "frameworks": _frameworks(
            record, list(record.figures.get("frameworks", HEADLINE)), summary
        ),
        "result_ttl": _result_ttl(record),
        "kinds": _kinds(record),
        "steady": _steady(record),
        "single_calls": _single_calls(record),
        "failover": _summaries(record, "failover", ["fault", "failover, ms"], FAILOVER),
        "steps": _summaries(record, "steps", ["100 concurrent tasks", "steps per second"], STEPS),
        "brokers": _peers(record, "brokers", "three-node brokers"),
        "bridges": _peers(record, "bridges", "Celery's broker and backend"),
        "transports": _transports(record),
    }
    with_machines = {
        name: f"{table}\n{machine_line(record.machines.get(name), table)}"
        for name, table in tables.items()
    }
    return {"headline": _headline(record), **with_machines}


def _median(values: list[float]) -> str:
    return number(median(values)) if values else MISSING


def _headline(record: Record) -> str:
    gap_ms = _median(record.values("failover", CURRENT, FAILOVER["leader killed"]))
    machine, failover_machine = (record.machines.get(name) for name in ("frameworks", "failover"))
    paragraphs = [
        _frameworks(record, HEADLINE, _median),
        "After the leader is killed, the cluster accepts tasks again in a median of "
        f"{gap_ms} ms.\n",
        machine_line(machine),
    ]
    if machine_line(failover_machine) != machine_line(machine):
        paragraphs.append(machine_line(failover_machine, label="Machine of the failover"))
    return "\n".join(paragraphs)


def _frameworks(record: Record, names: Sequence[str], cell: Callable[[list[float]], object]) -> str:
    def row(name: str) -> list[object]:
        drain, waiting = (record.values("frameworks", name, what) for what in (DRAIN, ONE_CALLER))
        return [name, cell(drain), "-" if name.endswith("no results") else cell(waiting)]

    return markdown(["tasks per second", DRAIN, ONE_CALLER], [row(name) for name in names])


def _result_ttl(record: Record) -> str:
    ours, theirs = (
        record.values("result_ttl", name, DRAIN) for name in (CURRENT, DURABLE_DRAMATIQ)
    )
    rows = [
        ['raftq, `result_ttl="1m"`', summary(ours)],
        [DURABLE_DRAMATIQ, summary(theirs)],
        ["ratio", ratio(ours, theirs)],
    ]
    return markdown(["tasks per second", DRAIN], rows)


def _kinds(record: Record) -> str:
    def costs(kind: Kind, role: str) -> list[float]:
        return record.values("kinds", CURRENT, f"{kind}: {role}")

    def row(kind: Kind) -> list[object]:
        relative = ratio(costs(kind, "total"), costs(Kind.PLAIN, "total"))
        return [kind, _median(costs(kind, "nodes")), _median(costs(kind, "worker")), relative]

    head = ["task", "three nodes, µs", "worker, µs", "both, relative to no options"]
    return markdown(head, [row(kind) for kind in Kind])


def _steady(record: Record) -> str:
    names = ["nodes, cores", "nodes, MB", "worker, cores", "worker, MB"]

    def row(rate: int) -> list[str]:
        figures = (record.values("steady", CURRENT, f"{rate}/s: {name}") for name in names)
        return [str(rate), *map(_median, figures)]

    return markdown(["tasks per second", *names], [row(rate) for rate in RATES])


def _summaries(record: Record, table: str, head: list[str], rows: dict[str, str]) -> str:
    cells = [[label, summary(record.values(table, CURRENT, row))] for label, row in rows.items()]
    return markdown(head, cells)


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


def _peers(record: Record, table: str, title: str) -> str:
    if not (columns := record.figures.get(table)):
        return f"{MISSING}\n"
    names = dict.fromkeys(name for rows in columns.values() for name in rows)
    rows = [
        [name, *(_median(record.values(table, column, name)) for column in columns)]
        for name in names
    ]
    return markdown([title, *columns], rows)


def _transports(record: Record) -> str:
    if not (transports := record.figures.get("transports")):
        return f"{MISSING}\n"
    rows = [
        [name, *(number(median(values)) for values in figures.values())]
        for name, figures in transports.items()
    ]
    return markdown(["enqueues", *next(iter(transports.values()))], rows)
