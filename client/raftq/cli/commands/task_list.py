"""`raftq task list` and `raftq task names`."""

from typing import Annotated, Final
from uuid import UUID

import typer

from raftq.cli import output, times
from raftq.cli.confirm_bulk import RETRYING, with_filter_options
from raftq.cli.options import Addresses, AsJson, Group, Timeout, connected
from raftq.cli.suggestions import require_queue
from raftq.cli.task_text import error_line, toned
from raftq.cli.terminal import Toned
from raftq.client import AsyncClient, FilterKeywords, TaskPage, TaskStatus
from raftq.protocol import limits
from raftq.protocol.commands import WAITING
from raftq.protocol.errors import UnknownMethod

_LIMIT: Final = 50
_COLUMNS: Final = ("task", "name", "queue", "state", "attempts", "time", "worker", "newest error")


@with_filter_options(allows_retrying=True)
def list_tasks(
    where: FilterKeywords,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, help="The maximum number of tasks.")
    ] = (_LIMIT),
    everything: Annotated[bool, typer.Option("--all", help="Show all that match.")] = False,
    count: Annotated[bool, typer.Option("--count", help="Only count those that match.")] = False,
    ids: Annotated[bool, typer.Option("--ids", help="Print ids only, for other commands.")] = False,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
    group: Group = None,
) -> None:
    """List the tasks that match all filter options, newest first.

    With --json or --ids, tasks are listed in the order in which they were enqueued. The state
    `retrying` selects the waiting tasks that have had a failed attempt. `raftq search` also finds
    the tasks that are only in the history.
    """
    most = None if everything else 0 if count else limit

    async def body(client: AsyncClient) -> TaskPage:
        is_for_people = not (as_json or ids or count)
        try:
            found = await _read(client, where, most, counts=count, newest_first=is_for_people)
        except UnknownMethod:  # Older nodes cannot list the newest first.
            found = await _read(client, where, most, counts=count, newest_first=False)
        if not found.matched and "queue" in where:
            await require_queue(client, where["queue"])
        return found

    found = connected(address, timeout, body, group=group)
    if count:
        _print_count(found.matched, as_json)
    elif as_json:
        listed = [output.json_of(each) for each in found.tasks]
        output.print_json({"tasks": listed, "has_more": found.next_after is not None})
    elif ids:
        for each in found.tasks:
            print(UUID(bytes=each.id))
    elif found.tasks:
        now = times.now_ms()
        rows = [_row(each, now) for each in found.tasks]
        output.print_table(
            _COLUMNS,
            rows,
            drop=("worker", "queue", "time", "attempts"),
            shorten=("name", "queue", "worker"),
            cut_last=True,
        )
    else:
        output.notify("no task matches")
    if found.next_after is not None and not count and not as_json:
        output.notify(f"there are more than {limit}: --limit N or --all shows them")


def _print_count(matched: int, as_json: bool) -> None:
    if as_json:
        output.print_json({"matched": matched})
    else:
        print(matched)


async def _read(
    client: AsyncClient,
    where: FilterKeywords,
    most: int | None,
    *,
    counts: bool,
    newest_first: bool,
) -> TaskPage:
    """Read up to `most` tasks (None for all) into one page. With `counts`, only count them."""
    if RETRYING in (where.get("states") or ()):
        return await _read_retrying(client, where, None if counts else most, newest_first)
    tasks: list[TaskStatus] = []
    matched = 0
    after: int | None = 0
    while after is not None and (counts or most is None or len(tasks) < most):
        left = limits.TASKS_PER_SWEEP_MAX if most is None else most - len(tasks)
        size = 0 if counts else min(left, limits.TASKS_PER_SWEEP_MAX)
        page = await client.tasks_page(
            after=after, count_max=size, newest_first=newest_first, **where
        )
        tasks += page.tasks
        matched += page.matched
        after = page.next_after
    return TaskPage(tasks, matched, after)


async def _read_retrying(
    client: AsyncClient, where: FilterKeywords, most: int | None, newest_first: bool
) -> TaskPage:
    """Read as `_read` does. A node's filter does not know this state, so the client applies it."""
    others = [each for each in where.get("states") or () if each != RETRYING]
    wider: FilterKeywords = {**where, "states": list(dict.fromkeys([*others, *WAITING]))}
    tasks: list[TaskStatus] = []
    after: int | None = 0
    while after is not None and (most is None or len(tasks) <= most):
        page = await client.tasks_page(
            after=after, count_max=limits.TASKS_PER_SWEEP_MAX, newest_first=newest_first, **wider
        )
        tasks += [x for x in page.tasks if x.state in others or x.failures or x.crashes]
        after = page.next_after
    has_more = most is not None and len(tasks) > most
    return TaskPage(tasks[:most], len(tasks), tasks[:most][-1].sequence if has_more else None)


def _row(found: TaskStatus, now: int) -> tuple[object, ...]:
    return (
        found.uuid,
        output.safe(found.name or ""),
        found.queue,
        toned(found.state),
        f"{found.attempts}/{found.attempts_max}",
        _time(found, now),
        found.worker if found.state == "leased" else None,
        error_line(found.errors[-1]) if found.errors else "",
    )


def _time(found: TaskStatus, now: int) -> str:
    """Return how long a task has been running or waiting, or when it starts or finished."""
    if found.finished_at_ms is not None:
        template, at_ms = "{} ago", found.finished_at_ms
    elif found.leased_at_ms is not None:
        template, at_ms = "running {}", found.leased_at_ms
    elif found.state == "scheduled":
        template, at_ms = "in {}", found.not_before_at_ms
    else:
        template, at_ms = "waiting {}", max(found.enqueued_at_ms, min(found.not_before_at_ms, now))
    return template.format(times.span(abs(now - at_ms)).split(" ")[0])


def list_names(address: Addresses = "", timeout: Timeout = "10s", as_json: AsJson = False) -> None:
    """Show statistics by task name: attempts, failures, and the mean wait and run times."""
    found = connected(address, timeout, lambda client: client.task_names())
    if as_json:
        output.print_json({"names": [output.json_of(each) for each in found]})
        return
    if not found:
        output.notify("no task has a name yet; an App or `raftq enqueue --name` sets one")
        return
    rows = [
        (
            output.safe(each.name),
            each.unfinished - each.dead,
            Toned(each.dead, "bad" if each.dead else "plain"),
            each.runs,
            each.failures,
            times.span(each.wait_ms // each.runs) if each.runs else None,
            times.span(each.run_ms // each.runs) if each.runs else None,
        )
        for each in found
    ]
    columns = ("name", "open", "dead", "attempts", "failed", "wait", "run")
    output.print_table(columns, rows, drop=("open",), shorten=("name",))
