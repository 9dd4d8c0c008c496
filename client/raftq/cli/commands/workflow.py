"""`raftq workflow`: list the sets of tasks that depend on or have started each other."""

from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.inputs.options import Commands, CommonOptions, option
from raftq.cli.inputs.suggestions import read_id
from raftq.cli.output import times
from raftq.cli.output.listed_calls import read_calls
from raftq.cli.output.task_text import HISTORY_ADVICE, report_coverage, toned
from raftq.client import AsyncClient
from raftq.protocol import limits
from raftq.protocol.history import WorkflowList

_PARENTS_SHOWN: Final = 6

app = Commands(help="List and show workflows.")


@app.command("list")
async def list_all(
    client: AsyncClient,
    common: CommonOptions,
    limit: Annotated[int, option("N", "The maximum number.", "--limit", "-n", ge=1)] = 50,
) -> None:
    """List workflows, newest first. Each has the id and the call of its first task."""
    common.advice.update(HISTORY_ADVICE)
    size = limits.TASKS_PER_SWEEP_MAX
    page = await client.workflows(count=min(limit, size))
    listed = list(page.workflows)
    while page.next_before is not None and len(listed) < limit:
        count = min(limit - len(listed), size)
        page = await client.workflows(before=page.next_before, count=count)
        listed += page.workflows
    if common.as_json:
        output.print_json(output.json_of(WorkflowList(listed, page.next_before, page.coverage)))
    elif listed:
        calls = await read_calls(client, listed)
        now = times.now_ms()
        rows = [
            (
                workflow.uuid,
                call,
                f"{times.span(now - workflow.created_at_ms)} ago",
                ", ".join(f"{count:,} {state}" for state, count in workflow.shown_counts.items()),
            )
            for workflow, call in zip(listed, calls, strict=True)
        ]
        columns = ("workflow", "call", "created", "tasks")
        output.print_table(columns, rows, drop=("created",), movable="call", cut_last=True)
        if page.next_before is not None:
            output.notify(f"stopped after {limit:,}: --limit N lists more")
    else:
        output.notify("there is no workflow")
    report_coverage(page.coverage)


@app.command()
async def show(
    client: AsyncClient,
    common: CommonOptions,
    task_id: Annotated[
        str, typer.Argument(metavar="TASK_ID", description="The id of any of its tasks.")
    ],
) -> None:
    """Show the tasks of a workflow with their states, parents before children."""
    common.advice.update(HISTORY_ADVICE)
    workflow = await client.workflow(await read_id(client, task_id))
    calls = [] if common.as_json else await read_calls(client, workflow.tasks)
    report_coverage(workflow.coverage)
    if not workflow.tasks:
        advice = "`raftq workflow list` shows all"
        output.abort(f"no known workflow has the task {task_id}", advice, output.EXIT_NOT_FOUND)
    if common.as_json:
        output.print_json(output.json_of(workflow))
        return
    numbers = {task.sequence: number for number, task in enumerate(workflow.tasks, 1)}
    rows = [
        (
            numbers[task.sequence],
            task.uuid,
            call,
            task.queue,
            toned(task.shown_state or "unknown"),
            numbers.get(task.started_by or 0),
            _parents([str(numbers.get(parent, "?")) for parent in task.parents]),
        )
        for task, call in zip(workflow.tasks, calls, strict=True)
    ]
    columns = ("#", "task", "call", "queue", "state", "started by", "after")
    output.print_table(
        columns,
        rows,
        drop=("queue", "started by"),
        shorten=("queue",),
        movable="call",
        cut_last=True,
    )
    if workflow.has_more:
        output.notify(f"only the first {len(workflow.tasks):,} tasks are shown")


def _parents(numbers: list[str]) -> str:
    more = len(numbers) - _PARENTS_SHOWN
    return ", ".join(numbers[:_PARENTS_SHOWN]) + (f" and {more:,} more" if more > 0 else "")
