"""`raftq task list`, and the older form of the statistics by task name."""

import sys
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.inputs.filters import Filters
from raftq.cli.inputs.options import CommonOptions, GroupOptions
from raftq.cli.inputs.suggestions import require_queue
from raftq.cli.output import times
from raftq.cli.output.listed_calls import read_calls
from raftq.cli.output.task_text import error_line, toned, wait_text
from raftq.cli.output.terminal import Toned
from raftq.client import AsyncClient, FilterKeywords, TaskPage, TaskStatus
from raftq.protocol import limits
from raftq.protocol.commands import WAITING
from raftq.protocol.errors import Conflict, ErrorReason, UnknownMethod
from raftq.protocol.fields import ShownState
from raftq.protocol.vocabulary import filter_states_of

_LIMIT: Final = 50
_COLUMNS: Final = ("task", "call", "queue", "state", "attempts", "time", "worker")


async def list_tasks(
    client: AsyncClient,
    where: Filters,
    common: GroupOptions,
    limit: Annotated[
        int, typer.Option("--limit", "-n", ge=1, description="The maximum number of tasks.")
    ] = _LIMIT,
    everything: Annotated[bool, typer.Option("--all", description="Show all that match.")] = False,
    count: Annotated[
        bool, typer.Option("--count", description="Only count those that match.")
    ] = False,
    ids: Annotated[
        bool, typer.Option("--ids", description="Print ids only, for other commands.")
    ] = False,
) -> None:
    """List unfinished, dead and recently finished tasks with their calls, newest first.

    With --json or --ids, tasks are listed in the order in which they were enqueued. `raftq search`
    also finds the tasks that are only in the history.
    """
    tasks_max = limit
    if count:
        tasks_max = 0
    elif everything:
        tasks_max = sys.maxsize
    is_for_people = not (common.as_json or ids or count)
    try:
        page = await read_tasks(client, where, tasks_max, newest_first=is_for_people)
    except UnknownMethod:  # Older nodes cannot list the newest first.
        page = await read_tasks(client, where, tasks_max, newest_first=False)
    if not page.matched and "queue" in where:
        await require_queue(client, where["queue"])
    calls = await read_calls(client, page.tasks) if is_for_people else []
    if count:
        output.print_result({"matched": page.matched}, str(page.matched), common.as_json)
    elif common.as_json:
        listed = [output.json_of(task) for task in page.tasks]
        output.print_json({"tasks": listed, "has_more": page.next_after is not None})
    elif ids:
        for task in page.tasks:
            print(task.uuid)
    elif page.tasks:
        now = times.now_ms()
        rows = [_row(task, call, now) for task, call in zip(page.tasks, calls, strict=True)]
        has_waits = any(task.wait for task in page.tasks)
        output.print_table(
            (*_COLUMNS, "wait or error" if has_waits else "newest error"),
            rows,
            drop=("worker", "queue", "time", "attempts"),
            shorten=("queue", "worker"),
            movable="call",
            cut_last=True,
        )
    else:
        output.notify("no task matches")
    if page.next_after is not None and not count and not common.as_json:
        output.notify(f"there are more than {limit}: --limit N or --all shows them")


async def read_tasks(
    client: AsyncClient, where: FilterKeywords, tasks_max: int, *, newest_first: bool
) -> TaskPage:
    """Read up to `tasks_max` tasks into one page. With 0, only count them."""
    try:
        return await _read_pages(client, where, tasks_max, newest_first)
    except Conflict as error:
        states = filter_states_of(where.get("states") or ())
        if not error.has_reason(ErrorReason.NEEDS_UPGRADE) or ShownState.RETRYING not in states:
            raise
    # The nodes are too old to filter by the state `retrying`, so the client does it.
    return await _read_retrying(client, where, tasks_max or sys.maxsize, newest_first)


async def _read_pages(
    client: AsyncClient, where: FilterKeywords, tasks_max: int, newest_first: bool
) -> TaskPage:
    """Merge pages until they have `tasks_max` tasks. With 0, only count them."""
    tasks: list[TaskStatus] = []
    matched = 0
    is_count_only = tasks_max == 0  # Every page is read, with its count but without its tasks.
    after: int | None = 0  # The cursor is 0 for the first page, and None after the last.
    while after is not None and (is_count_only or len(tasks) < tasks_max):
        size = min(tasks_max - len(tasks), limits.TASKS_PER_SWEEP_MAX)
        page = await client.tasks_page(
            after=after, count_max=size, newest_first=newest_first, **where
        )
        tasks += page.tasks
        matched += page.matched
        after = page.next_after
    return TaskPage(tasks, matched, after)


async def _read_retrying(
    client: AsyncClient, where: FilterKeywords, tasks_max: int, newest_first: bool
) -> TaskPage:
    """Read from released nodes, which lack the state `retrying`, by applying it in the client."""
    states = filter_states_of(where.get("states") or ())
    others: list[str] = [state for state in states if state is not ShownState.RETRYING]
    wider: FilterKeywords = {**where, "states": list(dict.fromkeys([*others, *WAITING]))}
    tasks: list[TaskStatus] = []
    after: int | None = 0
    while after is not None and len(tasks) <= tasks_max:
        page = await client.tasks_page(
            after=after, count_max=limits.TASKS_PER_SWEEP_MAX, newest_first=newest_first, **wider
        )
        tasks += [x for x in page.tasks if x.state in others or x.failures or x.crashes]
        after = page.next_after
    shown = tasks[:tasks_max]
    next_after = shown[-1].sequence if len(shown) < len(tasks) else None
    return TaskPage(shown, len(tasks), next_after)


def _attempts(task: TaskStatus) -> str:
    """Show crashes separately, because `attempts_max` does not limit them."""
    # The API omits the attempt that a waiting task has suspended.
    counted = task.attempts - task.crashes + (task.wait is not None)
    return f"{counted}/{task.attempts_max}" + (f" +{task.crashes} crashed" if task.crashes else "")


def _row(task: TaskStatus, call: str, now: int) -> tuple[object, ...]:
    return (
        task.uuid,
        call,
        task.queue,
        toned(task.shown_state),
        _attempts(task),
        _time(task, now),
        task.worker if task.state == "leased" else None,
        _detail(task, now),
    )


def _detail(task: TaskStatus, now: int) -> str:
    if task.wait is not None:
        return wait_text(task.wait, now)
    return error_line(task.errors[-1]) if task.errors else ""


def _time(task: TaskStatus, now: int) -> str:
    """Return how long a task has been running or waiting, or when it starts or finished."""
    if task.finished_at_ms is not None:
        template, at_ms = "{} ago", task.finished_at_ms
    elif task.leased_at_ms is not None:
        template, at_ms = "running {}", task.leased_at_ms
    elif task.wait is not None:
        template, at_ms = "{} old", task.enqueued_at_ms
    elif task.state == "scheduled":
        template, at_ms = "in {}", task.not_before_at_ms
    else:
        template, at_ms = "queued {}", max(task.enqueued_at_ms, min(task.not_before_at_ms, now))
    return template.format(times.span(abs(now - at_ms)).split(" ")[0])


async def list_names(client: AsyncClient, common: CommonOptions) -> None:
    """Show statistics by task name: attempts, failures, and the mean wait and run times."""
    names = await client.task_names()
    if common.as_json:
        output.print_json({"names": [output.json_of(row) for row in names]})
        return
    if not names:
        output.notify("no task has a name yet; an App or `raftq enqueue --name` sets one")
        return
    rows = [
        (
            output.safe(row.name),
            row.unfinished - row.dead,
            Toned(row.dead, "bad" if row.dead else "plain"),
            row.runs,
            row.failures,
            times.span(row.wait_ms // row.runs) if row.runs else None,
            times.span(row.run_ms // row.runs) if row.runs else None,
        )
        for row in names
    ]
    columns = ("name", "open", "dead", "attempts", "failed", "wait", "run")
    output.print_table(columns, rows, drop=("open",), shorten=("name",))
