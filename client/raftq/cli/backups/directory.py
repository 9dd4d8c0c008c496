"""A directory of backups, each in a subdirectory that is named after its time.

A backup is written in `running`, and moved back there to be deleted, so a killed run never leaves a
partial backup under a final name.
"""

import errno
import fcntl
import os
import shutil
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import typer

from raftq.cli import output
from raftq.cli.backups.download import usable_bytes
from raftq.common.directories import create_directory, sync_directory
from raftq.protocol.errors import StorageError
from raftq.storage.backups import BACKUP, BackupMeta
from raftq.storage.files import RealFiles

_NAME_FORMAT: Final = "%Y-%m-%dT%H%M%SZ"
_HOME_FILE: Final = "raftq.backup"
_INCOMPLETE: Final = "incomplete"
TASK_COUNT_FILE: Final = "unfinished-tasks"


class BackupSource(Protocol):
    """What a directory needs of a `BackupRun`, which describes these methods."""

    def save(self, file: Path) -> list[typer.Exit]: ...

    def measure(self) -> int: ...


class SavedBackup(NamedTuple):
    path: Path
    groups: list[BackupMeta]
    """The metadata of each group, starting with the home group. Empty if any is unreadable."""

    @classmethod
    def read(cls, path: Path) -> SavedBackup:
        try:
            first = {x: next(BACKUP.read(RealFiles(), x)) for x in _group_files(path)}
            return cls(path, [BACKUP.decode_meta(file, record) for file, record in first.items()])
        except OSError, StorageError:
            return cls(path, [])

    @property
    def cluster_ids(self) -> list[str]:
        return [group.cluster_id for group in self.groups]

    @property
    def size_bytes(self) -> int:
        return sum(file.lstat().st_size for file in self.path.glob("*"))

    @property
    def is_incomplete(self) -> bool:
        """Whether the run that wrote it failed to save a group or a history."""
        return self.path.name.partition("-before-")[0] == _INCOMPLETE

    @property
    def has_history(self) -> bool:
        return all(Path(f"{file}.history").exists() for file in _group_files(self.path))

    @property
    def task_count(self) -> int | None:
        with suppress(OSError, ValueError):
            return int((self.path / TASK_COUNT_FILE).read_text())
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


def _is_out_of_space(error: BaseException) -> bool:
    return getattr(error.__cause__ or error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)


class BackupDirectory:
    def __init__(self, root: Path) -> None:
        self._root = root
        self._running = root / "running"
        self.has_deleted_early = False
        """Whether a complete backup was deleted to free space."""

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
            create_directory(self._root)
            with (self._root / "lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                yield
        except BlockingIOError:
            output.abort(f"another backup is being written to {self._root}", "", output.EXIT_FAILED)
        except OSError as error:
            output.abort(f"{self._root} cannot be written: {error}", code=output.EXIT_FAILED)

    def add(self, source: BackupSource, cluster_ids: list[str], keep: int) -> Path:
        """Add a backup and delete the oldest ones, or exit with an error. This needs the lock.

        If a history or an extra group fails, the rest stays in `incomplete` until a later backup
        has all of its groups.
        """
        started = datetime.now(UTC)
        while (path := self._root / started.strftime(_NAME_FORMAT)).exists():
            started += timedelta(seconds=1)
        failures = self._write(source, cluster_ids)
        # The cluster may have been replaced since it reported its ids.
        cluster_ids = SavedBackup.read(self._running).cluster_ids
        surplus = [] if failures else self.in_rotation(cluster_ids)[keep - 1 :]
        incomplete = self._root / _INCOMPLETE
        if failures and incomplete.exists():
            while (aside := Path(f"{incomplete}-before-{started:{_NAME_FORMAT}}")).exists():
                started += timedelta(seconds=1)
            incomplete.rename(aside)
        surplus += self._incomplete(cluster_ids)
        self._running.rename(incomplete if failures else path)
        sync_directory(self._root)
        for backup in surplus:
            self._delete(backup)
        if failures:
            text = f"the backup is incomplete, and was kept in {incomplete}"
            advice = "it can be restored, but neither counts for --keep nor ends the alert"
            output.abort(text, advice, failures[-1].exit_code)
        return path

    def leave_free(self, percent: int, newest: SavedBackup) -> bool:
        """Delete the oldest backups if that leaves `percent` of the disk free. Return if it is.

        If they are enough for it, that much also stays free while the next backup is written.
        """
        disk = shutil.disk_usage(self._root)
        missing_bytes = disk.total * percent // 100 - disk.free
        older = [backup for backup in self.in_rotation(newest.cluster_ids) if backup != newest]
        goals = missing_bytes + newest.size_bytes, missing_bytes
        return any(self._free(older, goal_bytes) for goal_bytes in goals)

    def _incomplete(self, cluster_ids: list[str]) -> list[SavedBackup]:
        """Return the incomplete backups that a backup of these clusters replaces."""
        marked = [x for x in self.backups() if x.is_incomplete and not x.path.is_symlink()]
        return [backup for backup in marked if backup.belongs_to(cluster_ids)]

    def _write(self, source: BackupSource, cluster_ids: list[str]) -> list[typer.Exit]:
        """Write a backup to `running`, and return the failures of the parts that it lacks."""
        while True:
            self._clear_running()
            try:
                self._running.mkdir()
                failures = source.save(self._running / _HOME_FILE)
            except (typer.Exit, OSError) as error:
                self._clear_running()
                if not _is_out_of_space(error):
                    raise
                if not self._make_space(source, cluster_ids):
                    raise typer.Exit(output.EXIT_FAILED) from None
            else:
                is_short = any(map(_is_out_of_space, failures))
                if not (is_short and self._make_space(source, cluster_ids)):
                    return failures

    def _make_space(self, source: BackupSource, cluster_ids: list[str]) -> bool:
        """Delete the oldest backups if a complete one then fits, but never the last intact one."""
        try:
            needed_bytes = source.measure()
        except typer.Exit as error:
            if error.exit_code == output.EXIT_INTERRUPTED:
                raise
            output.notify(
                f"raftq: {self._root} is full; only a complete backup may displace others"
            )
            return False
        descriptor = os.open(self._root, os.O_RDONLY)
        try:
            free_bytes = usable_bytes(descriptor) + SavedBackup(self._running, []).size_bytes
        finally:
            os.close(descriptor)
        # The free space does not show a quota, so the backup may fail although none is missing.
        if self._free(self._spare(cluster_ids), max(needed_bytes - free_bytes, 1)):
            return True
        output.notify(
            f"raftq: {self._root} is full, and deleting this cluster's older backups is not enough"
            f"\n  enlarge it, or delete backups that `raftq backup list {self._root}` shows"
        )
        return False

    def _spare(self, cluster_ids: list[str]) -> list[SavedBackup]:
        """Return the backups that may be deleted before the next one exists, the best first."""
        own = self.in_rotation(cluster_ids)
        if not own:
            return []
        protected = next(filter(SavedBackup.is_intact, own), own[0])
        others = [backup for backup in own if backup is not protected]
        return others + self._incomplete(protected.cluster_ids)

    def _free(self, spare: list[SavedBackup], missing_bytes: int) -> bool:
        """Delete from the end of `spare` until enough is freed, or else nothing. Return which."""
        if sum(backup.size_bytes for backup in spare) < missing_bytes:
            return False
        for backup in reversed(spare):
            if missing_bytes <= 0:
                break
            missing_bytes -= backup.size_bytes
            self._delete(backup)
            self.has_deleted_early |= not backup.is_incomplete
            output.notify(f"deleted {backup.path} to free space")
        return True

    def _delete(self, backup: SavedBackup) -> None:
        self._clear_running()
        backup.path.rename(self._running)
        sync_directory(self._root)  # A power loss must not leave a part of it under its name.
        self._clear_running()

    def _clear_running(self) -> None:
        if self._running.exists():
            shutil.rmtree(self._running)
