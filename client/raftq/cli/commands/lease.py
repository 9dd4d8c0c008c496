"""The commands for processing tasks from a script: lease, ack, fail, requeue and extend."""

import os
from typing import Annotated
from uuid import UUID

import typer

from raftq.cli import output
from raftq.cli.options import Addresses, AsJson, Timeout, connected, given_bytes
from raftq.cli.output import print_state, printable
from raftq.cli.suggestions import home_queues
from raftq.client import AsyncClient, LeasedTask
from raftq.client.arguments.error_messages import did_you_mean

Token = Annotated[int, typer.Argument(help="The fencing token that `raftq lease` printed.")]


def lease(
    queues: Annotated[list[str], typer.Argument(help="Queues, tried in this order.")],
    worker: Annotated[
        str, typer.Option(show_default=False, help="The worker name. Defaults to shell-PID.")
    ] = "",
    count: Annotated[int, typer.Option(help="The maximum number of tasks.")] = 1,
    lease: Annotated[str, typer.Option(help="The duration of the lease.")] = "30s",
    wait: Annotated[str, typer.Option(help="How long to wait for a task.")] = "0",
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Lease tasks and print the fencing token, attempt, id and payload of each.

    Exits with status 3 if no task is ready.
    """
    name = worker or f"shell-{os.getpid()}"

    async def body(client: AsyncClient) -> tuple[list[LeasedTask], str]:
        tasks = await client.lease(queues, worker=name, count=count, lease=lease, wait=wait)
        return tasks, "" if tasks or as_json else await _explain_empty(client, queues)

    leases, why = connected(address, timeout, body)
    if as_json:
        output.print_json({"leases": [output.json_of(task) for task in leases]})
    elif leases:
        rows = [
            (task.token, task.attempt, UUID(bytes=task.task_id), printable(task.payload))
            for task in leases
        ]
        output.print_table(("token", "attempt", "task", "payload"), rows)
    else:
        output.notify(why)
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
    token: Token,
    result: Annotated[str | None, typer.Option(help="The result as text; - reads stdin.")] = None,
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Record a task as done, optionally with a result."""
    data = None if result is None else given_bytes(result)
    print_state(connected(address, timeout, lambda client: client.ack(token, data)), as_json)


def fail(
    token: Token,
    error: Annotated[str, typer.Argument(help="The error message.")],
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Record a failed attempt. The task is retried, or becomes dead after its last attempt."""
    print_state(connected(address, timeout, lambda client: client.fail(token, error)), as_json)


def requeue(
    token: Token,
    delay: Annotated[
        str, typer.Option(help="Start again no earlier than this long from now.")
    ] = "0",
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Return a leased task to its queue without using up an attempt."""
    state = connected(address, timeout, lambda client: client.requeue(token, delay=delay))
    print_state(state, as_json)


def extend(
    token: Token,
    lease: Annotated[str, typer.Option(help="The new duration, measured from now.")] = "30s",
    address: Addresses = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Extend a lease."""
    print_state(connected(address, timeout, lambda client: client.extend(token, lease)), as_json)
