"""Restore a backup into the empty data directories of a new cluster.

`python -m raftq.node.restore FILE --cluster … (--node-id ID --data-dir DIR | --node ID=DIR …)`

The new cluster has its own id, so its nodes never connect to the old cluster. Every node must be
restored with that id before any is started. See docs/decisions/membership.md.
"""

import argparse
import re
import secrets
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, cast

import msgspec

from raftq.common.addresses import Address, address_text
from raftq.common.paths import expand_home
from raftq.consensus.state_machine.offline import FIRST_TERM, first_snapshot
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.core.machine import Machine
from raftq.history import backup_file
from raftq.node.runtime import reexec_with_asserts
from raftq.node.settings import BadSetting, parse_members
from raftq.node.verify import fail, group_fields, history_report, load_backup, print_fields
from raftq.protocol.diagnosis import RESTORE_EFFECT
from raftq.protocol.errors import StorageError
from raftq.storage.backups import BackupMeta
from raftq.storage.data_dir import (
    HISTORY_NAME,
    SNAPSHOTS_NAME,
    VOTE_NAME,
    filled_directory,
    new_identity,
)
from raftq.storage.files import Files, RealFiles
from raftq.storage.snapshots import SnapshotStore
from raftq.storage.vote import VoteFile

EXIT_USAGE: Final = 2
_INDEXES_SKIPPED: Final = 2**32
_ENTRIES_PER_SECOND_MAX: Final = 2**16
"""Far more than a cluster commits. Indexes stay below 2^53, so JSON readers keep every digit."""


class RestoreError(Exception):
    """The command line is invalid."""


def restore(
    files: Files,
    meta: BackupMeta,
    machine: Machine,
    directories: Mapping[str, Path],
    cluster: Mapping[str, Address],
    cluster_id: str,
    history: Path | None = None,
    *,
    keeps_groups: bool = True,
) -> None:
    """Write a backup's state to `directories`, which maps some of the new members to empty paths.

    `cluster` has the peer addresses of all members, and `cluster_id` must be the same for all.
    `history` is the backup's history file, which has been verified. Without `keeps_groups`, a home
    group no longer lists its extra groups. The queues of an extra group are paused until it
    receives the home group's settings.

    Raises:
        UnsupportedFormat: A directory is not empty.
        DataDirLocked: A node is using a directory.
        OSError: A write failed. Empty the partly written directory before retrying.
    """
    machine.begin_new_cluster(cluster_id, keeps_groups=keeps_groups)
    machine.drop_copied_settings()
    snapshot = first_snapshot(machine, first_index(meta.index, cluster_id), cluster)
    addresses = {node: address_text(address) for node, address in cluster.items()}
    for node, directory in directories.items():
        identity = msgspec.structs.replace(new_identity(node, addresses), cluster_id=cluster_id)
        with filled_directory(files, directory, identity):
            store = SnapshotStore(files, directory / SNAPSHOTS_NAME)
            store.write(snapshot, dump_chunks(machine), machine.format_version)
            VoteFile.open(files, directory / VOTE_NAME).store(FIRST_TERM, None)
            if history is not None:
                header = backup_file.Header(meta.cluster_id, meta.index)
                target, now_ms = directory / HISTORY_NAME, machine.wall_now_ms
                backup_file.restore(history, header, target, snapshot.last_index, now_ms)


def new_cluster_id(now_seconds: float) -> str:
    """Return a random cluster id that starts with the time of the restore."""
    return f"{int(now_seconds):08x}{secrets.token_hex(12)}"


def first_index(backup_index: int, cluster_id: str) -> int:
    """Return the log index at which a restored cluster starts.

    Clients keep indexes of the old cluster, which continued after the backup, and use them to wait
    for values, to read and to resume events. Every new index must be greater than those. The time
    in the cluster id, which is the same for all nodes, also puts a second restore of one backup
    above the first. By `limits.RESTORED_INDEX_MIN`, clients recognize a restored cluster.
    """
    restored_at_seconds = int(cluster_id[:8], 16)
    return max(backup_index + _INDEXES_SKIPPED, restored_at_seconds * _ENTRIES_PER_SECOND_MAX)


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    try:
        cluster = _cluster(options.cluster)
        directories = _directories(options, cluster)
        meta, machine = load_backup(RealFiles(), options.file)
        cluster_id = _cluster_id(options.cluster_id, meta)
        history = {} if options.no_history else _verified_history(options.file, meta)
        history_file = backup_file.history_path(options.file) if history else None
        restore(
            RealFiles(),
            meta,
            machine,
            directories,
            cluster,
            cluster_id,
            history_file,
            keeps_groups=not options.no_groups,
        )
    except RestoreError as error:
        return fail(str(error), EXIT_USAGE)
    except (OSError, StorageError) as error:
        return fail(str(error))
    summary: dict[str, object] = {
        "cluster_id": cluster_id,
        "index": meta.index,
        "state_hash": machine.state_hash,
        "restored": ", ".join(f"{node}={directory}" for node, directory in directories.items()),
        **group_fields(machine),
        **history,
    }
    if not history and not options.json:
        summary["history"] = "not restored; earlier records and results on disk are missing"
    print_fields(summary, as_json=options.json)
    if not options.json:
        missing = [node for node in cluster if node not in directories]
        print(*_next_steps(options, missing, summary), sep="\n")
    return 0


def _verified_history(backup: Path, meta: BackupMeta) -> dict[str, object]:
    try:
        return history_report(backup, meta)
    except StorageError as error:
        raise StorageError(f"{error.message}; --no-history restores without it") from None


def _next_steps(
    options: argparse.Namespace, missing: Sequence[str], summary: Mapping[str, object]
) -> list[str]:
    lines = ["", f"Note that {RESTORE_EFFECT}."]
    if missing:
        lines.append("Restore the other nodes, each on its own machine, before you start any node:")
    for node in missing:
        lines.append(
            f"    raftq restore {options.file} --cluster-id {summary['cluster_id']} "
            f"--cluster {options.cluster} --node-id {node} --data-dir DIR"
            + (" --no-history" if options.no_history else "")
            + (" --no-groups" if options.no_groups else "")
        )
    lines += [
        "`raftq inspect DIR` should show the state hash above for each directory's snapshot.",
        "Then start raftqd on every node as usual. `raftq cluster status` shows the same hash",
        "until the state changes. Tasks that became due since the backup are ready immediately.",
    ]
    if "group" in summary:
        which = "this group" if summary["group"] else "each extra group"
        lines.append(f"Finally, run `raftq group add ADDRESSES --force` for {which}.")
    if summary.get("group"):
        lines.append("Its queues are paused until a worker or that command copies their settings.")
    if summary.get("extra_groups"):
        lines += [
            "Clients and workers of this cluster will act on the real extra groups. If this is",
            "only a drill, empty the directories and restore again with --no-groups.",
        ]
    return lines


def _cluster(text: str) -> dict[str, Address]:
    try:
        return parse_members(text)
    except BadSetting as error:
        raise RestoreError(f"--cluster is {text!r}; expected {error}") from None


def _directories(options: argparse.Namespace, cluster: Mapping[str, Address]) -> dict[str, Path]:
    """Return the data directory of each node to restore on this machine."""
    pairs: list[tuple[str, str]] = []
    if options.node_id is not None or options.data_dir is not None:
        if options.node_id is None or options.data_dir is None:
            raise RestoreError("--node-id and --data-dir must be used together")
        pairs.append((options.node_id, options.data_dir))
    for text in cast("list[str]", options.node or []):
        node, _, directory = text.partition("=")
        pairs.append((node, directory))
    directories = {node: expand_home(directory) for node, directory in pairs if directory}
    # A repeated node, a repeated directory and a missing one all leave too few directories.
    if not pairs or len(set(directories.values())) != len(pairs):
        raise RestoreError(
            "name each node once with its own directory: --node-id ID --data-dir DIR, or "
            "--node ID=DIR for each"
        )
    unknown = [node for node in directories if node not in cluster]
    if unknown:
        raise RestoreError(f"{unknown[0]!r} is not in --cluster, which has {', '.join(cluster)}")
    return directories


def _cluster_id(given: str | None, meta: BackupMeta) -> str:
    if given is None:
        return new_cluster_id(time.time())
    if not re.fullmatch("[0-9a-f]{32}", given):
        raise RestoreError(f"--cluster-id is {given!r}; it must be the 32 hex digits of a restore")
    if given == meta.cluster_id:
        raise RestoreError(
            "--cluster-id is the id of the old cluster; omit it for the first node, and "
            "pass the printed id for the others"
        )
    return given


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m raftq.node.restore", description=__doc__, allow_abbrev=False
    )
    parser.add_argument("file", type=Path)
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--node-id")
    parser.add_argument("--data-dir")
    parser.add_argument("--node", action="append")
    parser.add_argument("--cluster-id")
    parser.add_argument("--no-history", action="store_true")
    parser.add_argument("--no-groups", action="store_true")
    parser.add_argument("--json", action="store_true")
    return parser


if __name__ == "__main__":
    reexec_with_asserts("raftq.node.restore")
    sys.exit(main())
