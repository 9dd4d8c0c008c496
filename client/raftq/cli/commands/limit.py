"""`raftq limit`: the concurrency and rate limits of limit keys."""

from typing import Annotated

import typer
from msgspec import structs

from raftq.cli import output, settings_text
from raftq.cli.options import Commands, CommonOptions
from raftq.cli.settings_text import Concurrency, LeaseRate, settings_fields
from raftq.client import AsyncClient, KeyLimit, LimitStatus
from raftq.client.arguments.error_messages import did_you_mean

Key = Annotated[str, typer.Argument(help="The limit key.")]

app = Commands(help="Limit how many tasks with one key run at a time, and how fast they start.")


@app.command("list")
async def list_all(client: AsyncClient, common: CommonOptions) -> None:
    """List the limit keys that are configured or in use, with their leased and waiting tasks."""
    statuses = await client.limits()
    if common.as_json:
        output.print_json({"limits": [output.json_of(status) for status in statuses]})
    elif statuses:
        columns = ("key", "concurrency", "rate", "leased", "waiting")
        output.print_table(columns, [_row(status) for status in statuses])
    else:
        output.notify("no limit key is set or in use")


@app.command("set")
async def set_limit(
    client: AsyncClient,
    common: CommonOptions,
    key: Key,
    concurrency: Concurrency = None,
    rate: LeaseRate = None,
) -> None:
    """Set the limits of a key across all queues. Omitted options keep their values."""
    if concurrency is rate is None:
        output.abort("nothing to set: pass --concurrency, --rate or both")
    changes = settings_text.bounds(concurrency=concurrency, rate=rate)
    present = {row.key: row.limit for row in await client.limits()}.get(key, KeyLimit())
    wanted = structs.replace(present, **changes)
    is_changed = await client.set_limit(key, concurrency=wanted.concurrency, rate=wanted.rate)
    if common.as_json:
        output.print_json({"key": key, "is_changed": is_changed, "limit": output.json_of(wanted)})
        return
    output.print_table(("key", "concurrency", "rate"), [(key, *settings_fields(wanted).values())])
    if not is_changed:
        output.notify_unchanged()


@app.command()
async def remove(client: AsyncClient, common: CommonOptions, key: Key) -> None:
    """Remove the limits of a key, which unblocks the tasks that wait for it."""
    keys = [status.key for status in await client.limits() if status.limit != KeyLimit()]
    if key not in keys:
        near = did_you_mean(key, keys)
        output.abort(
            f"no limit is set for {key!r}{near}; `raftq limit list` shows all",
            code=output.EXIT_NOT_FOUND,
        )
    is_changed = await client.set_limit(key)
    output.print_result({"key": key, "is_changed": is_changed}, "removed", common.as_json)


def _row(status: LimitStatus) -> tuple[object, ...]:
    bounds = settings_fields(status.limit).values()
    return output.safe(status.key), *bounds, status.leased, status.parked
