"""`raftq topic`: who listens to what, and publishing."""

from typing import Annotated
from uuid import UUID

import typer

from raftq.cli import output
from raftq.cli.call_arguments import json_or_text
from raftq.cli.commands.enqueue import repeat_with
from raftq.cli.options import Addresses, AsJson, Timeout, connected, given_bytes
from raftq.client import AsyncClient, Copy
from raftq.protocol.envelope import call_payload
from raftq.protocol.topics import matches

Queue = Annotated[str, typer.Argument(help="The queue.")]
Pattern = Annotated[str, typer.Argument(help="Like 'orders.*': * is one word, # any number.")]
Name = Annotated[str | None, typer.Option(help="The task that listens, of several in the queue.")]

app = typer.Typer(
    help="Topics: publish once, and each queue that listens gets a task.", no_args_is_help=True
)


@app.command("list")
def list_all(
    topic: Annotated[str | None, typer.Argument(help="Only who gets this topic.")] = None,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """List which queues listen to which patterns."""
    found = connected(address, timeout, lambda client: client.bindings())
    found = [each for each in found if topic is None or matches(each.pattern, topic)]
    if as_json:
        output.print_json({"bindings": [output.json_of(each) for each in found]})
    elif found:
        rows = sorted((each.pattern, each.queue, output.safe(each.name or "")) for each in found)
        output.print_table(("pattern", "queue", "name"), rows)
    else:
        output.say("nobody listens; `raftq topic bind QUEUE PATTERN` lets a queue")


@app.command()
def bind(
    queue: Queue,
    pattern: Pattern,
    name: Name = None,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Let a queue listen from now on; it is made if there is none."""
    is_changed = connected(address, timeout, lambda client: client.bind(queue, pattern, name=name))
    if as_json:
        output.print_json({"is_changed": is_changed})
    else:
        print(f"{queue} listens to {pattern}{'' if is_changed else ' already'}")


@app.command()
def unbind(
    queue: Queue,
    pattern: Pattern,
    name: Name = None,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Remove a binding; the tasks that it brought stay."""
    if not connected(address, timeout, lambda client: client.unbind(queue, pattern, name=name)):
        advice = "`raftq topic list` shows all; one with a name needs --name"
        output.refuse(f"{queue} has no such binding", advice, output.EXIT_NOT_FOUND)
    if as_json:
        output.print_json({"is_changed": True})
    else:
        print(f"{queue} listens to {pattern} no more")


@app.command()
def publish(
    topic: Annotated[str, typer.Argument(help="Like orders.created.")],
    arguments: Annotated[
        list[str] | None, typer.Argument(help="Of the tasks that listen: text or JSON.")
    ] = None,
    payload: Annotated[
        str | None, typer.Option(help="A payload of your own instead; - reads stdin.")
    ] = None,
    id: Annotated[
        str | None, typer.Option(metavar="UUID", help="Repeat with the same id after a doubt.")
    ] = None,
    delay: Annotated[str, typer.Option(metavar="DURATION", help="Earliest start from now.")] = "0",
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Enqueue a task for each listener of a topic, and list them."""
    if arguments and payload is not None:
        output.refuse("give either arguments or --payload")
    with output.errors_in_words():
        args = [json_or_text(each) for each in arguments or ()]
        stored = call_payload(topic, args, {}) if payload is None else given_bytes(payload)
    advice: dict[str, str] = {}

    async def send(client: AsyncClient) -> list[Copy]:
        new = UUID(bytes=client.new_id())
        advice.update({} if id else repeat_with(new))
        return await client.publish(topic, stored, id=id or new, delay=delay)

    copies = connected(address, timeout, send, advice=advice)
    if as_json:
        output.print_json({"tasks": [output.json_of(each) for each in copies]})
    elif copies:
        rows = [(str(each.uuid), each.queue, output.safe(each.name or "")) for each in copies]
        output.print_table(("task", "queue", "name"), rows)
    else:
        output.say(f"nobody listens to {topic}; nothing was enqueued")
