"""`raftq backup`: take, list and verify backups."""

import os
import time
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, cast

import typer

from raftq.cli import output, times
from raftq.cli.commands.restore import verify
from raftq.cli.options import Addresses, AsJson, Commands, CommonOptions, Group, GroupOptions
from raftq.cli.typer_internals import PlainGroup
from raftq.client import AsyncClient, Consistency
from raftq.client.arguments.times import seconds
from raftq.common.paths import expand_home
from raftq.protocol.replies import ClusterStatus
from raftq.protocol.values import BACKUP_DEADLINE_KEY

_WITHOUT_HISTORY: Final = (
    "not included: without --history, a restore loses the records of finished tasks, evicted "
    "outcomes, and the results of Celery and Dramatiq that moved to disk"
)


class _TakeByDefault(PlainGroup):
    """Reads `raftq backup FILE` as `raftq backup take FILE`."""

    def parse_args(self, ctx: typer.Context, args: list[str]) -> list[str]:  # type: ignore[override]  # Typer's own context is one
        if args and args[0] not in ("-h", "--help") and self.commands.keys().isdisjoint(args):
            args = ["take", *args]
        return super().parse_args(ctx, args)


app = Commands(
    help="Take, list and verify backups of a running cluster.",
    cls=_TakeByDefault,
)


@app.command()
def take(
    file: Annotated[Path, typer.Argument(help="The file to write, or a directory with --keep.")],
    http: Annotated[
        str,
        typer.Option(
            help="The HTTP address of the node to back up. By default a follower is chosen."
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
    keep: Annotated[
        int | None,
        typer.Option(
            min=1, help="Add the backup to a directory, and keep this many of the cluster."
        ),
    ] = None,
    free_percent: Annotated[
        int,
        typer.Option(
            min=0, max=99, help="With --keep, keep fewer to leave this much of a shared disk free."
        ),
    ] = 0,
    every: Annotated[
        str | None, typer.Option(help="With --keep, repeat at this interval until stopped.")
    ] = None,
    alert_after: Annotated[
        str | None,
        typer.Option(
            help="With --keep, alert if no further backup is saved for this long. With --every, it "
            "defaults to two intervals plus --timeout, and 0 leaves the alert to another schedule."
        ),
    ] = None,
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

    With --keep, the oldest backups are deleted, and sooner if the disk is full. The last intact
    backup and those of other clusters are never deleted.
    """
    common = GroupOptions(address, timeout, as_json, group)
    should_print = not as_json and not keep

    def save(file: Path, number: int | None) -> dict[str, object]:
        summary = _save(file, replace(common, group=number), http, consistency, overwrite, history)
        if should_print:
            output.print_fields(summary if history else summary | {"history": _WITHOUT_HISTORY})
        return summary

    def save_extra_group(target: Path, number: int) -> dict[str, object]:
        if http:
            text = "--http names one node, which holds only its own group"
            output.abort(text, "omit it, or pass --group 0", output.EXIT_FAILED)
        if should_print:
            print()  # A blank line separates the summaries of the groups.
        return {"group": number, **save(target, number)}

    def report_unsaved_group(target: Path, number: int) -> None:
        message = f"raftq: group {number} was NOT saved"
        if not keep:
            message += f"; `raftq backup take {target} --group {number}` saves it alone"
        output.notify(message)

    def save_groups(file: Path) -> int:
        """Save the Raft group of --group, or else each in its own file. Return the exit status."""
        summary = save(file, group)
        extra_groups: list[int] = []
        if group is None:  # Group 0 was saved, and its summary lists the other groups.
            extra_groups = cast("list[int]", summary.get("extra_groups", []))

        exit_status = 0
        extra_summaries: list[dict[str, object]] = []
        for number in extra_groups:
            target = file.with_name(f"{file.name}.group{number}")
            try:
                extra_summaries.append(save_extra_group(target, number))
            except typer.Exit as error:
                if error.exit_code == output.EXIT_INTERRUPTED:
                    raise
                if keep and isinstance(error.__cause__, OSError):
                    raise  # With --keep, the caller handles a full disk by deleting old backups.
                exit_status = error.exit_code
                report_unsaved_group(target, number)

        if as_json and not keep:
            if extra_groups:
                summary = summary | {"groups": extra_summaries}
            output.print_json(summary)
        return exit_status

    file = expand_home(file)
    if keep is None:
        if every is not None or alert_after is not None or free_percent:
            output.abort("--every, --alert-after and --free-percent need --keep")
        raise typer.Exit(save_groups(file))
    if http or overwrite or group is not None or consistency is not Consistency.LINEARIZABLE:
        text = "--keep adds a current backup of all groups"
        output.abort(text, "omit --http, --group, --consistency and --overwrite")
    from raftq.cli.backup_directory import BackupSchedule

    interval, alert_seconds = _schedule_seconds(every, alert_after, timeout)
    schedule = BackupSchedule(file, save_groups, keep, free_percent, alert_seconds, common)
    if interval:
        schedule.repeat(interval)
    schedule.run()


def _schedule_seconds(
    every: str | None, alert_after: str | None, timeout: str
) -> tuple[float, float]:
    """Return the values of --every and --alert-after, with 0 for none."""
    if every is None:
        return 0, seconds(alert_after or 0)
    interval = seconds(every)
    # By default, one missed backup does not trigger the alert.
    alert_seconds = seconds(alert_after or 2 * interval + seconds(timeout))
    if interval < 1 or 0 < alert_seconds <= interval:
        output.abort("--every must be at least 1s, and shorter than --alert-after")
    return interval, alert_seconds


def _save(
    file: Path,
    common: GroupOptions,
    http: str,
    consistency: Consistency,
    overwrite: bool,
    history: bool,
) -> dict[str, object]:
    """Save one group and return the summary, or exit with an error."""
    from raftq.cli.backup_download import Sources, download
    from raftq.cli.survey import survey

    history_file = file.parent / f"{file.name}.history"
    for path in (file, history_file) if history else (file,):
        if path.exists() and not overwrite:
            output.abort(f"{path} exists; choose another file or pass --overwrite")
    address, timeout = common.address, seconds(common.timeout)
    deadline = time.monotonic() + timeout

    async def status(client: AsyncClient) -> ClusterStatus:
        cluster = await client.cluster()
        has_groups = common.group is not None or client._directory.has_groups
        if has_groups and consistency is Consistency.LINEARIZABLE:
            await client.groups()  # This fails early if the group has lost its majority.
        return cluster

    def choose() -> Sources:
        if http:
            return Sources([http])
        cluster = common.run(status)
        natives = [node.native_address for node in cluster.nodes if node.native_address]
        answers, _ = output.run(lambda: survey(address, natives, cluster.cluster_id))
        responsive = {answer.node for answer in answers}  # A frozen node still counts as reachable.
        # Prefer followers, to keep the load off the leader.
        nodes = sorted(cluster.nodes, key=lambda x: (x.id not in responsive, x.role != "follower"))
        advertised = [node.http_address for node in nodes if node.reachable and node.http_address]
        return Sources(advertised, cluster.cluster_id)

    def complete(metadata: dict[str, object]) -> dict[str, object]:
        if not history:
            return {}
        from raftq.cli.history_download import download_history

        return download_history(file, metadata, address, deadline - time.monotonic(), common.group)

    summary = download(file, choose, consistency.value, timeout, address, complete)
    if overwrite and not history:
        history_file.unlink(missing_ok=True)  # It belonged to the backup that was replaced.
    return summary


@app.command("list")
def list_backups(
    directory: Annotated[Path, typer.Argument(help="The directory of `raftq backup take --keep`.")],
    as_json: AsJson = False,
) -> None:
    """List the backups in a directory, with the cluster and the unfinished tasks of each."""
    from raftq.cli.backup_directory import BackupDirectory

    directory = expand_home(directory)
    if not directory.is_dir() or not os.access(directory, os.R_OK | os.X_OK):
        output.abort(f"{directory} is not a readable directory", code=output.EXIT_NOT_FOUND)
    backups = BackupDirectory(directory).backups()
    rows: list[list[object]] = []
    for backup in backups:
        at_ms = backup.groups[0].taken_at_ms if backup.groups else None
        sizes = {"unfinished_tasks": backup.task_count, "bytes": backup.size_bytes}
        if as_json:
            source = {"cluster_ids": backup.cluster_ids, "taken_at_ms": at_ms}
            output.print_json({"directory": str(backup.path), **source, **sizes})
        clusters = ",".join(cluster_id[:8] for cluster_id in backup.cluster_ids) or "unreadable"
        age = at_ms and times.span(times.now_ms() - at_ms)
        rows.append([output.safe(backup.path.name), age, clusters, *sizes.values()])
    if not as_json:
        output.print_table(["backup", "age", "cluster", "unfinished", "bytes"], rows)
    if len({tuple(backup.cluster_ids) for backup in backups if backup.groups}) > 1:
        output.notify("these backups are of different clusters, so the newest may lack your tasks")


@app.command()
async def silence(client: AsyncClient, common: CommonOptions) -> None:
    """Turn off the alert on overdue backups, until a scheduled backup runs again."""
    await client.delete_values(BACKUP_DEADLINE_KEY)
    output.print_state("silenced", common.as_json)


app.command()(verify)
