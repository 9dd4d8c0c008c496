"""Create a backup from a surviving node after a majority of the cluster is permanently lost.

`python -m raftq.node.recover DIR [FILE] [--yes-lose-data] [--json]`

The data directory of the stopped node is not modified. Without FILE, only a report is printed, for
comparing survivors. With FILE, everything in the node's log is written to a backup, from which
`raftq restore` creates a new cluster. See docs/operating/backup.md.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path

from raftq.consensus.state_machine.offline import OfflineState, replay_directory
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.node.runtime import reexec_with_asserts
from raftq.node.verify import fail, print_fields, queue_counts
from raftq.protocol.errors import NotReady, StorageError
from raftq.storage.backups import BackupMeta, write_backup
from raftq.storage.data_dir import IDENTITY_NAME, Identity, locked_directory, read_identity
from raftq.storage.divergence_marker import DivergenceMarker
from raftq.storage.files import Files, RealFiles, read_file

WARNING = """\
This cannot be undone once the new cluster has served a client:
- Writes that were acknowledged are LOST if they had not reached this node. It has everything up to
  the last index above, and cannot know what others had beyond it.
- Requests that failed, or whose outcome was unknown, may turn out to have happened.
- Tasks that were running, or were finished after the last index, run again.
- The lost nodes must never come back: their data belongs to the old cluster and is rejected."""


def recover(files: Files, identity: Identity, state: OfflineState, file: Path) -> BackupMeta:
    """Back up the replayed state. Raises NotReady if the node never belonged to a cluster."""
    if state.machine.cluster_id is None:
        raise NotReady("this node never belonged to a working cluster, so it has no data")
    meta = BackupMeta(
        index=state.index,
        term=state.term,
        state_hash=state.machine.state_hash,
        cluster_id=state.machine.cluster_id,
        node=identity.node_id,
        taken_at_ms=time.time_ns() // 1_000_000,
        raftq_version=version("raftq"),
        is_recovered=True,
    )
    machine = state.machine
    write_backup(files, file, meta, dump_chunks(machine), machine.format_version)
    return meta


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    files, path = RealFiles(), options.data_dir
    try:
        identity = read_identity(path / IDENTITY_NAME, read_file(files, path / IDENTITY_NAME))
        with locked_directory(path):  # Held throughout, because payloads are read lazily.
            state = replay_directory(files, path)
            print_fields(_summary(identity, state), as_json=options.json)
            if (reason := DivergenceMarker(files, path).read()) is not None:
                print(f"WARNING: this node has diverged: {reason}.", file=sys.stderr)
                print("Recover from another survivor if there is one.", file=sys.stderr)
            if options.file is None:
                return 0
            if options.file.exists():
                return fail(f"{options.file} exists; name a new file")
            print(WARNING, file=sys.stderr)
            if not options.yes_lose_data and not _is_confirmed(identity.node_id):
                return fail("not confirmed; nothing was written")
            recover(files, identity, state, options.file)
    except (OSError, StorageError, NotReady) as error:
        return fail(str(error))
    print(f"written: {options.file}; `raftq restore` creates a cluster from it", file=sys.stderr)
    return 0


def _is_confirmed(node: str) -> bool:
    print(f"To continue, type the id of this node ({node}): ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip() == node


def _summary(identity: Identity, state: OfflineState) -> dict[str, object]:
    return {
        "node": identity.node_id,
        "cluster_id": state.machine.cluster_id,
        "last_term": state.term,
        "last_index": state.index,
        "snapshot_index": state.snapshot_index,
        "state_hash": state.machine.state_hash,
        "queues": queue_counts(state.machine),
    }


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m raftq.node.recover", description=__doc__, allow_abbrev=False
    )
    parser.add_argument("data_dir", type=Path)
    parser.add_argument("file", type=Path, nargs="?")
    parser.add_argument("--yes-lose-data", action="store_true")
    parser.add_argument("--json", action="store_true")
    return parser


if __name__ == "__main__":
    reexec_with_asserts("raftq.node.recover")
    sys.exit(main())
