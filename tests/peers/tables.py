"""The published tables of `make bench-peers`, which show neither targets nor baselines."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from statistics import median
from typing import Any

from tests.peers.measuring import DRAIN, ONE_CALLER, RATES, Kind
from tests.peers.record import CONTROL, CURRENT, ONE_NODE, REVISIONS, Record, column_of

MISSING = "not measured"
DURABLE_DRAMATIQ = "Dramatiq + Redis, fsync, no results"
FAILOVER = {"leader killed": "leader killed, ms", "leader frozen": "leader frozen, ms"}
STEPS = {"async": "async /s", "in threads": "in threads /s"}
ENQUEUE, ROUND_TRIP = "single enqueue, p50 ms", "enqueue, run and result, p50 ms"
PLAIN = f"{Kind.PLAIN}: total"
CONTROLLED_ROWS = {
    DRAIN: ("frameworks", DRAIN),
    ONE_CALLER: ("frameworks", ONE_CALLER),
    "CPU time of a task without options": ("plain", PLAIN),
    "time of a single enqueue": ("single_calls", ENQUEUE),
    "time of a round trip": ("single_calls", ROUND_TRIP),
}
"""The table and the row of each figure for which raftq is also compared with itself."""
_LABELS = {CURRENT: "raftq, three nodes"}


@dataclass(frozen=True)
class Summary:
    """A median with the range of the rounds."""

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
    """Return the median of the ratios within each round, since only those share their noise."""
    if len(values) != len(references):
        return None
    return summary([value / other for value, other in zip(values, references, strict=True)])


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
        "frameworks": _frameworks(record, summary),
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
    with_origins = {
        name: f"{table}\n{machine_line(record.machines.get(name), table)}\n{_command(record, name)}"
        for name, table in tables.items()
    }
    return {"headline": _headline(record), "noise": _noise(record), **with_origins}


def _command(record: Record, table: str) -> str:
    return f"Command: `{record.commands.get(table, MISSING)}`\n"


def _columns(record: Record, table: str) -> list[str]:
    """Return a table's columns without the control and the baselines."""
    hidden = tuple(column_of("", version) for version in (CONTROL, *REVISIONS))
    return [column for column in record.figures.get(table, ()) if not column.endswith(hidden)]


def _median(values: list[float]) -> str:
    return number(median(values)) if values else MISSING


def _headline(record: Record) -> str:
    killed, frozen = (_median(record.values("failover", CURRENT, row)) for row in FAILOVER.values())
    machine, failover_machine = (record.machines.get(name) for name in ("frameworks", "failover"))
    paragraphs = [
        _frameworks(record, _median),
        f"Three nodes accept tasks again {killed} ms after their leader is killed, and {frozen} ms "
        "after it freezes.\n",
        machine_line(machine),
    ]
    commands = [record.commands.get(table, MISSING) for table in ("frameworks", "failover")]
    if not _is_same_machine(machine, failover_machine):
        paragraphs.append(machine_line(failover_machine, label="Machine of the failover"))
    return "\n".join([*paragraphs, "Commands: `{}` and `{}`\n".format(*commands)])


def _is_same_machine(first: Mapping[str, Any] | None, second: Mapping[str, Any] | None) -> bool:
    """Compare two machines, except for the time of an fsync, which differs in every run."""
    first, second = (machine and {**machine, "fdatasync_ms": 0} for machine in (first, second))
    return machine_line(first) == machine_line(second)


def _frameworks(record: Record, cell: Callable[[list[float]], object]) -> str:
    """Return every contender, with the best of each column in bold."""
    if not (names := _columns(record, "frameworks")):
        return f"{MISSING}\n"
    rates = {
        what: {
            name: rounds for name in names if (rounds := record.values("frameworks", name, what))
        }
        for what in (DRAIN, ONE_CALLER)
    }

    def text(name: str, what: str) -> str:
        if name not in rates[what]:
            return "-"
        is_best = median(rates[what][name]) == max(map(median, rates[what].values()))
        return f"**{cell(rates[what][name])}**" if is_best else str(cell(rates[what][name]))

    rows = [[_LABELS.get(name, name), *(text(name, what) for what in rates)] for name in names]
    table = markdown(["tasks per second", *rates], rows)
    for what, title in {DRAIN: "For the backlog", ONE_CALLER: "For one caller"}.items():
        if pairs := _pairs_that_swapped(rates[what]):
            table += f"\n{title}, the order changed between rounds: {'; '.join(pairs)}.\n"
    return table


def _pairs_that_swapped(rates: Mapping[str, list[float]]) -> list[str]:
    """Name each raftq and peer of which each one was ahead in at least one round."""
    pairs = []
    for ours, theirs in combinations(rates, 2):
        if ours in (CURRENT, ONE_NODE) and theirs not in (CURRENT, ONE_NODE):
            found = ratio(rates[ours], rates[theirs])
            if found and found.low < 1 < found.high:
                pairs.append(f'"{_LABELS.get(ours, ours)}" and "{theirs}"')
    return pairs


def control_ratio(record: Record, table: str, row: str) -> Summary | None:
    control = record.values(table, column_of(CURRENT, CONTROL), row)
    return ratio(record.values(table, CURRENT, row), control)


def _noise(record: Record) -> str:
    rows = [[label, control_ratio(record, *place)] for label, place in CONTROLLED_ROWS.items()]
    tables = list(dict.fromkeys(table for table, _ in CONTROLLED_ROWS.values()))
    machines = [record.machines.get(table) for table in tables]
    others = [machine for machine in machines if not _is_same_machine(machine, machines[0])]
    commands = ", ".join(f"`{record.commands.get(table, MISSING)}`" for table in tables)
    return "\n".join(
        [
            markdown(["measurement", "raftq, relative to itself"], rows),
            *map(machine_line, [machines[0], *others]),
            f"Commands: {commands}\n",
        ]
    )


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
    def row(label: str, column: str, name: str) -> list[object]:
        p50, p99 = (record.values("single_calls", column, f"{name}, p{n} ms") for n in (50, 99))
        floor = record.values("single_calls", "floor", "floor, p50 ms")
        return [label, summary(p50), summary(p99), ratio(p50, floor)]

    rows = [
        row("floor: a bare replicated, fsynced write in Python", "floor", "floor"),
        *(row(name, CURRENT, name) for name in ("single enqueue", "enqueue, run and result")),
    ]
    return markdown(["one blocking caller", "p50 ms", "p99 ms", "p50 divided by the floor"], rows)


def _peers(record: Record, table: str, title: str) -> str:
    if not (columns := _columns(record, table)):
        return f"{MISSING}\n"
    names = record.figures[table][columns[0]]
    rows = [
        [name, *(_median(record.values(table, column, name)) for column in columns)]
        for name in names
    ]
    return markdown([title, *columns], rows)


def _transports(record: Record) -> str:
    if not (transports := _columns(record, "transports")):
        return f"{MISSING}\n"
    figures = record.figures["transports"]
    rows = [[name, *map(_median, figures[name].values())] for name in transports]
    return markdown(["enqueues", *figures[transports[0]]], rows)
