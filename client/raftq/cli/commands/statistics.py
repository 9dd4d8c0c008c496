"""`raftq stats` and `raftq errors`: what the attempts of the last hour, day or week did."""

from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.inputs.options import CommonOptions, GroupOptions, option
from raftq.cli.output import safe, times, usage
from raftq.cli.output.task_text import HISTORY_ADVICE, error_line, report_coverage
from raftq.cli.output.terminal import Toned
from raftq.client import AsyncClient
from raftq.protocol.history import (
    NameStatistics,
    Percentiles,
    PreviousPeriod,
    PreviousStatistics,
    Span,
    Statistics,
    StatisticsSort,
)

Period = Annotated[Span, typer.Option("--span", description="The period, which ends now.")]
Name = Annotated[str | None, option("NAME", "Only tasks with this name.", "--name")]
Queue = Annotated[str | None, option("NAME", "Only tasks in this queue.", "--queue", "-q")]
Sort = Annotated[
    StatisticsSort,
    option("COLUMN", f"Sort by this column: {', '.join(StatisticsSort)}.", "--sort"),
]
Compare = Annotated[
    bool, typer.Option("--compare", description="Also show the previous period of the same length.")
]

_WAIT: Final = "wait p50/p95/p99"
_RUN: Final = "run p50/p95/p99"
_COLUMNS: Final = {
    StatisticsSort.PER_MINUTE: "per min",
    **{sort: _WAIT for sort in StatisticsSort if sort.startswith("wait")},
}
"""A narrow terminal keeps the column that is sorted."""
_CHANGE_MIN: Final = 1.2
"""Percentiles are accurate to 5%, so a smaller factor may be rounding."""


async def stats(
    client: AsyncClient,
    common: GroupOptions,
    span: Period = Span.HOUR,
    name: Name = None,
    queue: Queue = None,
    sort: Sort = StatisticsSort.FAILURES,
    reverse: Annotated[bool, typer.Option("--reverse", description="Reverse the order.")] = False,
    compare: Compare = False,
) -> None:
    """Show attempts, failures and percentiles of the wait and run times, by task name.

    `--sort change` lists first the tasks that have slowed down most since the previous period.
    """
    common.advice.update(HISTORY_ADVICE)
    report = await client.statistics(
        span, name=name, queue=queue, sort=sort, reverse=reverse, compare=compare
    )
    if common.as_json:
        output.print_json(output.json_of(report))
    elif report.names:
        _print_names(report, sort)
    else:
        output.notify(f"no matching attempt ended in the last {span}")
    if report.has_more:
        shown = f"{len(report.names):,}"
        output.notify(f"these are the first {shown} names: --name or --queue narrows the list")
    if report.previous and report.previous.notice:
        output.notify(f"note: {safe(report.previous.notice)}")
        if sort is StatisticsSort.CHANGE:
            output.notify("`raftq doctor` reports the sharp slowdowns of the last two hours")
    report_coverage(report.coverage)


def _print_names(report: Statistics, sort: StatisticsSort) -> None:
    """Print a row for each task name, followed in a comparison by its previous period's row."""
    columns = ["name", "attempts", "per min", "failed", "ratio", _WAIT, _RUN]
    previous = report.previous if report.previous and report.previous.is_covered else None
    rows: list[tuple[object, ...]] = []
    for row in report.names:
        cells = safe(row.name or "(unnamed)"), *_cells(row, report)
        if previous is None or row.previous is None:
            rows.append(cells)
        else:
            rows.append((*cells, _change(row.run_change)))
            rows.append((Toned("  before", "dim"), *_cells(row.previous, previous), ""))
    # A narrow terminal drops these columns, but never the one that the rows are sorted by.
    optional = ("per min", _WAIT, "ratio" if sort is StatisticsSort.FAILURES else "failed")
    droppable = [column for column in optional if column != _COLUMNS.get(sort)]
    if previous is not None:
        columns.append("run time")
    output.print_table(columns, rows, drop=droppable, shorten=("name",))


def _cells(
    row: NameStatistics | PreviousStatistics, period: Statistics | PreviousPeriod
) -> tuple[object, ...]:
    ratio = f"{row.failures / max(row.runs, 1):.1%}".rjust(len("100.0%"))
    return (
        row.runs,
        round(row.runs * 60_000 / (period.until_ms - period.from_ms), 2),
        row.failures,
        Toned(ratio, "bad" if row.failures else "plain"),
        _percentiles(row.wait),
        _percentiles(row.run),
    )


def _change(factor: float | None) -> Toned | str:
    if factor is None:
        return ""
    if factor >= _CHANGE_MIN:
        return Toned(f"{factor:,.1f}x slower", "bad" if factor >= 2 else "plain")
    return f"{1 / max(factor, 1e-6):,.1f}x faster" if factor <= 1 / _CHANGE_MIN else "same"


def _percentiles(ms: Percentiles | None) -> str:
    return "" if ms is None else "/".join(map(_short, (ms.p50, ms.p95, ms.p99)))


def _short(milliseconds: int) -> str:
    for size, unit in ((3_600_000, "h"), (60_000, "m"), (1_000, "s")):
        if milliseconds >= size:
            return f"{milliseconds / size:.{1 if milliseconds < 10 * size else 0}f}{unit}"
    return f"{milliseconds}ms"


async def errors(
    client: AsyncClient,
    common: CommonOptions,
    span: Period = Span.DAY,
    name: Name = None,
    queue: Queue = None,
) -> None:
    """Show failed attempts, grouped by task name, exception class and line of your code."""
    common.advice.update(HISTORY_ADVICE)
    report = await client.errors(span, name=name, queue=queue)
    if common.as_json:
        output.print_json(output.json_of(report))
    elif report.groups:
        now = times.now_ms()
        rows = [
            (
                row.count,
                safe(row.name or "(unnamed)"),
                row.queue,
                f"{times.span(now - row.first_at_ms)} ago",
                f"{times.span(now - row.last_at_ms)} ago",
                safe(row.group),
                error_line(row.last_error),
            )
            for row in report.groups
        ]
        output.print_table(
            ("count", "name", "queue", "first", "last", "group", "last error"),
            rows,
            drop=("first", "queue"),
            shorten=("name", "queue", "group"),
            cut_last=True,
        )
        if report.has_more:
            output.notify("there are more groups: --name or --queue narrows the list")
        first = report.groups[0]
        filters = {"--queue": first.queue, "--name": first.name, "--error-group": first.group}
        search, retry = (
            usage.suggestion(x, filters, common.address) for x in ("search", "task retry")
        )
        hint = "list the tasks of the first row, or retry its dead ones"
        if not first.name:  # No filter selects only the tasks without a name.
            hint = "list all tasks with the first row's queue and group, or retry the dead ones"
        output.notify(f"{hint}:\n{search}\n{retry}")
    else:
        output.notify(f"no matching attempt failed in the last {span}")
    report_coverage(report.coverage)
