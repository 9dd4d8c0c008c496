"""`raftq stats` and `raftq errors`: what the attempts of the last hour, day or week did."""

import shlex
from typing import Annotated

import typer

from raftq.cli import output, times
from raftq.cli.history_text import ADVICE, report_coverage
from raftq.cli.options import Addresses, AsJson, Timeout, connected, option
from raftq.cli.output import safe
from raftq.cli.task_text import error_line
from raftq.cli.terminal import Toned
from raftq.protocol.history import SPAN_MS, NameStatistics, Percentiles, Span

Period = Annotated[Span, typer.Option("--span", help="The period, which ends now.")]
Name = Annotated[str | None, option("NAME", "Only tasks with this name.", "--name")]
Queue = Annotated[str | None, option("NAME", "Only tasks in this queue.", "--queue", "-q")]


def stats(
    span: Period = Span.HOUR,
    name: Name = None,
    queue: Queue = None,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Show attempts, failures and percentiles of the wait and run times, by task name."""
    report = connected(
        address,
        timeout,
        lambda client: client.statistics(span, name=name, queue=queue),
        advice=ADVICE,
    )
    if as_json:
        output.print_json(output.json_of(report))
    elif report.names:
        wait, run = "wait p50/p95/p99", "run p50/p95/p99"
        output.print_table(
            ("name", "attempts", "per min", "failed", "ratio", wait, run),
            [_row(row, span) for row in report.names],
            drop=("per min", wait, "failed"),
            shorten=("name",),
        )
    else:
        output.notify(f"no matching attempt ended in the last {span}")
    report_coverage(report.coverage)


def _row(row: NameStatistics, span: Span) -> tuple[object, ...]:
    ratio = f"{row.failures / max(row.runs, 1):.1%}".rjust(len("100.0%"))
    return (
        safe(row.name or "(unnamed)"),
        row.runs,
        round(row.runs * 60_000 / SPAN_MS[span], 2),
        row.failures,
        Toned(ratio, "bad" if row.failures else "plain"),
        _percentiles(row.wait),
        _percentiles(row.run),
    )


def _percentiles(ms: Percentiles | None) -> str:
    return "" if ms is None else "/".join(map(_short, (ms.p50, ms.p95, ms.p99)))


def _short(milliseconds: int) -> str:
    for size, unit in ((3_600_000, "h"), (60_000, "m"), (1_000, "s")):
        if milliseconds >= size:
            return f"{milliseconds / size:.{1 if milliseconds < 10 * size else 0}f}{unit}"
    return f"{milliseconds}ms"


def errors(
    span: Period = Span.DAY,
    name: Name = None,
    queue: Queue = None,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Show failed attempts, grouped by task name, exception class and raising line."""
    report = connected(
        address, timeout, lambda client: client.errors(span, name=name, queue=queue), advice=ADVICE
    )
    if as_json:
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
        group = shlex.quote(safe(report.groups[0].group))
        output.notify(f"list the tasks of a group with:\n    raftq search --error-group {group}")
    else:
        output.notify(f"no matching attempt failed in the last {span}")
    report_coverage(report.coverage)
