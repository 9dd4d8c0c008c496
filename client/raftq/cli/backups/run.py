"""One backup of all Raft groups, and of their histories if those are wanted.

Only the state of the first group is essential. If any other part fails, the rest is still saved.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, cast

import typer

from raftq.cli import output
from raftq.cli.backups import download
from raftq.cli.backups.download import Sources
from raftq.cli.checks.survey import survey
from raftq.cli.inputs.options import GroupOptions
from raftq.client import AsyncClient, Consistency
from raftq.client.arguments.times import seconds
from raftq.common.directories import sync_directory
from raftq.protocol.errors import StorageError
from raftq.protocol.replies import ClusterStatus
from raftq.storage.backups import BACKUP
from raftq.storage.files import RealFiles

_WITHOUT_HISTORY: Final = (
    "not included: without --history, a restore loses the records of finished tasks, evicted "
    "outcomes, and the results of Celery and Dramatiq that moved to disk"
)
_FATAL_STATUSES: Final = (output.EXIT_INTERRUPTED, output.EXIT_USAGE)


@dataclass(frozen=True)
class BackupRun:
    common: GroupOptions
    http: str
    consistency: Consistency
    overwrite: bool
    with_history: bool
    is_in_directory: bool
    """Whether a `BackupDirectory` prints the result and marks an incomplete backup."""

    def save(self, file: Path) -> list[typer.Exit]:
        """Save the group of --group, or else each in its own file, or exit with an error.

        Return the failures of the parts that are missing, which have been printed.
        """
        failures: list[typer.Exit] = []
        summary = self._save_group(file, self.common.group, failures)
        # The other groups stay together with an incomplete first file, and replace only their like.
        saved = Path(str(summary["file"]))
        extra_summaries: list[dict[str, object]] = []
        for number in self._extra_groups(summary):
            target = saved.with_name(f"{saved.name}.group{number}")
            try:
                extra_summaries.append(self._save_extra(target, number, failures, saved != file))
            except typer.Exit as error:
                if error.exit_code == output.EXIT_INTERRUPTED:
                    raise
                failures.append(error)
                advice = f"; `raftq backup take {target} --group {number}` saves it alone"
                output.notify(
                    f"raftq: group {number} was NOT saved{'' if self.is_in_directory else advice}"
                )
        if self.common.as_json and not self.is_in_directory:
            groups = {"groups": extra_summaries} if self._extra_groups(summary) else {}
            output.print_json(summary | groups)
        return failures

    def measure(self) -> int:
        """Return the size of a complete backup, or exit with an error if a part is unavailable.

        This downloads everything, and writes nothing.
        """
        size_bytes, metadata = self._measure_group(self.common.group)
        return size_bytes + sum(self._measure_group(x)[0] for x in self._extra_groups(metadata))

    def _extra_groups(self, metadata: Mapping[str, object]) -> list[int]:
        if self.common.group is not None:
            return []
        return cast("list[int]", metadata.get("extra_groups", []))

    @property
    def _prints_fields(self) -> bool:
        return not self.common.as_json and not self.is_in_directory

    def _save_extra(
        self, file: Path, number: int, failures: list[typer.Exit], is_marked: bool
    ) -> dict[str, object]:
        if self.http:
            text = "--http names one node, which holds only its own group"
            output.abort(text, "omit it, or pass --group 0", output.EXIT_FAILED)
        if self._prints_fields:
            print()  # A blank line separates the summaries of the groups.
        return {"group": number, **self._save_group(file, number, failures, is_marked)}

    def _save_group(
        self, file: Path, group: int | None, failures: list[typer.Exit], is_marked: bool = False
    ) -> dict[str, object]:
        """Save one group and return the summary, or exit with an error.

        A failure of its history is added to `failures`. The file is then marked as incomplete,
        unless its name `is_marked` already.
        """
        for path in (file, _history_of(file)) if self.with_history else (file,):
            if path.exists() and not (self.overwrite or is_marked):
                output.abort(f"{path} exists; choose another file or pass --overwrite")
        address, timeout = self.common.address, seconds(self.common.timeout)
        deadline = time.monotonic() + timeout

        def add_history(metadata: dict[str, object]) -> dict[str, object]:
            if not self.with_history:
                return {}
            from raftq.cli.backups.history_download import download_history

            try:
                return download_history(file, metadata, address, deadline - time.monotonic(), group)
            except typer.Exit as error:
                if error.exit_code in _FATAL_STATUSES:
                    raise
                failures.append(error)
            if is_marked or self.is_in_directory:
                return {"is_incomplete": True}
            return {"is_incomplete": True, "file": str(_incomplete(file, metadata["cluster_id"]))}

        summary = download.download(
            file, lambda: self._sources(group), self.consistency, timeout, address, add_history
        )
        saved = Path(str(summary["file"]))
        if "history_file" not in summary and (self.overwrite or self.with_history):
            # It belonged to the backup that was replaced, so a restore would reject it.
            _history_of(saved).unlink(missing_ok=True)
            sync_directory(saved.parent)
        if self._prints_fields:
            note = {} if self.with_history else {"history": _WITHOUT_HISTORY}
            output.print_fields(summary | note)
        if "is_incomplete" in summary and not self.is_in_directory:
            output.notify(
                f"raftq: the backup is incomplete, and was kept as {saved}\n"
                "  it can be restored, but lacks what is only in the history"
            )
        return summary

    def _measure_group(self, group: int | None) -> tuple[int, dict[str, object]]:
        address, timeout = self.common.address, seconds(self.common.timeout)
        deadline = time.monotonic() + timeout
        metadata = download.measure(
            lambda: self._sources(group), self.consistency, timeout, address
        )
        size_bytes = cast("int", metadata["bytes"])
        if self.with_history:
            from raftq.cli.backups.history_download import measure_history

            index = cast("int", metadata["index"])
            size_bytes += measure_history(index, address, deadline - time.monotonic(), group)
        return size_bytes, metadata

    def _sources(self, group: int | None) -> Sources:
        if self.http:
            return Sources([self.http])

        async def status(client: AsyncClient) -> ClusterStatus:
            cluster = await client.cluster()
            has_groups = group is not None or client._directory.has_groups
            if has_groups and self.consistency is Consistency.LINEARIZABLE:
                await client.groups()  # This fails early if the group has lost its majority.
            return cluster

        cluster = replace(self.common, group=group).run(status)
        natives = [node.native_address for node in cluster.nodes if node.native_address]
        answers, _ = output.run(lambda: survey(self.common.address, natives, cluster.cluster_id))
        responsive = {answer.node for answer in answers}  # A frozen node still counts as reachable.
        # Prefer followers, to keep the load off the leader.
        nodes = sorted(cluster.nodes, key=lambda x: (x.id not in responsive, x.role != "follower"))
        advertised = [node.http_address for node in nodes if node.reachable and node.http_address]
        return Sources(advertised, cluster.cluster_id)


def _history_of(file: Path) -> Path:
    return file.parent / f"{file.name}.history"


def _incomplete(file: Path, cluster_id: object) -> Path:
    """Return the name for an incomplete backup, which replaces only one of the same cluster."""
    path = file.with_name(f"{file.name}.incomplete")
    if not path.exists():
        return path
    with suppress(OSError, StorageError):
        if BACKUP.decode_meta(path, next(BACKUP.read(RealFiles(), path))).cluster_id == cluster_id:
            return path
    return file.with_name(f"{file.name}.{cluster_id}.incomplete")
