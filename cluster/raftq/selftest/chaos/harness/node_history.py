"""Reads the history of tasks of a node: from its answers while it runs, and then from its file."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from raftq.history import blocks, database
from raftq.history.workflows import NEWEST
from raftq.protocol.history import Gap
from raftq.selftest.chaos.harness.nodes import ChaosNode
from raftq.selftest.observations import NodeHistory, RecordedOutcome
from raftq.storage.data_dir import HISTORY_NAME


def is_history_complete(node: ChaosNode) -> bool:
    answer = node.get("/v1/workflows")
    if answer is None or answer[0] != 200:
        return False
    coverage = msgspec.json.decode(answer[1])["coverage"]
    return bool(coverage["is_available"] and coverage["is_current"] and not coverage["gaps"])


def history_processes(node: ChaosNode) -> list[int]:
    """Return the process id of a node's history, if it is running. This needs Linux."""
    found: list[int] = []
    for child in Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split():
        with suppress(OSError):  # It has exited.
            if b"raftq.history" in Path(f"/proc/{child}/cmdline").read_bytes():
                found.append(int(child))
    return found


def open_history(node: ChaosNode) -> "closing[sqlite3.Connection]":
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
