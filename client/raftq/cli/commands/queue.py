"""`raftq queue`: queues, their settings, and what can be done with all tasks of one."""

from typing import Annotated, Any, Final, cast

import typer
from typer.core import TyperGroup

from raftq.cli import output, settings_text, times
from raftq.cli.confirm_bulk import (
    BulkOptions,
    change_many,
    move_action,
    with_bulk_options,
    with_filter_options,
)
from raftq.cli.options import Addresses, AsJson, Timeout, connected
from raftq.cli.settings_text import settings_words
from raftq.cli.suggestions import no_queue, require_queue
from raftq.cli.terminal import Toned
from raftq.client import AsyncClient, FilterKeywords, QueueKeywords, QueueSettings, QueueStatus
from raftq.client.arguments.rates import rate_of
from raftq.client.arguments.sizes import size_bytes
from raftq.protocol import limits

Name = Annotated[str, typer.Argument(help="The queue.")]
Names = Annotated[list[str], typer.Argument(help="The queues.")]
Create = Annotated[bool, typer.Option("--create", help="Make the queue if there is none.")]
WAITING = ("ready", "leased", "scheduled", "blocked", "dead")
_NONE: Final = "; none: no bound."


class _ShowByDefault(TyperGroup):
    """Reads `raftq queue NAME` as `raftq queue show NAME`.

    Of two words in a row the first is a mistyped command, and is left to be told so.
    """

    def parse_args(self, ctx: typer.Context, args: list[str]) -> list[str]:  # type: ignore[override]  # Typer's own context is one
        is_help = bool({"-h", "--help"} & set(args))
        is_command = bool(self.commands.keys() & set(args)) or (
            len(args) > 1 and not args[0].startswith("-") and not args[1].startswith("-")
        )
        if args and not is_help and not is_command:
            args = ["show", *args]
        return super().parse_args(ctx, args)


app = typer.Typer(
    help="Queues: what is in them, and their settings.", no_args_is_help=True, cls=_ShowByDefault
)


@app.callback()
def queue() -> None:
    """Queues: what is in them, and their settings."""


@app.command("list")
def list_all(address: Addresses = "", timeout: Timeout = "10s", as_json: AsJson = False) -> None:
    """List all queues with the tasks that are in them, and how long the first one waits."""
    found = connected(address, timeout, lambda client: client.queues())
    if as_json:
        output.print_json({"queues": [output.json_of(each) for each in found]})
    elif found:
        columns = ("queue", *WAITING, "done", "oldest", "")
        rows = [_row(each) for each in sorted(found, key=lambda each: each.queue)]
        output.print_table(columns, rows, drop=("done", "blocked", "scheduled"), shorten=("queue",))
    else:
        output.say("there is no queue yet; `raftq enqueue QUEUE PAYLOAD` makes one")


def _row(found: QueueStatus) -> tuple[object, ...]:
    counts = {state: found.counts.get(state, 0) for state in (*WAITING, "done")}
    shown = [Toned(n, "bad" if n and state == "dead" else "plain") for state, n in counts.items()]
    paused = Toned("paused", "warning") if found.settings.paused else ""
    return found.queue, *shown, oldest(found), paused


def _settings(found: QueueStatus) -> dict[str, object]:
    words = settings_words(found.settings)
    if found.expires_unused_ms:
        words["expires-unused"] = times.duration(found.expires_unused_ms)
    return words


def oldest(found: QueueStatus) -> str:
    """Return how long the task that is given out next has been ready."""
    at = found.oldest_ready_at_ms
    return "" if at is None else times.span(times.now_ms() - at)


@app.command()
def show(
    name: Name, address: Addresses = "", timeout: Timeout = "10s", as_json: AsJson = False
) -> None:
    """Show a queue: its tasks by state, and its settings; `raftq queue NAME` for short."""

    async def body(client: AsyncClient) -> QueueStatus:
        found = await client.queues()
        names = [each.queue for each in found]
        if name not in names:
            no_queue(name, [*names, *("list", "set", "pause", "resume")])
        return found[names.index(name)]

    found = connected(address, timeout, body)
    if as_json:
        output.print_json(output.json_of(found))
        return
    facts: dict[str, object] = {"queue": name, "enqueued": found.enqueued, **found.counts}
    facts["payloads"] = settings_text.rough_size(found.payload_bytes)
    if found.oldest_ready_at_ms is not None:
        facts["oldest ready"] = times.instant(found.oldest_ready_at_ms, times.now_ms())
    output.print_facts(facts)
    print("\nsettings (`raftq queue set`)")
    settings = _settings(found)
    output.print_facts({f"  {key}": value for key, value in settings.items()})


@app.command("set")
def set_queue(
    name: Annotated[str, typer.Argument(help="The queue.")],
    concurrency: Annotated[
        str | None, typer.Option(metavar="N", help="Tasks that may be leased at a time" + _NONE)
    ] = None,
    rate: Annotated[
        str | None,
        typer.Option(
            metavar="RATE",
            help="How fast tasks may be leased, like 10/s or '100/5m burst 20'" + _NONE,
        ),
    ] = None,
    attempts_max: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            max=limits.ATTEMPTS_MAX_LIMIT,
            help="Failures after which a task is dead.",
        ),
    ] = None,
    crashes_max: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            max=limits.CRASHES_MAX_LIMIT,
            help="Deaths of its worker after which a task is dead.",
        ),
    ] = None,
    backoff: Annotated[
        str | None,
        typer.Option(
            metavar="BACKOFF",
            help="The pause before a retry, like 5s or '1s linear max 10m jitter 20'.",
        ),
    ] = None,
    result_ttl: Annotated[
        str | None, typer.Option(metavar="DURATION", help="How long outcomes are kept.")
    ] = None,
    ageing: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Waiting that counts as much as one step of priority; 0: none does.",
        ),
    ] = None,
    tasks_max: Annotated[
        str | None, typer.Option(metavar="N", help="Unfinished tasks that it may hold" + _NONE)
    ] = None,
    payload_bytes_max: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE", help="Payload bytes of its unfinished tasks, like 64MiB" + _NONE
        ),
    ] = None,
    enqueue_rate: Annotated[
        str | None, typer.Option(metavar="RATE", help="How fast tasks may be enqueued" + _NONE)
    ] = None,
    fair_weight: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=N",
            show_default=False,
            help="The share of a fair key, 1 unless set; repeatable, and others stay. "
            "none: all are 1.",
        ),
    ] = None,
    expires_unused: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Delete it, with its tasks, when nobody has used it for so long; none: never.",
        ),
    ] = None,
    create: Create = False,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Change settings of a queue, and show them. What is not given stays as it is.

    They hold in the whole cluster at once, and survive every node.
    """
    bounds = {
        "concurrency": (concurrency, settings_text.read_count),
        "rate": (rate, rate_of),
        "tasks_max": (tasks_max, settings_text.read_count),
        "payload_bytes_max": (payload_bytes_max, size_bytes),
        "enqueue_rate": (enqueue_rate, rate_of),
        "expires_unused": (expires_unused, str),
    }
    plain = {
        "attempts_max": attempts_max,
        "crashes_max": crashes_max,
        "result_ttl": result_ttl,
        "ageing": ageing,
    }
    with output.errors_in_words():
        changes: dict[str, Any] = settings_text.bounds(bounds)
        changes |= {key: value for key, value in plain.items() if value is not None}
        if backoff is not None:
            changes["backoff"] = settings_text.read_backoff(backoff)
        settings_text.read_weights(fair_weight or [], {})  # Refused before anything is asked.
    if not changes and not fair_weight:
        output.refuse("say what to set, like --concurrency 5; `raftq queue set -h` shows all")

    async def body(client: AsyncClient) -> tuple[bool, QueueStatus]:
        found = {each.queue: each.settings for each in await client.queues()}
        if name not in found and not create:
            no_queue(name, list(found), advice="--create makes it")
        if fair_weight:
            present = found.get(name, QueueSettings()).fair_weights
            changes["fair_weights"] = settings_text.read_weights(fair_weight, present)
        is_changed = await client.set_queue(name, **cast(QueueKeywords, changes))
        return is_changed, await client.queue(name)

    is_changed, found = connected(address, timeout, body)
    if as_json:
        facts = {
            "queue": name,
            "is_changed": is_changed,
            "settings": output.json_of(found.settings),
        }
        output.print_json(facts)
        return
    output.print_facts(_settings(found))
    if not is_changed:
        output.say("it was so already")


@app.command()
def pause(
    names: Names,
    create: Create = False,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Let nothing of a queue be leased. Enqueues, and the end of runs, go on."""
    _hold(names, True, create, address, timeout, as_json)


@app.command()
def resume(
    names: Names, address: Addresses = "", timeout: Timeout = "10s", as_json: AsJson = False
) -> None:
    """Let tasks of a paused queue be leased again."""
    _hold(names, False, False, address, timeout, as_json)


def _hold(
    names: list[str], paused: bool, create: bool, address: str, timeout: str, as_json: bool
) -> None:
    async def body(client: AsyncClient) -> list[bool]:
        if not create:
            advice = "--create makes it" if paused else ""
            for name in names:
                await require_queue(client, name, advice=advice)
        return [await client.set_queue(name, paused=paused) for name in names]

    changed = connected(address, timeout, body)
    if as_json:
        output.print_json(
            {
                "queues": [
                    {"queue": name, "paused": paused, "is_changed": each}
                    for name, each in zip(names, changed, strict=True)
                ]
            }
        )
        return
    now, before = ("paused", "was paused already") if paused else ("runs", "was not paused")
    for name, each in zip(names, changed, strict=True):
        print(f"{name} {now if each else before}")


@app.command()
def delete(
    name: Name, address: Addresses = "", timeout: Timeout = "10s", as_json: AsJson = False
) -> None:
    """Delete a queue and its settings. Refused while it has unfinished or dead tasks."""

    async def body(client: AsyncClient) -> None:
        await require_queue(client, name)
        await client.delete_queue(name)

    advice = f"`raftq queue move {name} TO` keeps its tasks, `raftq task cancel -q {name}` does not"
    connected(address, timeout, body, advice={"conflict": advice})
    if as_json:
        output.print_json({"deleted": [name]})
    else:
        print(f"{name} deleted")


# ---------------------------------------------------------------- many tasks


@app.command()
@with_bulk_options
def purge(name: Name, *, options: BulkOptions) -> None:
    """Cancel all tasks that wait in a queue. Those that run, and dead ones, stay."""
    change_many("cancelled", lambda client, dry: client.purge(name, dry_run=dry), options, name)


@app.command()
@with_bulk_options
@with_filter_options("queue", "states")
def redrive(name: Name, *, where: FilterKeywords, options: BulkOptions) -> None:
    """Let dead tasks of a queue begin anew, with no failures.

    One whose unique key another task has taken since stays dead.
    """
    where["queue"] = name
    change_many("redriven", lambda client, dry: client.redrive(dry_run=dry, **where), options, name)


@app.command()
@with_bulk_options
@with_filter_options("queue", "states")
def discard(name: Name, *, where: FilterKeywords, options: BulkOptions) -> None:
    """Give dead tasks of a queue up for good."""
    where["queue"] = name
    change_many(
        "discarded", lambda client, dry: client.discard(dry_run=dry, **where), options, name
    )


@app.command()
@with_bulk_options
@with_filter_options("queue")
def move(
    name: Name,
    to: Annotated[str, typer.Argument(metavar="TO", help="The queue where they go.")],
    *,
    where: FilterKeywords,
    create: Create = False,
    options: BulkOptions,
) -> None:
    """Put tasks of a queue that wait, and dead ones, into another; ready ones go to its back."""
    where["queue"] = name
    change_many("moved", move_action(to, create, where), options, name)
