"""Reads the final state of a stopped node from its data directory."""

from pathlib import Path

from google_crc32c import value as crc32c

from raftq.consensus.state_machine.offline import replay_directory
from raftq.selftest.chaos.harness.written_history import now_ms
from raftq.selftest.observations import ClusterObservations, LogSeen
from raftq.storage.data_dir import JOURNAL_NAME
from raftq.storage.files import RealFiles
from raftq.storage.recovery import read_entries, read_log


def keep_final_state(
    observations: ClusterObservations, node: str, directory: Path, applied_index: int
) -> None:
    """Record the state machine and log of a stopped node, or raise `StorageError`.

    Entries after `applied_index` are not applied, because they may be uncommitted.
    """
    files, journal = RealFiles(), directory / JOURNAL_NAME
    state = replay_directory(files, directory, applied_index)
    try:
        observations.keep_machine(node, state.index, state.machine)
    finally:
        state.close()
    seen = [
        (entry.index, entry.term, crc32c(entry.command))
        for entry in read_entries(files, journal, read_log(files, journal))
    ]
    if seen:
        terms, crcs = [term for _, term, _ in seen], [crc for _, _, crc in seen]
        observations.events.append(LogSeen(now_ms(), node, seen[0][0], terms, crcs))
