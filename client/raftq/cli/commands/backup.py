"""`raftq backup`: take and verify backups."""

import time
from pathlib import Path
from typing import Annotated, Final, cast

import typer
from typer.core import TyperGroup

from raftq.cli import output
from raftq.cli.options import Addresses, AsJson, Group, connected
from raftq.cli.programs import run_program
from raftq.client import AsyncClient, Consistency
from raftq.client.arguments.times import seconds
from raftq.common.paths import expand_home
from raftq.protocol.replies import ClusterStatus

_WITHOUT_HISTORY: Final = (
    "not included: without --history, a restore loses the records of finished tasks, evicted "
    "outcomes, and the results of Celery and Dramatiq that moved to disk"
)


class _TakeByDefault(TyperGroup):
    """Reads `raftq backup FILE` as `raftq backup take FILE`."""

    def parse_args(self, ctx: typer.Context, args: list[str]) -> list[str]:  # type: ignore[override]  # Typer's own context is one
        if args and args[0] not in ("-h", "--help") and self.commands.keys().isdisjoint(args):
            args = ["take", *args]
        return super().parse_args(ctx, args)


app = typer.Typer(
    help="Take and verify backups of a running cluster.", no_args_is_help=True, cls=_TakeByDefault
)


@app.command()
def take(
    file: Annotated[Path, typer.Argument(help="The file to write.")],
    http: Annotated[
        str,
        typer.Option(
            show_default=False,
            help="The HTTP address of the node to back up. By default a follower is chosen.",
        ),
    ] = "",
    consistency: Annotated[
        Consistency,
        typer.Option(help="With stale, one node answers alone, which works without a quorum."),
    ] = Consistency.LINEARIZABLE,
    overwrite: Annotated[bool, typer.Option(help="Replace the file if it exists.")] = False,
    history: Annotated[
        bool, typer.Option("--history", help="Also save the history of tasks, as FILE.history.")
    ] = False,
    address: Addresses = "",
    timeout: Annotated[
        str, typer.Option(help="The time limit for the backup of a group, including retries.")
    ] = "10m",
    as_json: AsJson = False,
    group: Group = None,
) -> None:
    """Save a verified backup of the cluster to a file.

    The backup contains every write that was acknowledged before the command started. The file gets
    its final name only when it is complete and synced to disk.

    Some data is only in the history, and is lost without --history: the records of finished tasks,
    outcomes that were evicted from memory, and results of Celery and Dramatiq that moved to disk.

    Each extra Raft group N is saved as FILE.groupN. If one fails, the others are still saved.
    """

    def save(file: Path, number: int | None) -> dict[str, object]:
        summary = _save(file, number, http, consistency, overwrite, history, address, timeout)
        if not as_json:
            output.print_fields(summary if history else summary | {"history": _WITHOUT_HISTORY})
        return summary

    file = expand_home(file)
    summary, status = save(file, group), 0
    extra = cast("list[int]", summary.get("extra_groups", [])) if group is None else []
    saved: list[dict[str, object]] = []
    for number in extra:
        target = file.with_name(f"{file.name}.group{number}")
        try:
            if http:
                text = "--http names one node, which holds only its own group"
                output.abort(text, "omit it, or pass --group 0", output.EXIT_FAILED)
            if not as_json:
                print()
            saved.append({"group": number, **save(target, number)})
        except typer.Exit as error:
            if error.exit_code == output.EXIT_INTERRUPTED:
                raise
            status = error.exit_code
            again = f"`raftq backup take {target} --group {number}` saves it alone"
            output.notify(f"raftq: group {number} was NOT saved; {again}")
    if as_json:
        output.print_json(summary | {"groups": saved} if extra else summary)
    raise typer.Exit(status)


def _save(
    file: Path,
    group: int | None,
    http: str,
    consistency: Consistency,
    overwrite: bool,
    history: bool,
    address: str,
    timeout: str,
) -> dict[str, object]:
    """Save one group and return the summary, or exit with an error."""
    from raftq.cli.backup_download import Sources, download

    history_file = file.parent / f"{file.name}.history"
    for path in (file, history_file) if history else (file,):
        if path.exists() and not overwrite:
            output.abort(f"{path} exists; choose another file or pass --overwrite")
    with output.exit_on_error():
        deadline = time.monotonic() + seconds(timeout)

    async def status(client: AsyncClient) -> ClusterStatus:
        cluster = await client.cluster()
        has_groups = group is not None or client._directory.has_groups
        if has_groups and consistency is Consistency.LINEARIZABLE:
            await client.groups()  # This fails early if the group has lost its majority.
        return cluster

    def choose() -> Sources:
        if http:
            return Sources([http])
        cluster = connected(address, timeout, status, group=group)
        # Prefer followers, to keep the load off the leader.
        nodes = sorted(cluster.nodes, key=lambda node: node.role != "follower")
        advertised = [node.http_address for node in nodes if node.reachable and node.http_address]
        return Sources(advertised, cluster.cluster_id)

    def complete(metadata: dict[str, object]) -> dict[str, object]:
        if not history:
            return {}
        from raftq.cli.history_download import download_history

        return download_history(file, metadata, address, deadline - time.monotonic(), group)

    summary = download(file, choose, consistency.value, seconds(timeout), address, complete)
    if overwrite and not history:
        history_file.unlink(missing_ok=True)  # It belonged to the backup that was replaced.
    return summary


@app.command()
def verify(
    file: Annotated[Path, typer.Argument(help="The backup.")], as_json: AsJson = False
) -> None:
    """Check and summarize a backup and any FILE.history. Exits with status 1 if one is damaged."""
    run_program("raftq.node.verify", [], [file], as_json)
