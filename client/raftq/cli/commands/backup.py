"""`raftq backup`: take, list and verify backups."""

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from raftq.cli import output
from raftq.cli.commands.restore import verify
from raftq.cli.inputs.options import Addresses, AsJson, Commands, CommonOptions, Group, GroupOptions
from raftq.cli.output import times
from raftq.cli.output.typer_internals import PlainGroup, takes_words
from raftq.client import AsyncClient, Consistency
from raftq.client.arguments.times import seconds
from raftq.common.paths import expand_home
from raftq.protocol.values import BACKUP_DEADLINE_KEY, BACKUP_SHORTAGE_KEY


class _TakeByDefault(PlainGroup):
    """Reads `raftq backup FILE` as `raftq backup take FILE`."""

    def parse_args(self, ctx: typer.Context, args: list[str]) -> list[str]:  # type: ignore[override]  # Typer's own context is one
        if args and args[0] not in ("-h", "--help") and self.commands.keys().isdisjoint(args):
            args = ["take", *args]
        elif args and self._is_file_named_like_a_command(ctx, args):
            name = args[0]
            output.notify(
                f"raftq: warning: this writes a backup to the file {name!r}; use `raftq backup "
                f"take {name}` for that, or see `raftq backup {name} --help`"
            )
            args = ["take", *args]
        return super().parse_args(ctx, args)

    def _is_file_named_like_a_command(self, ctx: typer.Context, args: list[str]) -> bool:
        """Keep the scripts working that are older than the commands `list` and `silence`."""
        name, *rest = args
        if name not in ("list", "silence") or {"-h", "--help"}.intersection(rest):
            return False
        if sys.stdin and sys.stdin.isatty():  # A forgotten directory must not start a backup.
            return False
        is_silence = name == "silence" and takes_words(self.commands[name], ctx, rest)
        return not is_silence and takes_words(self.commands["take"], ctx, args)


app = Commands(
    help="Take, list and verify backups of a running cluster.",
    cls=_TakeByDefault,
)


@app.command()
def take(
    file: Annotated[
        Path, typer.Argument(description="The file to write, or a directory with --keep.")
    ],
    http: Annotated[
        str,
        typer.Option(
            description="The HTTP address of the node to back up. By default a follower is chosen."
        ),
    ] = "",
    consistency: Annotated[
        Consistency,
        typer.Option(
            description="With stale, one node answers alone, which works without a quorum."
        ),
    ] = Consistency.LINEARIZABLE,
    overwrite: Annotated[bool, typer.Option(description="Replace the file if it exists.")] = False,
    history: Annotated[
        bool,
        typer.Option("--history", description="Also save the history of tasks, as FILE.history."),
    ] = False,
    keep: Annotated[
        int | None,
        typer.Option(
            ge=1, description="Add the backup to a directory, and keep this many of the cluster."
        ),
    ] = None,
    free_percent: Annotated[
        int,
        typer.Option(
            ge=0,
            le=99,
            description="With --keep, keep fewer if that leaves this much of a shared disk free.",
        ),
    ] = 0,
    every: Annotated[
        str | None, typer.Option(description="With --keep, repeat at this interval until stopped.")
    ] = None,
    alert_after: Annotated[
        str | None,
        typer.Option(
            description="With --keep, alert if no further backup is saved for this long. With "
            "--every, it defaults to two intervals plus --timeout, and 0 leaves the alert to "
            "another schedule."
        ),
    ] = None,
    address: Addresses = "",
    timeout: Annotated[
        str,
        typer.Option(description="The time limit for the backup of a group, including retries."),
    ] = "10m",
    as_json: AsJson = False,
    group: Group = None,
) -> None:
    """Save a verified backup of the cluster to a file.

    The backup contains every write that was acknowledged before the command started. The file gets
    its final name only when it is complete and synced to disk.

    Some data is only in the history, and is lost without --history: the records of finished tasks,
    outcomes that were evicted from memory, and results of Celery and Dramatiq that moved to disk.
    If the history cannot be copied, the command fails, and keeps the rest as FILE.incomplete.

    Each extra Raft group N is saved as FILE.groupN. If one fails, the others are still saved.

    With --keep, the oldest backups are deleted, and sooner if that makes a complete backup fit on a
    full disk. The last intact backup and those of other clusters are never deleted. An incomplete
    backup is kept in the subdirectory `incomplete`, and does not count.
    """
    from raftq.cli.backups.run import BackupRun

    common = GroupOptions(address, timeout, as_json, group)
    run = BackupRun(common, http, consistency, overwrite, history, is_in_directory=bool(keep))
    file = expand_home(file)
    if keep is None:
        if every is not None or alert_after is not None or free_percent:
            output.abort("--every, --alert-after and --free-percent need --keep")
        failures = run.save(file)
        raise typer.Exit(failures[-1].exit_code if failures else 0)
    if http or overwrite or group is not None or consistency is not Consistency.LINEARIZABLE:
        text = "--keep adds a current backup of all groups"
        output.abort(text, "omit --http, --group, --consistency and --overwrite")
    from raftq.cli.backups.schedule import BackupSchedule

    interval, alert_seconds = _schedule_seconds(every, alert_after, timeout)
    schedule = BackupSchedule(file, run, keep, free_percent, alert_seconds, common)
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


@app.command("list")
def list_backups(
    directory: Annotated[
        Path, typer.Argument(description="The directory of `raftq backup take --keep`.")
    ],
    as_json: AsJson = False,
) -> None:
    """List the backups in a directory, with the cluster and the unfinished tasks of each."""
    from raftq.cli.backups.directory import BackupDirectory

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
            parts = {"has_history": backup.has_history, "is_incomplete": backup.is_incomplete}
            output.print_json({"directory": str(backup.path), **source, **sizes, **parts})
        clusters = ",".join(cluster_id[:8] for cluster_id in backup.cluster_ids) or "unreadable"
        age = at_ms and times.span(times.now_ms() - at_ms)
        history = "yes" if backup.has_history else "no"
        rows.append([output.safe(backup.path.name), age, clusters, *sizes.values(), history])
    if not as_json:
        output.print_table(["backup", "age", "cluster", "unfinished", "bytes", "history"], rows)
    # An incomplete backup may lack groups of its own cluster.
    homes = {backup.cluster_ids[0] for backup in backups if backup.groups}
    complete = {tuple(x.cluster_ids) for x in backups if x.groups and not x.is_incomplete}
    if len(homes) > 1 or len(complete) > 1:
        output.notify("these backups are of different clusters, so the newest may lack your tasks")


@app.command()
async def silence(client: AsyncClient, common: CommonOptions) -> None:
    """Turn off the reports of overdue backups and their lack of space, until one runs again."""
    await client.delete_values([BACKUP_DEADLINE_KEY, BACKUP_SHORTAGE_KEY])
    output.print_state("silenced", common.as_json)


app.command()(verify)
