"""`raftq events`: stream task events and the audit log."""

import asyncio
import sys
from datetime import datetime
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.inputs.options import Commands, CommonOptions, option
from raftq.cli.output import terminal, times
from raftq.cli.output.task_text import toned
from raftq.client import AsyncClient, Events
from raftq.protocol.errors import Conflict, InvalidRequest, UnavailableError
from raftq.protocol.events import Position, TaskEvent
from raftq.protocol.placement import HOME, spread_group
from raftq.protocol.replies import Change
from raftq.protocol.vocabulary import states_of

app = Commands(help="Stream task events and the audit log.")
_WIDTH_WITH_TIME: Final = 70
_ADVICE: Final = {
    "events_lost": "check the current state with `raftq task list`, then retry without "
    "--after, or with the index that the node reported"
}


@app.command()
async def tail(
    client: AsyncClient,
    common: CommonOptions,
    queue: Annotated[str | None, option("NAME", "Only this queue.", "--queue", "-q")] = None,
    name: Annotated[str | None, typer.Option(description="Only tasks with this name.")] = None,
    task: Annotated[str | None, option("ID", "Only this task.")] = None,
    state: Annotated[
        list[str] | None,
        option("STATE", "Only these states, separated by commas.", "--state", "-s"),
    ] = None,
    after: Annotated[
        str | None,
        option(
            "POSITION",
            "Start after a log index (17), an event (17-3), or a position in each Raft group "
            "(0:17,1:42-3). Defaults to now.",
        ),
    ] = None,
    count: Annotated[
        int | None, typer.Option(ge=1, description="Exit after this many events.")
    ] = None,
) -> None:
    """Print an event whenever a task enters a state.

    If a node fails, the stream continues on another without a gap. When interrupted, the command
    prints the --after position from which to resume. Nodes keep only recent events.
    """
    common.advice.update(_ADVICE)
    positions = _parse_positions(after) if after and ":" in after else None
    start = None if after is None or positions else Position.parse(after)
    wanted = client.events(
        queue=queue,
        task_id=task,
        name=name,
        states=states_of(state or ()),
        after_index=None if start is None else start.log_index,
        after_number=None if start is None else start.number,
        positions=positions,
    )
    try:
        async with wanted:
            await _print(wanted, count, common.as_json)
    except asyncio.CancelledError:
        if len(wanted.positions) > 1:
            texts = [f"{group}:{at.text}" for group, at in sorted(wanted.positions.items())]
            output.notify(f"resume with --after {','.join(texts)}")
        elif wanted.position is not None:
            output.notify(f"resume with --after {wanted.position.text}")
        raise


def _parse_positions(text: str) -> dict[int, Position]:
    parts = [part.partition(":") for part in text.split(",")]
    if not all(group.isdecimal() and len(group) <= 2 for group, _, _ in parts):
        raise InvalidRequest(f"invalid positions {text!r:.60}: expected a list such as 0:17,1:42-3")
    return {int(group): Position.parse(position) for group, _, position in parts}


@app.command()
async def changes(
    client: AsyncClient,
    common: CommonOptions,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", description="Keep printing new changes.")
    ] = False,
) -> None:
    """Print the audit log: who changed what, when and from where.

    Each node keeps its recent changes in memory. Its log has all of them.
    """
    seen: dict[str, int] = {}
    unreachable: set[str] = set()

    async def fetch_changes(node: str) -> list[Change]:
        try:
            fetched = await client.changes(node, after=seen.get(node, 0))
        except (Conflict, UnavailableError) as error:
            if node not in unreachable:
                output.notify(f"cannot read the changes of {node}: {error}")
            unreachable.add(node)
            return []
        unreachable.discard(node)
        seen.update((node, change.number) for change in fetched)
        return fetched

    while True:
        nodes = (await client.cluster()).nodes
        recent = [change for node in nodes for change in await fetch_changes(node.id)]
        for change in sorted(recent, key=lambda change: change.number):
            if common.as_json:
                output.print_json(output.json_of(change))
            else:
                did = output.safe(f"{change.operation} {change.what}: {change.outcome}")
                when = times.short_timestamp(change.at_ms)
                print(when, change.who, change.host, did, flush=True)
        if not follow:
            return
        await asyncio.sleep(1)


async def _print(wanted: Events, count: int | None, as_json: bool) -> None:
    printed = 0
    async for event in wanted:
        group = (spread_group(event.task_id) or HOME) if len(wanted.positions) > 1 else None
        if as_json:
            output.print_json(output.json_of(event) | ({} if group is None else {"group": group}))
        else:
            print(_line(event, "" if group is None else f"{group}:"), flush=True)
        printed += 1
        if printed == count:
            return


def _line(event: TaskEvent, group: str) -> str:
    at = datetime.fromtimestamp(event.at_ms / 1_000).astimezone()
    width, name = terminal.width_of(sys.stdout), output.safe(event.name or "")
    if width is None:
        when = f"{at.isoformat(' ', 'milliseconds')}  {group + event.position.text:<10}"
        return f"{when}  {event.state:<9}  {event.queue}  {event.uuid}  {name}".rstrip()
    what = f"{name} ({event.queue})" if name else event.queue
    when = f"{at:%H:%M:%S} " if width >= _WIDTH_WITH_TIME else ""
    line = terminal.cut(f"{when}{event.state:<9} {event.uuid} {what}", width)
    state = terminal.paint(event.state, toned(event.state).tone, sys.stdout)
    return line.replace(event.state, state, 1)
