"""Verify a backup and summarize its contents: `python -m raftq.node.verify FILE [--json]`.

The whole file is read, loaded as a node would load it, and checked. It is not modified.
"""

import argparse
import json
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from raftq.consensus.state_machine.payload_store import PayloadStore
from raftq.core.machine import Machine
from raftq.history import backup_file
from raftq.node.runtime import reexec_with_asserts
from raftq.protocol.errors import CorruptRecord, StorageError
from raftq.storage.backups import BackupMeta, read_backup
from raftq.storage.files import Files, RealFiles


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the report; return 1 if the backup is damaged or unreadable, else 0."""
    parser = argparse.ArgumentParser(prog="python -m raftq.node.verify", description=__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args(arguments)
    try:
        meta, machine = load_backup(RealFiles(), options.file)
        report = msgspec.structs.asdict(meta) | group_fields(machine)
        report["queues"] = queue_counts(machine)
        report |= history_report(options.file, meta)
    except (OSError, StorageError) as error:
        return fail(str(error))
    if "history_file" not in report and not options.json:
        report["history"] = "not included; a restore lacks earlier records and results on disk"
    print_fields(report, as_json=options.json)
    return 0


def fail(text: str, status: int = 1) -> int:
    print(f"raftq: {text}", file=sys.stderr)
    return status


def load_backup(files: Files, path: Path) -> tuple[BackupMeta, Machine]:
    """Return a backup's metadata and state machine, after checking its checksums and invariants.

    Raises:
        CorruptRecord: The backup is damaged.
        UnsupportedFormat: An incompatible version of raftq wrote it.
        OSError: It cannot be read.
    """
    if path.is_dir():
        raise IsADirectoryError(
            f"{path} is a directory; pass a file such as DIRECTORY/NAME/raftq.backup, with a name "
            "from `raftq backup list DIRECTORY`"
        )
    meta, chunks, index = read_backup(files, path)
    payloads = PayloadStore(_no_entry)
    machine = Machine.load(chunks, payloads)
    payloads.begin_with(index, machine.last_sequence)
    for _ in machine.dump_keyed():
        pass  # Reads every payload.
    try:
        machine.check_invariants()
    except AssertionError as error:
        raise _inconsistent(path, str(error)) from None
    actual = (machine.state_hash, machine.cluster_id)
    if actual != (meta.state_hash, meta.cluster_id):
        raise _inconsistent(
            path, f"it describes {meta.state_hash} of {meta.cluster_id} and holds {actual}"
        )
    return meta, machine


def history_report(backup: Path, meta: BackupMeta) -> dict[str, object]:
    """Check and summarize the history of a backup, if any, with the errors of `load_backup`."""
    path = backup_file.history_path(backup)
    if not path.exists():
        return {}
    header = backup_file.Header(meta.cluster_id, meta.index)
    return {"history_file": str(path), **backup_file.verify(path, header)}


def _no_entry(index: int) -> bytes:
    raise AssertionError(f"a backup has no log entry {index}")


def _inconsistent(path: Path, what: str) -> CorruptRecord:
    return CorruptRecord(f"{path} is inconsistent: {what}; use another backup", path=str(path))


def queue_counts(machine: Machine) -> dict[str, dict[str, int]]:
    """Return each queue's non-zero task counts by state."""
    return {
        name: {state: count for state, count in machine.queue(name).counts.items() if count}
        for name in machine.queues()
    }


def group_fields(machine: Machine) -> dict[str, object]:
    """Return which group of an installation a backup holds, and which others it lists."""
    groups = machine.groups
    if groups.number:
        return {"group": groups.number}
    return {"group": 0, "extra_groups": groups.live} if groups.extra else {}


def print_fields(report: Mapping[str, object], *, as_json: bool) -> None:
    """Print a report as JSON, or as one line per field and per queue."""
    if as_json:
        print(json.dumps(report))
        return
    width = max(len(name) for name in report)
    for name, value in report.items():
        if isinstance(value, dict):
            for queue, counts in msgspec.convert(value, dict[str, dict[str, int]]).items():
                words = ", ".join(f"{count} {state}" for state, count in counts.items())
                print(f"{'queue':<{width}}  {queue}: {words or 'empty'}")
        else:
            print(f"{name:<{width}}  {value}")


if __name__ == "__main__":
    reexec_with_asserts("raftq.node.verify")
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Exit quietly if the reader stops, like `head`.
    sys.exit(main())
