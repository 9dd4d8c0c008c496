"""A completely full disk does not stop a node, and does not keep it from starting."""

import time
from uuid import UUID

from tests.support.faults import full_disk_node
from tests.support.real_nodes.nodes import call

from raftq.client import Client
from raftq.local_cluster import LocalCluster


def _wait_for(node, condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert node.is_running and time.monotonic() < deadline, node.last_words()
        time.sleep(0.02)


def _follows_another(node):
    view = node.view()
    return view is not None and view["leader"] not in (None, node.id)


def _reports_full_disk(node):
    status, body = node.get("/readyz") or (0, b"")
    return status == 503 and b"disk is full" in body


def test_a_leader_with_a_full_disk_hands_over_serves_restarts_and_catches_up(tmp_path):
    cluster = LocalCluster(tmp_path, program=[full_disk_node.__file__])
    with cluster, Client(cluster.addresses) as client:
        node = cluster.wait_leader()
        flag = node.directory.with_suffix(".full")
        flag.touch()
        _wait_for(node, lambda: _follows_another(node))
        for restarts in (False, True):
            if restarts:
                node.kill()
                node.start()
            _wait_for(node, lambda: _follows_another(node))
            task = client.enqueue("q", bytes(400_000))  # This exceeds the journal's padding.
            _wait_for(node, lambda: _reports_full_disk(node))
            (lease,) = client.lease("q", worker="w")
            assert call(node, "POST", f"/v1/leases/{lease.token}/ack", {}).status == 200
            assert call(node, "GET", f"/v1/tasks/{UUID(bytes=task.id)}").status == 200

        flag.unlink()
        _wait_for(node, node.is_ready)
        next(each for each in cluster.nodes if each is not node).kill()
        client.enqueue("q", b"needs both of the remaining nodes", timeout=60)
