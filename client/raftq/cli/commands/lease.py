"""The commands for processing tasks from a script: lease, ack, fail, requeue and extend."""

import os
from typing import Annotated
from uuid import UUID

import typer

from raftq.cli import output
from raftq.cli.inputs.options import CommonOptions, given_bytes
from raftq.cli.inputs.suggestions import home_queues
from raftq.cli.output import print_state, printable
from raftq.client import AsyncClient
from raftq.client.arguments.error_messages import did_you_mean

Token = Annotated[int, typer.Argument(description="The fencing token that `raftq lease` printed.")]


async def lease(
    client: AsyncClient,
    common: CommonOptions,
    queues: Annotated[list[str], typer.Argument(description="Queues, tried in this order.")],
    worker: Annotated[
        str, typer.Option(description="The worker name. Defaults to shell-PID.")
    ] = "",
    count: Annotated[int, typer.Option(description="The maximum number of tasks.")] = 1,
    lease: Annotated[str, typer.Option(description="The duration of the lease.")] = "30s",
    wait: Annotated[str, typer.Option(description="How long to wait for a task.")] = "0",
) -> None:
    """Lease tasks and print the fencing token, attempt, id and payload of each.

    Exits with status 3 if no task is ready.
    """
    name = worker or f"shell-{os.getpid()}"
    leases = await client.lease(queues, worker=name, count=count, lease=lease, wait=wait)
    if common.as_json:
        output.print_json({"leases": [output.json_of(task) for task in leases]})
    elif leases:
        rows = [
            (task.token, task.attempt, UUID(bytes=task.task_id), printable(task.payload))
            for task in leases
        ]
        output.print_table(("token", "attempt", "task", "payload"), rows)
    else:
        output.notify(await _explain_empty(client, queues))
    if not leases:
        raise typer.Exit(output.EXIT_NOT_FOUND)


async def _explain_empty(client: AsyncClient, queues: list[str]) -> str:
    """Return the message for an empty lease, pointing out queue names that may be mistyped."""
    names = [queue.queue for queue in await home_queues(client)]
    unknown = [
        f"there is no queue {queue!r}{did_you_mean(queue, names)}"
        for queue in queues
        if queue not in names
    ]
    return "; ".join(["nothing is ready", *unknown])


def ack(
    common: CommonOptions,
    token: Token,
    result: Annotated[
        str | None, typer.Option(description="The result as text; - reads stdin.")
    ] = None,
) -> None:
    """Record a task as done, optionally with a result."""
    data = None if result is None else given_bytes(result)
    print_state(common.run(lambda client: client.ack(token, data)), common.as_json)


async def fail(
    client: AsyncClient,
    common: CommonOptions,
    token: Token,
    error: Annotated[str, typer.Argument(description="The error message.")],
) -> None:
    """Record a failed attempt. The task is retried, or becomes dead after its last attempt."""
    print_state(await client.fail(token, error), common.as_json)


async def requeue(
    client: AsyncClient,
    common: CommonOptions,
    token: Token,
    delay: Annotated[
        str, typer.Option(description="Start again no earlier than this long from now.")
    ] = "0",
) -> None:
    """Return a leased task to its queue without using up an attempt."""
    common.advice["cancelled"] = "the lease is released, and the task does not run again"
    print_state(await client.requeue(token, delay=delay), common.as_json)


async def extend(
    client: AsyncClient,
    common: CommonOptions,
    token: Token,
    lease: Annotated[str, typer.Option(description="The new duration, measured from now.")] = "30s",
) -> None:
    """Extend a lease."""
    print_state(await client.extend(token, lease), common.as_json)
