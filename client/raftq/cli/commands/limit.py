"""`raftq limit`: the concurrency and rate limits of limit keys, and overrides for tasks."""

from contextlib import suppress
from typing import Annotated

import typer
from msgspec import structs

from raftq.cli import output
from raftq.cli.inputs.options import Commands, CommonOptions, option
from raftq.cli.inputs.settings import Concurrency, LeaseRate, bounds
from raftq.cli.inputs.suggestions import home_queues
from raftq.cli.output.settings_text import settings_fields
from raftq.client import AsyncClient, KeyLimit, LimitStatus, QueueLimits, RaftqError
from raftq.client.arguments.error_messages import did_you_mean
from raftq.protocol.errors import Forbidden
from raftq.protocol.placement import HOME

Key = Annotated[str, typer.Argument(description="The limit key.")]

app = Commands(help="Limit how many tasks with one key run at a time, and how fast they start.")


@app.command("list")
async def list_all(client: AsyncClient, common: CommonOptions) -> None:
    """List the limit keys that are configured or in use, with their leased and waiting tasks."""
    statuses = await client.limits()
    if common.as_json:
        output.print_json({"limits": [output.json_of(status) for status in statuses]})
    elif statuses:
        columns = ["key", "concurrency", "rate", "leased", "waiting"]
        if any(status.per_fair_key != KeyLimit() for status in statuses):
            columns += ["concurrency per key", "rate per key"]
        output.print_table(columns, [_row(status)[: len(columns)] for status in statuses])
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
    changes = bounds(concurrency=concurrency, rate=rate)
    present = next((row for row in await client.limits() if row.key == key), None)
    wanted = structs.replace(present.limit if present else KeyLimit(), **changes)
    is_changed = await client.set_limit(key, concurrency=wanted.concurrency, rate=wanted.rate)
    if present and present.per_fair_key != KeyLimit() and wanted == KeyLimit():
        output.notify("the limit per fair key is removed too, until a worker declares it again")
    if common.as_json:
        output.print_json({"key": key, "is_changed": is_changed, "limit": output.json_of(wanted)})
        return
    output.print_table(("key", "concurrency", "rate"), [(key, *_bounds(wanted))])
    if not is_changed:
        output.notify_unchanged()


@app.command()
async def remove(client: AsyncClient, common: CommonOptions, key: Key) -> None:
    """Remove the limits of a key, which unblocks the tasks that wait for it."""
    keys = [status.key for status in await client.limits() if _has_limit(status)]
    if key not in keys:
        near = did_you_mean(key, keys)
        output.abort(
            f"no limit is set for {key!r}{near}; `raftq limit list` shows all",
            code=output.EXIT_NOT_FOUND,
        )
    is_changed = await client.set_limit(key)
    output.print_result({"key": key, "is_changed": is_changed}, "removed", common.as_json)


@app.command()
async def override(
    client: AsyncClient,
    common: CommonOptions,
    name: Annotated[str, typer.Argument(description="The name of the task.")],
    queue: Annotated[str, typer.Option("--queue", "-q", description="The queue of the task.")],
    fair_key: Annotated[
        str | None, option("KEY", "Replace the task's limit per fair key, for this one only.")
    ] = None,
    concurrency: Concurrency = None,
    rate: LeaseRate = None,
    is_removal: Annotated[
        bool, typer.Option("--remove", description="Remove the override.")
    ] = False,
) -> None:
    """Limit all calls of a task, or give one fair key another limit. Deployments keep it.

    It applies at once, also to waiting calls. Omitted options keep their values, and
    `raftq queue show` lists the overrides.
    """
    changes = bounds(concurrency=concurrency, rate=rate)
    if is_removal == bool(changes):
        output.abort("pass either --remove, or --concurrency, --rate or both")
    report = await client.queue_limits(queue)
    stored = {(row.name, row.fair_key): row.limit for row in report.overrides}
    if is_removal and (name, fair_key) not in stored:
        subject = repr(name) if fair_key is None else f"{name!r} with the fair key {fair_key!r}"
        output.abort(
            f"{subject} has no override in {queue}; `raftq queue show {queue}` lists all",
            code=output.EXIT_NOT_FOUND,
        )
    present = KeyLimit() if is_removal else stored.get((name, fair_key), KeyLimit())
    wanted = structs.replace(present, **changes)
    queues = [status.queue for status in await home_queues(client)]
    is_changed = await client.set_override(
        queue, name, fair_key=fair_key, concurrency=wanted.concurrency, rate=wanted.rate
    )
    target = {"queue": queue, "name": name, "fair_key": fair_key}
    result = {**target, "is_changed": is_changed, "limit": output.json_of(wanted)}
    if common.as_json or is_removal:
        output.print_result(result, "removed", common.as_json)
    else:
        row = (queue, output.safe(name), output.safe(fair_key or ""), *_bounds(wanted))
        output.print_table(("queue", "task", "fair key", "concurrency", "rate"), [row])
        if not is_changed:
            output.notify_unchanged()
    if wanted != KeyLimit():
        with suppress(RaftqError):  # The override is set, so a failed check is no error.
            await _warn_of_typos(client, report, name, queues)


async def _warn_of_typos(
    client: AsyncClient, report: QueueLimits, name: str, queues: list[str]
) -> None:
    queue, home = report.queue, client.group(HOME)
    if queue not in queues:
        output.notify(f"warning: there was no queue {queue!r}{did_you_mean(queue, queues)}")
        return
    names = [declared for use in report.limits for declared in use.names]
    with suppress(Forbidden):  # It needs a token for all queues.
        names += [status.name for status in await home.task_names()]
    if name not in names and await anext(home.tasks(queue=queue, name=name), None) is None:
        output.notify(f"warning: no task named {name!r} is known{did_you_mean(name, names)}")


def _has_limit(status: LimitStatus) -> bool:
    return status.limit != KeyLimit() or status.per_fair_key != KeyLimit()


def _bounds(limit: KeyLimit) -> list[object]:
    return list(settings_fields(limit).values())


def _row(status: LimitStatus) -> tuple[object, ...]:
    use = status.leased, status.parked
    return output.safe(status.key), *_bounds(status.limit), *use, *_bounds(status.per_fair_key)
