"""A directory of backups, each in a subdirectory that is named after its time, and its schedule.

A backup is written in `running`, and moved back there to be deleted, so a killed run never leaves a
partial backup under a final name.
"""

import errno
import fcntl
import os
import shutil
import signal
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

import typer

from raftq.cli import output, times
from raftq.cli.backup_download import OutOfSpace
from raftq.cli.options import CommonOptions
from raftq.client import AsyncClient, RaftqError
from raftq.common.directories import sync_directory
from raftq.protocol.errors import StorageError
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.groups import GroupState
from raftq.protocol.values import BACKUP_DEADLINE_KEY
from raftq.storage.backups import BACKUP, BackupMeta
from raftq.storage.files import RealFiles

_NAME_FORMAT: Final = "%Y-%m-%dT%H%M%SZ"
_HOME_FILE: Final = "raftq.backup"
_TASK_COUNT_FILE: Final = "unfinished-tasks"
_RETRY_SECONDS: Final = 300
_REQUEST_TIMEOUT: Final = "10s"


class SavedBackup(NamedTuple):
    path: Path
    groups: list[BackupMeta]
    """The metadata of each group, starting with the home group. Empty if any is unreadable."""

    @classmethod
    def read(cls, path: Path) -> "SavedBackup":
        try:
            first = {x: next(BACKUP.read(RealFiles(), x)) for x in _group_files(path)}
            return cls(path, [BACKUP.decode_meta(file, record) for file, record in first.items()])
        except (OSError, StorageError):
            return cls(path, [])

    @property
    def cluster_ids(self) -> list[str]:
        return [group.cluster_id for group in self.groups]

    @property
    def size_bytes(self) -> int:
        return sum(file.lstat().st_size for file in self.path.glob("*"))

    @property
    def task_count(self) -> int | None:
        with suppress(OSError, ValueError):
            return int((self.path / _TASK_COUNT_FILE).read_text())
        return None

    @property
    def age_seconds(self) -> float | None:
        """The age according to its name, or None if it is incomplete or was renamed."""
        with suppress(ValueError):
            named = datetime.strptime(self.path.name, _NAME_FORMAT).replace(tzinfo=UTC)
            return time.time() - named.timestamp()
        return None

    def belongs_to(self, cluster_ids: list[str]) -> bool:
        return bool(self.groups) and set(self.cluster_ids) <= set(cluster_ids)

    def is_intact(self) -> bool:
        """Return whether every record of every Raft group's file can be read without an error."""
        with suppress(OSError, StorageError):
            for file in _group_files(self.path):
                BACKUP.verify(RealFiles(), file)
            return True
        return False


def _group_files(path: Path) -> list[Path]:
    return [path / _HOME_FILE, *sorted(path.glob(f"{_HOME_FILE}.group*[0-9]"))]


class BackupDirectory:
    def __init__(self, root: Path) -> None:
        self._root = root
        self._running = root / "running"

    def backups(self) -> list[SavedBackup]:
        paths = {file.parent for file in self._root.glob(f"*/{_HOME_FILE}*")} - {self._running}
        return [SavedBackup.read(path) for path in sorted(paths)]

    def in_rotation(self, cluster_ids: list[str]) -> list[SavedBackup]:
        """Return the complete backups of these clusters, newest first.

        Symlinked and renamed backups (whose names give no age) are omitted, so they are never
        deleted. The order is that of the log indexes, because the clock may have jumped.
        """
        dated = [x for x in self.backups() if x.age_seconds is not None and not x.path.is_symlink()]
        own = [backup for backup in dated if backup.belongs_to(cluster_ids)]
        return sorted(
            own, key=lambda x: ([group.index for group in x.groups], x.path), reverse=True
        )

    @contextmanager
    def locked(self) -> Generator[None]:
        """Exclude other runs, and exit with an error if the block cannot write the directory."""
        try:
            self._root.mkdir(parents=True, exist_ok=True)
            with (self._root / "lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                yield
        except BlockingIOError:
            output.abort(f"another backup is being written to {self._root}", "", output.EXIT_FAILED)
        except OSError as error:
            output.abort(f"{self._root} cannot be written: {error}", code=output.EXIT_FAILED)

    def add(self, save: Callable[[Path], int], cluster_ids: list[str], keep: int) -> Path:
        """Add a backup and delete the oldest ones, or exit with an error. This needs the lock.

        `save` writes all groups, and returns a nonzero exit status if an extra group failed. The
        files of the others then stay in `incomplete` until a later run saves something.
        """
        started = datetime.now(UTC)
        while (path := self._root / started.strftime(_NAME_FORMAT)).exists():
            started += timedelta(seconds=1)
        status = self._write(save, cluster_ids)
        if not status:  # The cluster may have been replaced since it reported its ids.
            cluster_ids = SavedBackup.read(self._running).cluster_ids
        surplus = self.in_rotation(cluster_ids)[keep - 1 :]
        incomplete = self._root / "incomplete"
        if SavedBackup.read(incomplete).belongs_to(cluster_ids):
            shutil.rmtree(incomplete)
        elif incomplete.exists():
            incomplete.rename(f"{incomplete}-before-{path.name}")
        self._running.rename(incomplete if status else path)
        sync_directory(self._root)
        if status:
            output.abort(f"the other groups were saved in {incomplete}", code=status)
        for backup in surplus:
            self._delete(backup)
        return path

    def leave_free(self, percent: int, newest: SavedBackup) -> None:
        """Delete the oldest backups until `percent` of the disk stays free during the next one."""
        disk = shutil.disk_usage(self._root)
        missing_bytes = disk.total * percent // 100 + newest.size_bytes - disk.free
        older = [backup for backup in self.in_rotation(newest.cluster_ids) if backup != newest]
        self._delete_oldest(older, missing_bytes)

    def _write(self, save: Callable[[Path], int], cluster_ids: list[str]) -> int:
        while True:
            self._clear_running()
            try:
                self._running.mkdir()
                return save(self._running / _HOME_FILE)
            except (typer.Exit, OSError) as error:
                self._clear_running()
                cause = error.__cause__ or error
                if getattr(cause, "errno", None) not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                self._free(cause.missing_bytes if isinstance(cause, OutOfSpace) else 1, cluster_ids)

    def _free(self, missing_bytes: int, cluster_ids: list[str]) -> None:
        """Delete the oldest backups if that frees enough space, but never the last intact one."""
        own = self.in_rotation(cluster_ids)
        last_good = next(filter(SavedBackup.is_intact, own), None)
        spare = [backup for backup in own if backup is not (last_good or own[0])]
        if sum(backup.size_bytes for backup in spare) < missing_bytes:
            text = f"{self._root} is full, and deleting this cluster's older backups is not enough"
            advice = f"enlarge it, or delete backups that `raftq backup list {self._root}` shows"
            output.abort(text, advice, output.EXIT_FAILED)
        self._delete_oldest(spare, missing_bytes)

    def _delete_oldest(self, spare: list[SavedBackup], missing_bytes: int) -> None:
        while spare and missing_bytes > 0:
            missing_bytes -= (oldest := spare.pop()).size_bytes
            self._delete(oldest)
            output.notify(f"deleted {oldest.path} to free space")

    def _delete(self, backup: SavedBackup) -> None:
        backup.path.rename(self._running)
        self._clear_running()

    def _clear_running(self) -> None:
        if self._running.exists():
            shutil.rmtree(self._running)


@dataclass(frozen=True)
class BackupSchedule:
    """Takes scheduled backups, and stores in the cluster when the next one is overdue."""

    root: Path
    save: Callable[[Path], int]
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
            time.sleep(pause)

    def run(self, interval_seconds: float = 0) -> float:
        """Take a backup unless one is younger than the interval. Return the newest one's age."""
        cluster_ids = self.common.run(self._begin)
        with_short_timeout = CommonOptions(self.common.address, _REQUEST_TIMEOUT)
        directory = BackupDirectory(self.root)
        with directory.locked():
            ages = [backup.age_seconds for backup in directory.in_rotation(cluster_ids)]
            recent = [age for age in ages if age and 0 < age < interval_seconds]
            if not recent:
                path = directory.add(self.save, cluster_ids, self.keep)
                if self.free_percent:
                    directory.leave_free(self.free_percent, SavedBackup.read(path))
                with_short_timeout.run(lambda client: _save_task_count(client, path))
                output.print_result({"directory": str(path)}, f"saved {path}", self.common.as_json)
        age = min(recent, default=0)
        with_short_timeout.run(lambda client: self._set_deadline(client, age))
        return age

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


async def _save_task_count(client: AsyncClient, backup: Path) -> None:
    """Save the number of unfinished tasks, so that `raftq backup list` need not load the backup."""
    with suppress(RaftqError, OSError):
        counts = [pair for queue in await client.queues() for pair in queue.counts.items()]
        unfinished = sum(count for state, count in counts if state not in FINISHED_STATES)
        (backup / _TASK_COUNT_FILE).write_text(f"{unfinished}\n")
