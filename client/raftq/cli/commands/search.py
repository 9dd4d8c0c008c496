"""`raftq search`: find finished and unfinished tasks."""

import sys
from typing import Annotated, Any, Final

import typer

from raftq.cli import output
from raftq.cli.inputs.filters import Filters
from raftq.cli.inputs.options import StreamOptions, option
from raftq.cli.output import terminal, times
from raftq.cli.output.task_text import HISTORY_ADVICE, error_line, report_coverage, toned, wait_text
from raftq.client import AsyncClient
from raftq.protocol import limits
from raftq.protocol.history import ShownState, TaskSummary

_LIMIT: Final = 50
_STATE_WIDTH: Final = max(map(len, ShownState))
_ONE_LINE_WIDTH_MIN: Final = 120


async def search(
    client: AsyncClient,
    where: Filters,
    common: StreamOptions,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            description="Words, whole numbers or parameters such as order=17. All must match."
        ),
    ] = None,
    limit: Annotated[
        int | None,
        option("N", "Stop after N tasks: 50 by default, all with --json.", "--limit", "-n", ge=1),
    ] = None,
    everything: Annotated[bool, typer.Option("--all", description="Show all that match.")] = False,
) -> None:
    """Search all tasks, including the history, most recently enqueued first.

    Matches are printed as they are found, and Ctrl-C cancels the search. A task's id, or its id in
    Celery or Dramatiq, also works as the only word. If the history is incomplete, a note is printed
    to stderr.
    """
    criteria: dict[str, Any] = {**where}
    text = " ".join([*(words or ()), criteria.pop("text", "")]).strip()
    is_unlimited = everything or (common.as_json and limit is None)
    tasks_max = sys.maxsize if is_unlimited else limit or _LIMIT
    common.advice.update(HISTORY_ADVICE)
    count, notices = 0, {""}
    before: int | None = 0
    while before is not None:
        size = min(limits.TASKS_PER_SWEEP_MAX, tasks_max - count)
        page = await client.search(text, before=before, count=size, **criteria)
        if page.coverage.notice not in notices:
            notices.add(page.coverage.notice)
            report_coverage(page.coverage)
        for task in page.tasks:
            if common.as_json:
                output.print_json(output.json_of(task))
            else:
                print(*_lines(task), sep="\n", flush=True)
        count, before = count + len(page.tasks), page.next_before
        if count == tasks_max and before is not None:
            output.notify(f"stopped after {tasks_max:,}: --limit N or --all searches further")
            break
    if not count and not common.as_json:
        output.notify("no task matches")
        if text:
            output.notify("note: what an App's codecs have encrypted or offloaded is not searched")


def _lines(task: TaskSummary) -> list[str]:
    """Format a match. Later matches are not known yet, so only fixed widths can be aligned."""
    width = terminal.width_of(sys.stdout)
    when = times.short_timestamp(task.finished_at_ms or task.enqueued_at_ms)
    state = terminal.paint(task.shown_state, toned(task.shown_state).tone, sys.stdout)
    head = f"{task.uuid}  {when}  "
    call = f"{task.queue}  {output.safe(task.call)}"
    detail = error_line(task.error) if task.state is not ShownState.DONE else ""
    if task.wait is not None:
        detail = wait_text(task.wait, times.now_ms())
    padding = " " * (_STATE_WIDTH - len(task.shown_state) + 2)
    if width is None:
        return [f"{head}{state}{padding}{call}  {detail}".rstrip()]
    if width >= _ONE_LINE_WIDTH_MIN:
        lines = [head + state + padding + terminal.cut(call, width - len(head) - _STATE_WIDTH - 2)]
    else:
        head = head if len(head) + _STATE_WIDTH <= width else f"{task.uuid}  "
        lines = [head + state, terminal.cut(f"  {call}", width)]
    if detail:
        lines.append(terminal.paint(terminal.cut(f"  {detail}", width), "dim", sys.stdout))
    return lines
