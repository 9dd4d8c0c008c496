"""Reads the files of a stopped node, to recover from a lost quorum or to restore a backup.

Nothing here decides what was committed, which is impossible without a quorum.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftq.consensus.raft.entry_versions import ENTRY_COMMAND, NO_OP
from raftq.consensus.state_machine.payload_store import PayloadStore
from raftq.core.machine import Machine
from raftq.protocol.errors import StorageError
from raftq.storage.data_dir import JOURNAL_NAME, SNAPSHOTS_NAME
from raftq.storage.entry_locations import EntryLocations
from raftq.storage.entry_reader import EntryReader, JournalEntry
from raftq.storage.files import Files
from raftq.storage.record import corrupt
from raftq.storage.recovery import read_log
from raftq.storage.snapshots import SnapshotMeta, read_snapshot

FIRST_TERM: Final = 1
"""The term of a restored cluster's first snapshot. It had no leader and no votes."""


@dataclass(frozen=True, slots=True)
class OfflineState:
    """The state after applying a node's whole log, whether or not it was committed."""

    machine: Machine
    index: int
    term: int
    """The last entry's term. The node with the greatest (term, index) is the most up to date."""
    snapshot_index: int
    """0 if there is no snapshot."""
    close: Callable[[], None]
    """Closes the files from which the state machine reads payloads."""


def replay_directory(files: Files, path: Path, through: int | None = None) -> OfflineState:
    """Load a stopped node's snapshot and apply its log up to `through`. No file is modified.

    Raises:
        CorruptRecord: The files are damaged.
        UnsupportedFormat: Another version of raftq wrote them.
        StorageError: This version cannot apply one of the entries.
    """
    loaded = read_snapshot(files, path / SNAPSHOTS_NAME)
    log = read_log(files, path / JOURNAL_NAME)
    reader = EntryReader(files, path / JOURNAL_NAME, log.locations)
    payloads = PayloadStore(lambda index: reader.read(index).command)
    machine, snapshot_index, snapshot_term = Machine(payloads), 0, 0
    if loaded is not None:
        snapshot_index, snapshot_term = loaded.meta.last_index, loaded.meta.last_term
        machine = Machine.load(loaded.chunks, payloads)
        payloads.begin_with(loaded.keyed, machine.last_sequence)
    last = (snapshot_index, snapshot_term)
    for index in indexes_after(snapshot_index, snapshot_term, log.locations, path):
        if through is not None and index > through:
            break
        entry = reader.read(index)
        _apply(machine, entry)
        last = (index, entry.term)

    def close() -> None:
        payloads.close()
        reader.close()

    return OfflineState(machine, *last, snapshot_index, close)


def indexes_after(index: int, term: int, log: EntryLocations, path: Path) -> range:
    """Return the log indexes that continue a snapshot, by the same rule as a starting node.

    `index` and `term` are those of the snapshot's last entry, or 0 if there is no snapshot.

    Raises:
        CorruptRecord: Entries between the snapshot and the log are missing.
    """
    first, last = log.first_index, log.last_index
    if not last:
        return range(0)
    if first > index + 1:
        raise corrupt(
            path / JOURNAL_NAME, 0, f"the log begins at index {first}, not at {index + 1}"
        )
    if first == index + 1:
        return range(first, last + 1)
    # A snapshot that another leader sent replaces a log that does not hold its last entry.
    is_continued = index <= last and log.place(index).term == term
    return range(index + 1, last + 1) if is_continued else range(0)


def _apply(machine: Machine, entry: JournalEntry) -> None:
    if entry.command[0] != ENTRY_COMMAND:
        return  # No-ops and member lists do not affect the state.
    rejected = machine.apply(entry.command[1:], entry.index).rejected
    if rejected is not None and rejected.code == "unsupported_version":
        raise StorageError(
            f"log entry {entry.index} was written by a newer version of raftq "
            f"({rejected.message}); use that version",
            index=entry.index,
        )


def first_snapshot(machine: Machine, index: int, members: Iterable[str]) -> SnapshotMeta:
    """Return the metadata of a restored cluster's first snapshot.

    The index continues from the backup. The two last entries, which the engine requires, are
    no-ops: their effect is already in the state, and any member list in them is obsolete.
    """
    return SnapshotMeta(
        last_index=index,
        last_term=FIRST_TERM,
        previous_index=index - 1,
        previous_term=FIRST_TERM,
        last_command=NO_OP,
        previous_command=NO_OP,
        state_hash=machine.state_hash,
        members=sorted(members),
        cluster_id=machine.cluster_id,
    )
