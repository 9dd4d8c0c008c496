"""Real nodes for a test session, which are cleaned up however the session ends.

The session normally stops the nodes itself. If it is killed, a watchdog process does.
"""

import subprocess
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftq.common.interpreter import module_command
from raftq.local_cluster import LocalCluster
from raftq.testing.watch import ENDED

NODES: Final = 3
_WATCH_SECONDS: Final = 10.0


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
            with _watch(cluster) as watcher:
                cluster.wait_ready()
                yield cluster
                cluster.stop()
                _ = watcher.communicate(ENDED, _WATCH_SECONDS)
        finally:
            # After an error, do not spend seconds on a graceful stop.
            cluster.kill_all()


def _watch(cluster: LocalCluster) -> "subprocess.Popen[str]":
    """Start the watchdog that kills the nodes if this process dies."""
    nodes = [str(node.process.pid) for node in cluster.nodes if node.process is not None]
    return subprocess.Popen(
        [*module_command("raftq.testing.watch", safe_path=True), str(cluster.directory), *nodes],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,  # The watchdog must survive Ctrl-C and a closed terminal.
    )
