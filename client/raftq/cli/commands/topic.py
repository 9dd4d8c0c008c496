"""`raftq topic`: publish to topics and manage bindings."""

from typing import Annotated
from uuid import UUID

import typer

from raftq.cli import output
from raftq.cli.commands.enqueue import retry_advice
from raftq.cli.inputs.call_arguments import json_or_text
from raftq.cli.inputs.options import Commands, CommonOptions, given_bytes, option
from raftq.client import AsyncClient, Copy
from raftq.protocol.task_limits import without_opt_out
from raftq.protocol.topics import matches
from raftq.protocol.wire.envelope import call_payload

Queue = Annotated[str, typer.Argument(description="The queue.")]
Pattern = Annotated[
    str, typer.Argument(description="For example 'orders.*'. * matches one word, # any number.")
]
Name = Annotated[
    str | None, typer.Option(description="The subscribing task, if the queue has several.")
]

app = Commands(help="Publish to topics. Every queue with a matching binding gets a task.")


@app.command("list")
async def list_all(
    client: AsyncClient,
    common: CommonOptions,
    topic: Annotated[
        str | None, typer.Argument(description="Only bindings that match this topic.")
    ] = None,
) -> None:
    """List the bindings between patterns and queues."""
    bindings = [without_opt_out(binding) for binding in await client.bindings()]
    bindings = [binding for binding in bindings if topic is None or matches(binding.pattern, topic)]
    if common.as_json:
        output.print_json({"bindings": [output.json_of(binding) for binding in bindings]})
    elif bindings:
        rows = sorted((row.pattern, row.queue, output.safe(row.name or "")) for row in bindings)
        output.print_table(("pattern", "queue", "name"), rows)
    else:
        output.notify("there are no bindings; `raftq topic bind QUEUE PATTERN` creates one")


@app.command()
async def bind(
    client: AsyncClient,
    common: CommonOptions,
    queue: Queue,
    pattern: Pattern,
    name: Name = None,
) -> None:
    """Bind a queue to a pattern. The queue is created if it does not exist."""
    is_changed = await client.bind(queue, pattern, name=name)
    text = f"{queue} is {'' if is_changed else 'already '}bound to {pattern}"
    output.print_result({"is_changed": is_changed}, text, common.as_json)


@app.command()
async def unbind(
    client: AsyncClient,
    common: CommonOptions,
    queue: Queue,
    pattern: Pattern,
    name: Name = None,
) -> None:
    """Remove a binding. Tasks that it has already delivered are kept."""
    if not await client.unbind(queue, pattern, name=name):
        advice = "`raftq topic list` shows all bindings; a named binding needs --name"
        output.abort(f"{queue} has no such binding", advice, output.EXIT_NOT_FOUND)
    text = f"{queue} is no longer bound to {pattern}"
    output.print_result({"is_changed": True}, text, common.as_json)


@app.command()
def publish(
    common: CommonOptions,
    topic: Annotated[str, typer.Argument(description="For example orders.created.")],
    arguments: Annotated[
        list[str] | None, typer.Argument(description="The tasks' arguments, as strings or JSON.")
    ] = None,
    payload: Annotated[
        str | None, typer.Option(description="A raw payload instead of arguments; - reads stdin.")
    ] = None,
    id: Annotated[str | None, option("ID", "An id that makes retries idempotent.")] = None,
    delay: Annotated[str | None, option("DURATION", "Start this long from now.")] = None,
) -> None:
    """Enqueue a task for each binding that matches a topic, and list the tasks."""
    if arguments and payload is not None:
        output.abort("pass either arguments or --payload, not both")
    args = [json_or_text(word) for word in arguments or ()]
    stored = call_payload(topic, args, {}) if payload is None else given_bytes(payload)

    async def send(client: AsyncClient) -> list[Copy]:
        new = UUID(bytes=client.new_id())
        common.advice.update({} if id else retry_advice(new))
        return await client.publish(topic, stored, id=id or new, delay=delay)

    copies = common.run(send)
    if common.as_json:
        output.print_json({"tasks": [output.json_of(copy) for copy in copies]})
    elif copies:
        rows = [(str(copy.uuid), copy.queue, output.safe(copy.name or "")) for copy in copies]
        output.print_table(("task", "queue", "name"), rows)
        if not any(copy.created for copy in copies):
            output.notify_unchanged("these tasks already exist")
    else:
        output.notify(f"no binding matches {topic}; nothing was enqueued")
