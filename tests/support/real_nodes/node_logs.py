"""Finds the node logs that can explain a failed test, since CI keeps nothing but the report."""

from pathlib import Path

from raftq.local_cluster import LocalCluster

_LINES_MAX = 12
_LOGS_MAX = 6


def last_lines(fixtures):
    """Yield the path and the end of each node log that belongs to one of a test's fixtures."""
    logs = set()
    for value in fixtures.values():
        if isinstance(value, LocalCluster):
            logs.update(node.log for node in value.nodes if node.log.exists())
    if isinstance(directory := fixtures.get("tmp_path"), Path):
        logs.update(directory.rglob("n[0-9].log"))
    for log in sorted(logs)[:_LOGS_MAX]:
        yield log, "\n".join(log.read_text(errors="replace").splitlines()[-_LINES_MAX:])
