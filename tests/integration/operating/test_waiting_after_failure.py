"""RAFTQ_WAIT_AFTER keeps a failed node's process alive, and restarts it only after a full disk."""

import signal
import time
from contextlib import contextmanager, suppress

import pytest
from tests.support.real_nodes.nodes import wait_until

from raftq.client import Client, RaftqError
from raftq.local_cluster import LocalCluster
from raftq.node.main import EXIT_STORAGE

NODE = """
import errno, os, sys
from pathlib import Path
from raftq.node import waiting
from raftq.node.main import main

os.environ["RAFTQ_WAIT_AFTER"] = {failures!r}
fault = Path(sys.argv[sys.argv.index("--data-dir") + 1] + ".fault")
has_space, fdatasync = waiting._has_space, os.fdatasync

def failing_sync(descriptor):
    if fault.exists():
        raise OSError(getattr(errno, fault.read_text()), "injected")
    fdatasync(descriptor)

os.fdatasync = failing_sync
waiting._has_space = lambda directory: not fault.exists() and has_space(directory)
main()
"""
BOTH = "full-disk,storage-error"


@contextmanager
def failed_node(directory, failures, error):
    """Yield a single node whose fsync has failed with `error`, and the file that causes that."""
    program = ["-c", NODE.format(failures=failures)]
    with LocalCluster(directory, 1, program=program) as cluster:
        (node,) = cluster.nodes
        with Client(cluster.addresses) as client:
            client.set_value("key", b"acknowledged", ttl="1h")
            fault = node.directory.with_suffix(".fault")
            fault.with_suffix(".part").write_text(error)
            fault.with_suffix(".part").rename(fault)
            with suppress(RaftqError):
                client.set_value("other", b"", ttl="1h", timeout=1)
        yield node, fault


def wait_for_log(node, event):
    wait_until(lambda: event in node.log.read_text(), event)


@pytest.mark.parametrize(("failures", "error"), [("", "ENOSPC"), ("full-disk", "EIO")])
def test_node_exits_after_a_failure_that_is_not_listed(tmp_path, failures, error):
    with failed_node(tmp_path, failures, error) as (node, _):
        wait_until(lambda: not node.is_running, "the exit")
        assert node.stop() == EXIT_STORAGE


def test_node_restarts_only_when_the_disk_has_space(tmp_path):
    with failed_node(tmp_path, BOTH, "ENOSPC") as (node, fault):
        wait_for_log(node, "node_waits_for_space")
        node.send(signal.SIGHUP)
        time.sleep(3)
        assert "node_restarting" not in node.log.read_text()
        fault.unlink()
        with Client(node.native, timeout=60) as client:
            assert client.values("key")["key"] == b"acknowledged"
        assert node.stop() == 0


def test_node_does_not_serve_again_after_a_failed_disk(tmp_path):
    with failed_node(tmp_path, BOTH, "EIO") as (node, fault):
        wait_for_log(node, "node_waits_for_repair")
        fault.unlink()
        time.sleep(3)
        assert node.is_running and node.get("/livez") is None
        assert node.stop() == EXIT_STORAGE


def test_stop_ends_the_wait_for_space(tmp_path):
    with failed_node(tmp_path, BOTH, "ENOSPC") as (node, _):
        wait_for_log(node, "node_waits_for_space")
        assert node.stop() == EXIT_STORAGE


def test_node_that_fails_while_it_stops_does_not_wait(tmp_path):
    failing_drain = """
from raftq.node.process import Node
from raftq.protocol.errors import StorageError
async def fail(node):
    node.replica.stop_with(StorageError("injected"))
Node._hand_over_and_drain = fail
"""
    program = ["-c", failing_drain + NODE.format(failures=BOTH)]
    with LocalCluster(tmp_path, 1, program=program) as cluster:
        assert cluster.nodes[0].stop() == EXIT_STORAGE
