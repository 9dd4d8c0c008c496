"""`raftq quota`: the cluster-wide limits on stored tasks and on the enqueue rate."""

from typing import Annotated

from msgspec import structs

from raftq.cli import output
from raftq.cli.inputs.options import Commands, GroupOptions, option
from raftq.cli.inputs.settings import TasksMax, bounds
from raftq.cli.output.settings_text import settings_fields
from raftq.client import AsyncClient, Quota

app = Commands(
    help="Manage the cluster-wide quota. For the quota of one queue, use `raftq queue set`."
)


@app.command()
async def show(client: AsyncClient, common: GroupOptions) -> None:
    """Show the cluster's quota."""
    _show(await client.quota(), common.as_json)


@app.command("set")
def set_quota(
    common: GroupOptions,
    tasks_max: TasksMax = None,
    payload_bytes_max: Annotated[
        str | None,
        option(
            "SIZE",
            "Their maximum total payload size, such as 4GiB, or 'none'.",
            "--max-payload-bytes",
        ),
    ] = None,
    enqueue_rate: Annotated[
        str | None, option("RATE", "The maximum enqueue rate, such as 1000/s, or 'none'.")
    ] = None,
) -> None:
    """Change the quota and show it. Omitted options keep their values.

    An enqueue that exceeds the quota is rejected and can be retried later. The quota never prevents
    a worker from settling a task. Each Raft group has its own quota.
    """
    changes = bounds(
        tasks_max=tasks_max, payload_bytes_max=payload_bytes_max, enqueue_rate=enqueue_rate
    )
    if not changes:
        output.abort("nothing to set: pass --max-tasks, --max-payload-bytes or --enqueue-rate")

    async def change(client: AsyncClient) -> Quota:
        wanted = structs.replace(await client.quota(), **changes)
        if not await client.set_quota(**structs.asdict(wanted)):
            output.notify_unchanged()
        return wanted

    _show(common.run(change), common.as_json)


def _show(quota: Quota, as_json: bool) -> None:
    output.print_result(output.json_of(quota), settings_fields(quota), as_json)
