"""Take backups on a schedule, and store in the cluster what its backup alerts need."""

import os
import signal
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

import msgspec
import typer

from raftq.cli import output
from raftq.cli.backups.directory import TASK_COUNT_FILE, BackupDirectory, BackupSource, SavedBackup
from raftq.cli.inputs.options import CommonOptions
from raftq.cli.output import times
from raftq.client import AsyncClient, RaftqError
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.groups import GroupState
from raftq.protocol.values import BACKUP_DEADLINE_KEY, BACKUP_SHORTAGE_KEY, BackupShortage

_RETRY_SECONDS: Final = 300
_REQUEST_TIMEOUT: Final = "10s"


@dataclass(frozen=True)
class BackupSchedule:
    """Takes scheduled backups, and stores in the cluster when the next one is overdue."""

    root: Path
    source: BackupSource
    keep: int
    free_percent: int
    alert_after_seconds: float
    common: CommonOptions

    def repeat(self, interval_seconds: float) -> NoReturn:
        # A container's first process ignores SIGTERM by default. A run may end at any point.
        signal.signal(signal.SIGTERM, lambda _number, _frame: os._exit(0))
        while True:
            try:
                pause = interval_seconds - self.run(interval_seconds)
            except typer.Exit as error:
                if error.exit_code in (output.EXIT_INTERRUPTED, output.EXIT_USAGE):
                    raise
                pause = min(interval_seconds, _RETRY_SECONDS)
            output.notify(f"the next backup starts in {times.span(int(pause * 1_000))}")
            # A signal that arrives just before a sleep, or in another thread, does not end it.
            end = time.monotonic() + pause
            while (left := end - time.monotonic()) > 0:
                time.sleep(min(left, 1))

    def run(self, interval_seconds: float = 0) -> float:
        """Take a backup unless one is younger than the interval. Return the newest one's age."""
        cluster_ids = self.common.run(self._begin)
        with_short_timeout = CommonOptions(self.common.address, _REQUEST_TIMEOUT)
        directory = BackupDirectory(self.root)
        with directory.locked():
            ages = [backup.age_seconds for backup in directory.in_rotation(cluster_ids)]
            recent = [age for age in ages if age and 0 < age < interval_seconds]
            if not recent:
                path = directory.add(self.source, cluster_ids, self.keep)
                warning = self._leave_free(directory, SavedBackup.read(path))
                with_short_timeout.run(lambda client: _save_task_count(client, path))
                fields = {"directory": str(path)} | ({"warning": warning} if warning else {})
                output.print_result(fields, f"saved {path}", self.common.as_json)
                with_short_timeout.run(lambda client: self._report_shortage(client, warning))
        age = min(recent, default=0)
        with_short_timeout.run(lambda client: self._set_deadline(client, age))
        return age

    def _leave_free(self, directory: BackupDirectory, newest: SavedBackup) -> str:
        """Apply --free-percent, and return how the run fell short of its options, or ""."""
        if self.free_percent and not directory.leave_free(self.free_percent, newest):
            return (
                f"less than {self.free_percent}% of the disk of {self.root} is free, and deleting "
                "older backups would not be enough"
            )
        kept = len(directory.in_rotation(newest.cluster_ids))
        if directory.has_deleted_early and kept < self.keep:
            return f"backups were deleted to free space, so {self.root} has {kept} of {self.keep}"
        return ""

    async def _report_shortage(self, client: AsyncClient, warning: str) -> None:
        """Print a warning and store it for `raftq doctor`, or clear this directory's last one."""
        directory = _printable(os.path.abspath(self.root))
        if not warning:
            with suppress(RaftqError):  # The next run tries again.
                stored = (await client.values(BACKUP_SHORTAGE_KEY)).get(BACKUP_SHORTAGE_KEY, b"")
                if (shortage := BackupShortage.decode(stored)) and shortage.directory == directory:
                    await client.delete_values(BACKUP_SHORTAGE_KEY)
            return
        output.notify(f"warning: {warning}")
        value = msgspec.json.encode(BackupShortage(directory, _printable(warning)))
        try:
            await client.set_value(BACKUP_SHORTAGE_KEY, value, ttl=None)
        except RaftqError as error:
            output.notify(f"`raftq doctor` will not show this: {output.error_sentence(error)}")

    async def _begin(self, client: AsyncClient) -> list[str]:
        """Return the cluster ids of all groups. A schedule that never succeeds must alert too."""
        home = await client.cluster()
        await self._set_deadline(client, age_seconds=0, if_absent=True)
        extra = (await client.groups()).groups if client._directory.has_groups else []
        unretired = [group.cluster_id for group in extra if group.state is not GroupState.RETIRED]
        return [home.cluster_id, *unretired]

    async def _set_deadline(
        self, client: AsyncClient, age_seconds: float, if_absent: bool = False
    ) -> None:
        """Store the time until the backup alert fires, given the age of the newest backup."""
        if not self.alert_after_seconds:
            return
        left_ms = b"%d" % ((self.alert_after_seconds - age_seconds) * 1_000)
        try:
            await client.set_value(
                BACKUP_DEADLINE_KEY,
                left_ms,
                ttl=None,
                if_absent=if_absent,
                timeout=_REQUEST_TIMEOUT,
            )
        except RaftqError as error:  # The backup matters more than its alert.
            output.notify(f"the backup alert was not updated: {output.error_sentence(error)}")


def _printable(text: str) -> str:
    """Replace the bytes of a path that are not UTF-8."""
    return text.encode(errors="replace").decode()


async def _save_task_count(client: AsyncClient, backup: Path) -> None:
    """Save the number of unfinished tasks, so that `raftq backup list` need not load the backup."""
    with suppress(RaftqError, OSError):
        counts = [pair for queue in await client.queues() for pair in queue.counts.items()]
        unfinished = sum(count for state, count in counts if state not in FINISHED_STATES)
        (backup / TASK_COUNT_FILE).write_text(f"{unfinished}\n")
