"""Reads the history of tasks of a node, and the final state in its data directory."""

import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec
from google_crc32c import value as crc32c

from raftq.consensus.state_machine.offline import replay_directory
from raftq.history import blocks, database
from raftq.history.workflows import NEWEST
from raftq.protocol.history import Gap
from raftq.selftest.bench.machine import children_of
from raftq.selftest.chaos.harness.nodes import ChaosNode
from raftq.selftest.history import now_ms
from raftq.selftest.observations import ClusterObservations, LogSeen, NodeHistory, RecordedOutcome
from raftq.storage.data_dir import HISTORY_NAME, JOURNAL_NAME
from raftq.storage.files import RealFiles
from raftq.storage.recovery import read_entries, read_log


def is_history_complete(node: ChaosNode) -> bool:
    answer = node.get("/v1/workflows")
    if answer is None or answer[0] != 200:
        return False
    coverage = msgspec.json.decode(answer[1])["coverage"]
    return bool(coverage["is_available"] and coverage["is_current"] and not coverage["gaps"])


def history_processes(node: ChaosNode) -> list[int]:
    """Return the process id of a node's history, if it is running. This needs Linux."""
    return [] if node.pid is None else children_of(node.pid, is_history=True)


def open_history(node: ChaosNode) -> closing[sqlite3.Connection]:
    path = node.directory / HISTORY_NAME / database.FILE_NAME
    return closing(sqlite3.connect(path, isolation_level=None))


def read_history(node: ChaosNode) -> NodeHistory:
    """Read the file of a stopped node, or raise `sqlite3.Error`.

    The node's answers would not do, because it completes them from memory.
    """
    with open_history(node) as db:
        if (problems := db.execute("PRAGMA integrity_check").fetchall()) != [("ok",)]:
            raise database.Damaged(str(problems))
        status = database.read_status(db)
        rows = db.execute("SELECT id, state, result FROM tasks JOIN kinds USING (kind)")
        outcomes = [RecordedOutcome(*row) for row in rows]
        packed = blocks.ascending(db, 0, NEWEST)
        outcomes += [RecordedOutcome(row.id, row.state, row.result) for row in packed]
    gaps = [Gap(each.from_ms, each.until_ms) for each in status.gaps]
    if status.trimmed_until_ms:
        gaps.append(Gap(0, status.trimmed_until_ms))
    return NodeHistory(outcomes, gaps, node.log.read_bytes().count(b'"history_copied"'))


def keep_final_state(
    observations: ClusterObservations, node: str, directory: Path, applied_index: int
) -> None:
    """Record the state machine and log of a stopped node, or raise `StorageError`.

    Entries after `applied_index` are not applied, because they may be uncommitted.
    """
    files, journal = RealFiles(), directory / JOURNAL_NAME
    with closing(replay_directory(files, directory, applied_index)) as state:
        observations.keep_machine(node, state.index, state.machine)
    seen = [
        (entry.index, entry.term, crc32c(entry.command))
        for entry in read_entries(files, journal, read_log(files, journal))
    ]
    if seen:
        terms, crcs = [term for _, term, _ in seen], [crc for _, _, crc in seen]
        observations.events.append(LogSeen(now_ms(), node, seen[0][0], terms, crcs))
