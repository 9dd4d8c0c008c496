"""Print a task's timeline as a table with durations and text bars."""

from collections.abc import Collection, Iterator, Sequence
from typing import Final
from uuid import UUID

from raftq.cli import output
from raftq.cli.output import safe, times
from raftq.cli.output.task_text import error_line, stored_value_text
from raftq.cli.output.terminal import Tone, Toned, cut
from raftq.protocol.history import AttemptRecord
from raftq.protocol.steps import StepList
from raftq.protocol.timeline import Bar, Relative, Timeline
from raftq.protocol.wire import encoded

_WIDTH: Final = 28
_CALL_WIDTH_MAX: Final = 40
_LABELS: Final = {
    "signal": "waiting for a signal",
    "join": "waiting for tasks",
    "code": "waiting for newer code",
    "sleep": "sleeping",
    "unknown": "not recorded",
}
_WORK_KINDS: Final = ("running", "attempt", "step", "child", "group")
_FAILURES: Final = ("failed", "crashed", "lease ran out", "dead", "expired")
_SHORTENED: Final = "~"


def print_timeline(
    timeline: Timeline,
    attempts: Sequence[AttemptRecord],
    steps: StepList | None,
    children: Sequence[Relative],
    *,
    is_unfolded: bool,
    omitted_error: str = "",
) -> None:
    """Print the time spent in each phase, the table of steps, and its footnotes.

    `is_unfolded` also shows the rows that a summary row stands for. `omitted_error` is left out of
    the table, because the caller prints it in full.
    """
    spawning_steps = {child.step for child in children}
    child_calls = {child.id: child.call for child in children}
    whole_ms = sum(timeline.totals_ms.values())
    totals = [f"{_label(kind)} {_took(ms)}" for kind, ms in timeline.totals_ms.items() if ms]
    print()
    output.print_fields({"time spent": ", ".join(totals) or "none yet"})
    shown = list(_visible(timeline.rows, is_unfolded))
    rows: list[tuple[object, ...]] = [
        ("(whole task)", "", _took(whole_ms), _bars(timeline, timeline.phases), "")
    ]
    for depth, row in shown:
        took = "" if row.duration_ms is None else _took(row.duration_ms)
        note = _note(row, attempts, steps, spawning_steps, omitted_error)
        call = child_calls.get(row.task) if row.kind == "child" and row.task else None
        name = cut(safe(call), _CALL_WIDTH_MAX) if call else _name(row)
        rows.append(("  " * depth + name, _outcome(row), took, _bars(timeline, [row]), note))
    print()
    columns = ("step", "outcome", "took", "timeline", "value, error or task")
    output.print_table(columns, rows, shorten=("step", "outcome"), cut_last=True)
    if any(stretch.is_shortened for stretch in timeline.axis):
        print(f"{_SHORTENED} marks a long wait that is not drawn to scale.")
    if hidden := len(timeline.rows) - len(shown):
        print(f"--all-steps shows {hidden:,} more rows.")
    if timeline.notice:
        print(timeline.notice)


def _visible(rows: Sequence[Bar], is_unfolded: bool) -> Iterator[tuple[int, Bar]]:
    """Yield the rows to print, each with its indentation.

    A summary row stands for the next `row.rows` rows, its members. Only the notable members are
    printed, unless `is_unfolded` is set.
    """
    members_left = depth = 0
    for row in rows:
        if members_left:
            members_left -= 1
            if is_unfolded or row.is_notable:
                yield depth + 1, row
        else:
            members_left = row.rows
            is_summary_of_children = row.outcome == "children"
            depth = 1 if row.kind == "child" or is_summary_of_children else 0
            yield depth, row


def _label(kind: str) -> str:
    return _LABELS.get(kind, kind)


def _took(duration_ms: int) -> str:
    if duration_ms < 1_000:
        return f"{duration_ms}ms"
    return f"{duration_ms / 1_000:.1f}s" if duration_ms < 59_000 else times.span(duration_ms)


def _name(row: Bar) -> str:
    if row.kind == "group":
        return f"{sum(row.counts.values()):,} x {safe(row.name)}"
    return safe(row.name) or ("(unnamed)" if row.kind == "child" else _label(row.kind))


def _outcome(row: Bar) -> Toned:
    if row.kind == "group":
        return Toned("", "plain")
    text = row.outcome or ("backoff" if row.name and row.kind == "backoff" else "")
    tone: Tone = "bad" if text.startswith(_FAILURES) else "plain"
    return Toned(safe(text), tone)


def _note(
    row: Bar,
    attempts: Sequence[AttemptRecord],
    steps: StepList | None,
    spawns: Collection[str],
    omitted_error: str,
) -> str:
    if row.task is not None:
        return str(UUID(bytes=row.task))
    if row.attempt is not None:
        attempt = attempts[row.attempt]
        worker = f"on {safe(attempt.worker)}" if attempt.worker else ""
        error = "" if attempt.error == omitted_error else error_line(attempt.error)
        return ": ".join(filter(None, [worker, error]))
    if steps is not None and row.failure is not None:
        return safe(encoded.without_ciphertext(steps.failures[row.failure].error))
    if steps is not None and row.step is not None:
        value = stored_value_text(steps.steps[row.step].value)
        return "" if row.name in spawns and value.startswith("[['") else value  # Only their ids.
    return ", ".join(f"{count:,} {safe(outcome)}" for outcome, count in row.counts.items())


def _bars(timeline: Timeline, periods: Sequence[Bar]) -> str:
    """Draw periods as one line, with at least one cell each. Work is drawn on top of waits."""
    cells = [" "] * _WIDTH
    # Positions range from 0 to 1. A shortened stretch is a long wait that is not to scale.
    shortened = [stretch for stretch in timeline.axis if stretch.is_shortened]
    for period in sorted(periods, key=lambda period: period.kind in _WORK_KINDS):
        first_cell = min(round(period.left * _WIDTH), _WIDTH - 1)
        for cell in range(first_cell, max(round(period.right * _WIDTH), first_cell + 1)):
            middle = (cell + 0.5) / _WIDTH
            is_inside = period.left <= middle <= period.right  # A tiny period may miss the middle.
            is_shortened = is_inside and any(x.left <= middle < x.right for x in shortened)
            cells[cell] = _SHORTENED if is_shortened else _symbol(period)
    return f"|{''.join(cells)}|"


def _symbol(period: Bar) -> str:
    """Return the character of a bar: █ for work, · for queued, ░ for waiting and x for failed."""
    if period.began_at_ms is None:  # Only its end was recorded.
        return "◆"
    if period.outcome.startswith(_FAILURES):
        return "x"
    if period.kind == "child" and period.outcome not in ("done", "leased"):
        return "·" if period.outcome == "ready" else "░"
    if period.kind in _WORK_KINDS:
        return "█"
    return {"queued": "·", "unknown": "?"}.get(period.kind, "░")
