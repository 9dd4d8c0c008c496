"""`raftq queue`: list and configure queues, and run bulk actions on their tasks."""

from contextlib import suppress
from typing import Annotated, Final, cast

import typer

from raftq.cli import output
from raftq.cli.bulk.actions import BulkOptions, Effect, change_many, print_total
from raftq.cli.inputs.filters import InQueueFilters
from raftq.cli.inputs.options import Commands, CommonOptions, GroupOptions, option
from raftq.cli.inputs.settings import Concurrency, LeaseRate, TasksMax, bounds, read_weights
from raftq.cli.inputs.suggestions import home_queues, no_queue, require_queue
from raftq.cli.output import settings_text, times
from raftq.cli.output.queue_limits_text import print_limits
from raftq.cli.output.settings_text import settings_fields
from raftq.cli.output.terminal import Toned
from raftq.cli.output.typer_internals import PlainGroup
from raftq.client import (
    AsyncClient,
    QueueKeywords,
    QueueLimits,
    QueueSettings,
    QueueStatus,
    RequestError,
)
from raftq.client.arguments.rates import backoff_of
from raftq.client.methods.control import purge_filter
from raftq.protocol import limits
from raftq.protocol.fields import SweepAction
from raftq.protocol.placement import HOME

Name = Annotated[str, typer.Argument(description="The queue.")]
Names = Annotated[list[str], typer.Argument(description="The queues.")]
Create = Annotated[
    bool, typer.Option("--create", description="Create the queue if it does not exist.")
]
_STATES: Final = ("ready", "leased", "waiting", "scheduled", "blocked", "dead", "done")
_LIMIT_FIELDS: Final = ("limits", "limit_count", "overrides", "backlogs", "backlog_count")
_NONE: Final = ", or 'none'."


class _ShowByDefault(PlainGroup):
    """Reads `raftq queue NAME` as `raftq queue show NAME`.

    If two positional arguments come first, the first is reported as a mistyped command.
    """

    def parse_args(self, ctx: typer.Context, args: list[str]) -> list[str]:  # type: ignore[override]  # Typer's own context is one
        is_help = bool({"-h", "--help"} & set(args))
        is_command = bool(self.commands.keys() & set(args)) or (
            len(args) > 1 and not args[0].startswith("-") and not args[1].startswith("-")
        )
        if args and not is_help and not is_command:
            args = ["show", *args]
        return super().parse_args(ctx, args)


app = Commands(help="List, configure, pause and purge queues.", cls=_ShowByDefault)


@app.command("list")
async def list_all(client: AsyncClient, common: GroupOptions) -> None:
    """List all queues with their task counts and the age of the oldest ready or parked task.

    `waiting` counts the tasks that wait for a signal, other tasks or a sleep. In the JSON output
    they also count as scheduled. `retrying` counts the ready, scheduled and blocked tasks that have
    had a failed attempt. Parked tasks are the blocked ones that wait for a limit.
    """
    queues = await client.queues()
    if common.as_json:
        output.print_json({"queues": [output.json_of(queue) for queue in queues]})
    elif queues:
        columns = ("queue", *_STATES, "retrying", "oldest", "")
        rows = [_row(queue) for queue in sorted(queues, key=lambda queue: queue.queue)]
        drop = ["done", "blocked", "scheduled", "retrying"]
        drop.insert(len(drop) if any(queue.waiting for queue in queues) else 0, "waiting")
        output.print_table(columns, rows, drop=drop, shorten=("queue",))
    else:
        output.notify("there is no queue yet; `raftq enqueue QUEUE PAYLOAD` creates one")


def _row(queue: QueueStatus) -> tuple[object, ...]:
    counts = {state: queue.shown_counts.get(state, 0) for state in _STATES}
    shown = [Toned(n, "bad" if n and state == "dead" else "plain") for state, n in counts.items()]
    remark: Toned | str = f"{queue.parked} parked" if queue.parked else ""
    if queue.settings.paused:
        remark = Toned("paused", "warning")
    retrying = Toned(queue.retrying, "warning" if queue.retrying else "plain")
    due_at_ms = min(filter(None, [queue.oldest_ready_at_ms, queue.oldest_parked_at_ms]), default=0)
    oldest = times.span(times.now_ms() - due_at_ms) if due_at_ms else ""
    return queue.queue, *shown, retrying, oldest, remark


def _settings(queue: QueueStatus) -> dict[str, object]:
    words = settings_fields(queue.settings)
    if queue.expires_unused_ms:
        words["expires-unused"] = times.duration(queue.expires_unused_ms)
    if queue.history_ms is not None:
        words["history"] = times.duration(queue.history_ms)
    return words


async def _limits_of(client: AsyncClient, name: str) -> QueueLimits | None:
    """Return None for older nodes, and for a spread queue, whose backlogs would be incomplete."""
    home = client.group(HOME)
    with suppress(RequestError):
        if not (client._directory.has_groups and (await home.groups()).spread(name)):
            return await home.queue_limits(name)
    return None


@app.command()
async def show(client: AsyncClient, common: GroupOptions, name: Name) -> None:
    """Show a queue's task counts and settings, its limits, and its largest backlogs by fair key.

    Parked tasks are the blocked ones that wait for a limit. The leases of a limit key include those
    in other queues. For a spread queue or older nodes, the JSON fields from `limits` on are null.
    """
    names = [queue.queue for queue in await home_queues(client)]
    if name not in names:
        no_queue(name, [*names, "list", "set", "pause", "resume"])
    status = await client.queue(name)
    held = await _limits_of(client, name)
    if common.as_json:
        held_fields = {} if held is None else output.json_of(held)
        added = {field: held_fields.get(field) for field in _LIMIT_FIELDS}
        output.print_json(output.json_of(status) | added)
        return
    fields: dict[str, object] = {"queue": name, "enqueued": status.enqueued, **status.shown_counts}
    fields["retrying"] = status.retrying
    fields["payloads"] = settings_text.rough_size(status.payload_bytes)
    if status.oldest_ready_at_ms is not None:
        fields["oldest ready"] = times.timestamp(status.oldest_ready_at_ms, times.now_ms())
    if status.oldest_parked_at_ms is not None:
        fields["parked"] = f"{status.parked} of the blocked tasks wait for a limit"
        fields["oldest parked"] = times.timestamp(status.oldest_parked_at_ms, times.now_ms())
    output.print_fields(fields)
    print_limits(status, held)
    print("\nsettings (`raftq queue set`)")
    settings = _settings(status)
    output.print_fields({f"  {key}": value for key, value in settings.items()})


@app.command("set")
async def set_queue(
    client: AsyncClient,
    common: CommonOptions,
    name: Name,
    concurrency: Concurrency = None,
    rate: LeaseRate = None,
    attempts_max: Annotated[
        int | None,
        option(
            "N",
            "Failed attempts before a task is dead.",
            "--max-attempts",
            ge=1,
            le=limits.ATTEMPTS_MAX_LIMIT,
        ),
    ] = None,
    crashes_max: Annotated[
        int | None,
        option(
            "N",
            "Worker crashes before a task is dead.",
            "--max-crashes",
            ge=1,
            le=limits.CRASHES_MAX_LIMIT,
        ),
    ] = None,
    backoff: Annotated[
        str | None,
        option("BACKOFF", "The delay before a retry, such as 5s or '1s linear max 10m jitter 20'."),
    ] = None,
    result_ttl: Annotated[str | None, option("DURATION", "How long outcomes are kept.")] = None,
    ageing: Annotated[
        str | None,
        option("DURATION", "The waiting time that is worth one priority level. 0 disables ageing."),
    ] = None,
    tasks_max: TasksMax = None,
    payload_bytes_max: Annotated[
        str | None,
        option(
            "SIZE",
            "The maximum total payload size of unfinished tasks, such as 64MiB" + _NONE,
            "--max-payload-bytes",
        ),
    ] = None,
    enqueue_rate: Annotated[str | None, option("RATE", "The maximum enqueue rate" + _NONE)] = None,
    fair_weight: Annotated[
        list[str] | None,
        option(
            "KEY=N",
            "The weight of a fair key (1 by default). Repeatable; other keys keep "
            "theirs. 'none' resets all weights.",
        ),
    ] = None,
    expires_unused: Annotated[
        str | None,
        option(
            "DURATION",
            "Delete the queue and its tasks when it has been unused for this long, or 'none'.",
        ),
    ] = None,
    history: Annotated[
        str | None,
        option(
            "DURATION",
            "How long the history keeps finished tasks. 0 records nothing, and 'default' selects "
            "the nodes' setting.",
        ),
    ] = None,
    create: Create = False,
) -> None:
    """Change a queue's settings and show them. Omitted options keep their values.

    Settings are replicated and apply to the whole cluster immediately.
    """
    changes = bounds(
        concurrency=concurrency,
        rate=rate,
        tasks_max=tasks_max,
        payload_bytes_max=payload_bytes_max,
        enqueue_rate=enqueue_rate,
        expires_unused=expires_unused,
    )
    plain = {
        "attempts_max": attempts_max,
        "crashes_max": crashes_max,
        "result_ttl": result_ttl,
        "ageing": ageing,
    }
    changes |= {key: value for key, value in plain.items() if value is not None}
    if history is not None:
        changes["history"] = None if history.strip().lower() == "default" else history
    if backoff is not None:
        changes["backoff"] = backoff_of(backoff)
    read_weights(fair_weight or [], {})  # Validate before connecting.
    if not changes and not fair_weight:
        output.abort(
            "nothing to set: pass an option such as --concurrency 5; see `raftq queue set -h`"
        )
    existing = {queue.queue: queue.settings for queue in await home_queues(client)}
    if name not in existing and not create:
        no_queue(name, list(existing), advice="--create creates it")
    if fair_weight:
        present = existing.get(name, QueueSettings()).fair_weights
        changes["fair_weights"] = read_weights(fair_weight, present)
    is_changed = await client.set_queue(name, **cast(QueueKeywords, changes))
    status = await client.group(HOME).queue(name)
    fields = {"queue": name, "is_changed": is_changed, "settings": output.json_of(status.settings)}
    output.print_result(fields, _settings(status), common.as_json)
    if not is_changed and not common.as_json:
        output.notify_unchanged()


@app.command()
async def pause(
    client: AsyncClient,
    common: CommonOptions,
    names: Names,
    create: Create = False,
) -> None:
    """Stop leasing tasks from queues. Enqueues and running tasks are not affected."""
    await _set_paused(client, names, True, create, common.as_json)


@app.command()
async def resume(client: AsyncClient, common: CommonOptions, names: Names) -> None:
    """Resume leasing tasks from paused queues."""
    await _set_paused(client, names, False, False, common.as_json)


async def _set_paused(
    client: AsyncClient, names: list[str], paused: bool, create: bool, as_json: bool
) -> None:
    if not create:
        advice = "--create creates it" if paused else ""
        for name in names:
            await require_queue(client, name, advice=advice)
    changed = [(name, await client.set_queue(name, paused=paused)) for name in names]
    now, before = ("paused", "was already paused") if paused else ("resumed", "was not paused")
    rows = [{"queue": name, "paused": paused, "is_changed": is_new} for name, is_new in changed]
    lines = [f"{name} {now if is_new else before}" for name, is_new in changed]
    output.print_result({"queues": rows}, "\n".join(lines), as_json)


@app.command()
async def delete(client: AsyncClient, common: CommonOptions, name: Name) -> None:
    """Delete a queue and its settings. Fails while it has unfinished or dead tasks."""
    advice = f"`raftq queue move {name} TO` keeps its tasks, `raftq task cancel -q {name}` does not"
    common.advice["conflict"] = advice
    await require_queue(client, name)
    await client.delete_queue(name)
    output.print_result({"deleted": [name]}, f"{name} deleted", common.as_json)


@app.command()
def purge(where: InQueueFilters, options: BulkOptions, name: Name) -> None:
    """Cancel the tasks of a queue, except for the running and the dead ones."""
    if (purged := purge_filter({**where, "queue": name})) is not None:
        change_many(SweepAction.CANCEL, options, purged)
    else:
        options.run(lambda client: require_queue(client, name))
        print_total(0, "would be cancelled" if options.dry_run else "cancelled", options, None)


@app.command(hidden=True)
@app.command("redrive", hidden=True)
def retry(where: InQueueFilters, options: BulkOptions, name: Name) -> None:
    """The same as `raftq task retry --queue NAME`."""
    where["queue"] = name
    change_many(SweepAction.REDRIVE, options, where, Effect.RESUME)


@app.command()
def discard(where: InQueueFilters, options: BulkOptions, name: Name) -> None:
    """Permanently discard the dead tasks of a queue. Their descendants can no longer resume."""
    where["queue"] = name
    change_many(SweepAction.DISCARD, options, where, Effect.LOSE)


@app.command()
def move(
    where: InQueueFilters,
    options: BulkOptions,
    name: Name,
    to: Annotated[str, typer.Argument(metavar="TO", description="The destination queue.")],
    create: Create = False,
) -> None:
    """Move tasks that are not running to another queue. Ready tasks go to the back of it."""
    where["queue"] = name
    change_many(SweepAction.MOVE, options, where, to_queue=to, may_create=create)
