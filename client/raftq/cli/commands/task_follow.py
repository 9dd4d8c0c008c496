"""`raftq task follow`: print a task's feed as the task emits it."""

import asyncio
import sys
from typing import Annotated, Final

import msgspec
import typer

from raftq.cli import output
from raftq.cli.commands.task_show import Id
from raftq.cli.inputs.options import StreamOptions, option
from raftq.cli.inputs.suggestions import explain_unknown, read_id
from raftq.cli.output import terminal
from raftq.cli.output.task_text import stored_value_text
from raftq.client import AsyncClient, TaskState, UnavailableError, UnknownTask
from raftq.protocol.feeds import FeedOrigin, FeedRecord, parse_cursor

_WAIT_SECONDS: Final = 20


async def follow(
    client: AsyncClient,
    common: StreamOptions,
    task_id: Id,
    after: Annotated[str, option("CURSOR", "Start after this cursor or position.")] = "0",
    name: Annotated[
        str | None, option("NAME", "Only items with this name, and all markers.", "--name")
    ] = None,
    no_wait: Annotated[
        bool, typer.Option("--no-wait", description="Print what has been emitted so far, and exit.")
    ] = False,
) -> None:
    """Print the items that a task emits, from the first one until the task has finished.

    A retry marker reports which earlier items no longer count, and a gap which are missing. The
    exit status is 1 if the task finishes in another state than done.
    """
    if after != "0":
        common.advice["conflict"] = "omit --after to read from the start"
    position, origin = parse_cursor(after)
    id = await read_id(client, task_id)
    try:
        end = (await client.feed_head(id, "")).position if no_wait else None
        while True:
            wait = 0 if no_wait else _WAIT_SECONDS
            page = await client.read_feed(id, origin.cursor(position), wait=wait)
            for record in page.records:
                if record.kind != "item" or name in (None, record.name):
                    _print(record, position, page.origin, common.as_json)
                position = record.position
            position, origin = page.position, page.origin
            if page.is_finished or (end is not None and position >= end):
                break
    except UnknownTask as error:
        raise await explain_unknown(client, task_id, error) from None
    except asyncio.CancelledError, UnavailableError:
        output.notify(f"resume with --after {origin.cursor(position)}")
        raise
    if page.is_finished and page.state is not TaskState.DONE:
        output.abort(
            f"the task is {page.state}", "`raftq task show` has the details", output.EXIT_FAILED
        )
    if not common.as_json:
        output.notify(
            f"the task is {page.state}" + ("" if page.position else "; its feed is empty")
        )


def _print(record: FeedRecord, previous: int, origin: FeedOrigin, as_json: bool) -> None:
    if as_json:
        from raftq.presentation.feed_items import item_json  # Only this subcommand loads it.

        fields = msgspec.to_builtins(item_json(record))
        output.print_json({**fields, "cursor": origin.cursor(record.position)})
        return
    step = None if record.step is None else output.safe(record.step)
    if record.kind == "item":
        text = f"{output.safe(record.name)}  {stored_value_text(record.value)}"
        text += terminal.paint(f"  (step {step})", "dim", sys.stdout) if step else ""
    elif record.kind == "retry":
        where = f"of the step {step}" if step else "outside steps"
        text = f"-- retry: discard the items {where} after position {record.discard_after}"
    else:
        text = f"-- gap: the items {previous + 1} to {record.position} are no longer available"
    if record.kind != "item":
        text = terminal.paint(text, "warning", sys.stdout)
    print(f"{record.position:>5}  {text}", flush=True)
