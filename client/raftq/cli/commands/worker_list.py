"""`raftq worker list`: list workers and their running tasks."""

from collections.abc import Sequence
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.inputs.options import GroupOptions
from raftq.cli.output import times
from raftq.cli.output.listed_calls import read_calls
from raftq.cli.output.terminal import Toned
from raftq.client import AsyncClient, UnavailableError, WorkerStatus
from raftq.protocol import limits
from raftq.protocol.placement import HOME

_LATE_MS: Final = 2 * limits.WORKER_ANNOUNCE_MS


async def worker_list(
    client: AsyncClient,
    common: GroupOptions,
    queue: Annotated[
        str | None, typer.Option("--queue", "-q", description="Only the workers of this queue.")
    ] = None,
    tasks: Annotated[
        bool, typer.Option("--tasks", description="Show one row per running task, with its id.")
    ] = False,
) -> None:
    """List the worker processes, including idle ones, and their running tasks.

    A `silent` worker holds leases but does not announce itself. It has either died or is not a
    `raftq worker` of this version.
    """
    try:
        listed = await client.workers()
    except UnavailableError as error:
        if queue is None or not error.facts.get("group") or common.group is not None:
            raise
        if (await client.groups()).spread(queue):
            raise
        output.notify(f"only the home group's tasks are shown: {output.error_sentence(error)}")
        listed = await client.group(HOME).workers()
    workers = [worker for worker in listed if queue is None or queue in _queues(worker)]
    if common.as_json:
        output.print_json({"workers": [output.json_of(worker) for worker in workers]})
    elif not workers:
        which = "" if queue is None else f" of queue {queue!r}"
        output.notify(f"there are no workers{which}; `raftq worker MODULE:APP` starts one")
    elif tasks:
        await _print_tasks(client, workers)
    else:
        output.print_table(
            ("host", "process", "app", "version", "queues", "busy", "up", "running"),
            [_row(worker, times.now_ms()) for worker in workers],
            drop=("app", "version", "process"),
            shorten=("host", "version", "queues"),
            cut_last=True,
        )


def _queues(worker: WorkerStatus) -> list[str]:
    return worker.about.queues if worker.about else sorted({task.queue for task in worker.tasks})


def _row(worker: WorkerStatus, now: int) -> list[object]:
    about, queues = worker.about, ",".join(_queues(worker))
    runs = ", ".join(
        f"{output.safe(task.name or task.queue)} {times.span(now - task.leased_at_ms)}"
        for task in worker.tasks
    )
    up: object = Toned("silent", "warning")
    if about is None:
        return [worker.worker, None, None, None, queues, str(worker.leased), up, runs]
    if (worker.silent_ms or 0) < _LATE_MS:
        up = times.span(now - about.started_at_ms) if about.started_at_ms else None
    return [
        output.safe(about.host) or worker.worker,
        str(about.process or ""),
        output.safe(about.app),
        output.safe(about.app_version),
        queues,
        f"{worker.leased}/{about.slots}",
        up,
        runs,
    ]


async def _print_tasks(client: AsyncClient, workers: Sequence[WorkerStatus]) -> None:
    held = [(task, status.worker) for status in workers for task in status.tasks]
    if not held:
        output.notify(f"no task is running; {output.counted(len(workers), 'idle worker')}")
        return
    held.sort(key=lambda pair: pair[0].leased_at_ms)
    now, calls = times.now_ms(), await read_calls(client, [task for task, _ in held])
    output.print_table(
        ("id", "call", "queue", "for", "worker"),
        [
            [task.uuid, call, task.queue, times.span(now - task.leased_at_ms), worker]
            for (task, worker), call in zip(held, calls, strict=True)
        ],
        drop=("queue",),
        movable="call",
        cut_last=True,
    )
    if more := sum(status.leased for status in workers) - len(held):
        output.notify(f"and {more:,} more; `raftq task list --state leased` shows all")
