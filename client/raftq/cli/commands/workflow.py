"""`raftq workflow`: list the sets of tasks that dependencies connect, and show their states."""

from typing import Annotated, Final

import typer

from raftq.cli import output, times
from raftq.cli.history_text import ADVICE, report_coverage
from raftq.cli.options import Addresses, AsJson, Timeout, connected, option
from raftq.cli.suggestions import read_id
from raftq.cli.task_text import toned
from raftq.client import AsyncClient
from raftq.protocol import limits
from raftq.protocol.history import Workflow, WorkflowList

_PARENTS_SHOWN: Final = 6

app = typer.Typer(help="List and show workflows.", no_args_is_help=True)


@app.command("list")
def list_all(
    limit: Annotated[int, option("N", "The maximum number.", "--limit", "-n", min=1)] = 50,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """List workflows, newest first. Each has the id and the name of its first task."""

    async def body(client: AsyncClient) -> WorkflowList:
        size = limits.TASKS_PER_SWEEP_MAX
        page = await client.workflows(count=min(limit, size))
        listed = list(page.workflows)
        while page.next_before is not None and len(listed) < limit:
            count = min(limit - len(listed), size)
            page = await client.workflows(before=page.next_before, count=count)
            listed += page.workflows
        return WorkflowList(listed, page.next_before, page.coverage)

    found = connected(address, timeout, body, advice=ADVICE)
    if as_json:
        output.print_json(output.json_of(found))
    elif found.workflows:
        now = times.now_ms()
        rows = [
            (
                each.uuid,
                output.safe(each.name or ""),
                f"{times.span(now - each.created_at_ms)} ago",
                ", ".join(f"{count:,} {state}" for state, count in each.counts.items()),
            )
            for each in found.workflows
        ]
        columns = ("workflow", "name", "created", "tasks")
        output.print_table(columns, rows, drop=("created",), shorten=("name",), cut_last=True)
        if found.next_before is not None:
            output.notify(f"stopped after {limit:,}: --limit N lists more")
    else:
        output.notify("there is no workflow")
    report_coverage(found.coverage)


@app.command()
def show(
    task_id: Annotated[str, typer.Argument(metavar="TASK_ID", help="The id of any of its tasks.")],
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Show the tasks of a workflow with their states, parents before children."""

    async def body(client: AsyncClient) -> Workflow:
        return await client.workflow(await read_id(client, task_id))

    found = connected(address, timeout, body, advice=ADVICE)
    report_coverage(found.coverage)
    if not found.tasks:
        advice = "`raftq workflow list` shows all"
        output.abort(f"no known workflow has the task {task_id}", advice, output.EXIT_NOT_FOUND)
    if as_json:
        output.print_json(output.json_of(found))
        return
    numbers = {each.sequence: number for number, each in enumerate(found.tasks, 1)}
    rows = [
        (
            numbers[each.sequence],
            each.uuid,
            output.safe(each.name or ""),
            each.queue,
            toned(each.state or "unknown"),
            _parents([str(numbers.get(parent, "?")) for parent in each.parents]),
        )
        for each in found.tasks
    ]
    columns = ("#", "task", "name", "queue", "state", "after")
    output.print_table(columns, rows, drop=("queue",), shorten=("name", "queue"), cut_last=True)
    if found.has_more:
        output.notify(f"only the first {len(found.tasks):,} tasks are shown")


def _parents(numbers: list[str]) -> str:
    more = len(numbers) - _PARENTS_SHOWN
    return ", ".join(numbers[:_PARENTS_SHOWN]) + (f" and {more:,} more" if more > 0 else "")
