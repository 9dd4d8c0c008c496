"""Subscribers on real nodes: they wait for a cluster that has topics, and restore bindings."""

import subprocess
import sys

from kombu import Connection, Exchange, Queue
from tests.support.compatibility.released import UpgradableNode, unpack
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until

from raftq.client import Client
from raftq.client.consuming import presence
from raftq.local_cluster import LocalCluster
from raftq.protocol.wire import envelope

APP = """
from raftq import App

app = App({addresses!r})

@app.task(on="orders.created", queue="mail")
def thank() -> None: ...

@app.task(queue="mail")
def other() -> None: ...
"""


def test_a_worker_serves_other_tasks_until_a_released_node_is_upgraded(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", 1)
    node = UpgradableNode(cluster, 1, unpack())
    cluster.nodes = [node]
    with cluster, Client(cluster.addresses) as client:
        (tmp_path / "shop.py").write_text(APP.format(addresses=cluster.addresses))
        command = [sys.executable, "-m", "raftq", "worker", "shop:app"]
        with subprocess.Popen(
            command, cwd=tmp_path, env=ENVIRONMENT, stderr=subprocess.PIPE, text=True
        ) as worker:
            try:
                assert any("bindings_pending" in line for line in worker.stderr)
                call = envelope.Envelope(envelope.VERSION, "other", [], {}, envelope.Extras())
                task = client.enqueue("mail", envelope.packed(call))
                assert client.result(task.id, wait=30).state == "done"
                node.upgrade()
                wait_until(client.bindings)
                (copy,) = client.publish("orders.created", envelope.packed(call))
                assert client.result(copy.id, wait=30).state == "done"
            finally:
                worker.terminate()
                worker.communicate(timeout=30)


def test_a_kombu_consumer_restores_the_binding_of_a_durable_queue(tmp_path, monkeypatch):
    monkeypatch.setattr(presence, "_CHECK_SECONDS_MIN", 0.05)
    with LocalCluster(tmp_path, 1) as cluster, Client(cluster.addresses) as client:
        url = f"raftq://{cluster.nodes[0].native}"
        queue = Queue("news", Exchange("events", "fanout"))
        with Connection(url) as connection, connection.Consumer(queue):
            (binding,) = client.bindings()
            assert client.unbind("news", binding.pattern)
            wait_until(lambda: client.bindings() == [binding])
