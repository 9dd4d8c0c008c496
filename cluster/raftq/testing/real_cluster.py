"""Real nodes for a test session, which are cleaned up however the session ends.

The session normally stops the nodes itself. If it is killed, a watchdog process does.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from raftq.common.interpreter import module_command
from raftq.local_cluster import NODE_PROGRAM, LocalCluster

NODES: Final = 3
_PROCESSES: Final = Path("/proc")


@contextmanager
def real_cluster() -> Generator[LocalCluster]:
    """Start three nodes in a temporary directory. Raises RuntimeError if they do not start."""
    with tempfile.TemporaryDirectory(
        prefix="raftq-testing-", ignore_cleanup_errors=True
    ) as directory:
        cluster = LocalCluster(Path(directory), NODES)
        try:
            for node in cluster.nodes:
                node.start()
            with _start_watchdog(cluster) as watcher:
                cluster.wait_ready()
                yield cluster
                cluster.stop()
                watcher.kill()
        finally:
            # After an error, do not spend seconds on a graceful stop.
            cluster.kill_all()


def _start_watchdog(cluster: LocalCluster) -> subprocess.Popen[str]:
    """Start the watchdog that kills the nodes if this process dies."""
    nodes = [str(node.process.pid) for node in cluster.nodes if node.process is not None]
    return subprocess.Popen(
        [*module_command(__name__, safe_path=True), str(cluster.directory), *nodes],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,  # The watchdog must survive Ctrl-C and a closed terminal.
    )


def _run_watchdog(directory: str, *first_pids: str) -> None:
    """Remove the nodes of a test session that was killed.

    This runs as `python -m raftq.testing.real_cluster DIRECTORY PID…`. A restarted node has a new
    pid, so the nodes are looked up in /proc. `first_pids` is the fallback for systems without it.
    """
    sys.stdin.read()  # It returns when the session dies. A normal end kills this process first.
    for process in _nodes(directory) if _PROCESSES.is_dir() else map(int, first_pids):
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process, signal.SIGKILL)
    shutil.rmtree(directory, ignore_errors=True)


def _nodes(directory: str) -> list[int]:
    """Return the pids of the nodes whose data is in a directory, including restarted ones.

    They are found by their command lines, because pids are reused.
    """
    pids: list[int] = []
    for file in _PROCESSES.glob("[0-9]*/cmdline"):
        with suppress(OSError):
            words = file.read_bytes().decode(errors="replace").split("\0")
            if NODE_PROGRAM[-1] in words and any(
                word.startswith(f"{directory}/") for word in words
            ):
                pids.append(int(file.parent.name))
    return pids


if __name__ == "__main__":
    _run_watchdog(*sys.argv[1:])
