"""A worker of 0.3.0, which knows no declarations, leaves tasks with declared patches alone."""

from tests.integration.operating.test_step_failures_across_versions import SECONDS, worker
from tests.support.compatibility.released import FIFTH_COMMIT, unpack
from tests.support.real_nodes.clusters import wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.wire.envelope import call_payload

APP = """
import os
from raftq import App, current

app = App()
IS_NEW = "NEW" in os.environ

def grant(fee):
    current().emit("fee", fee)
    current().wait_signal("signed")
    return fee

@app.durable(execution="process", **{"patches": ["fee"]} if IS_NEW else {})
def active():
    return grant(1 if IS_NEW and current().patched("fee") else 3)

@app.durable(**{"retired_patches": ["fee"]} if IS_NEW else {})
def retired():
    return grant(1 if IS_NEW else 3)
"""


def test_a_released_worker_does_not_finish_a_task_with_the_old_value(tmp_path):
    with (
        LocalCluster(tmp_path / "nodes", 1) as cluster,
        Client(cluster.addresses, timeout=SECONDS) as client,
    ):

        def wait_for(name):
            for task_id in ids:
                wait_until(
                    lambda x=task_id: (w := client.steps(x).wait) and w.name == name, SECONDS
                )

        calls = [call_payload(name, [], {}) for name in ("active", "retired")]
        ids = [task.uuid for task in client.enqueue_many("default", calls)]
        with worker(tmp_path, cluster, APP, NEW="1"):
            wait_for("signal:signed")
        for task_id in ids:
            client.signal(task_id, "signed", b"\xc0")
        with worker(tmp_path, cluster, APP, "-S", **unpack(FIFTH_COMMIT).environment):
            wait_for("raftq.needs:patch 'fee'")
        with worker(tmp_path, cluster, APP, NEW="1"):
            assert [client.result(x, wait=SECONDS).result for x in ids] == [b"\x01"] * 2
