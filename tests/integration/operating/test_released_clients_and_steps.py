"""A released client reads tasks that use durable features, and leases none that has steps."""

import json

from tests.support.compatibility.released import SECOND_COMMIT, THIRD_COMMIT, unpack
from tests.support.real_nodes.durable_tasks import in_backoff, with_failed_steps

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.commands import SuspendItem
from raftq.protocol.options import NewTask, TaskOptions

PROGRAM = """
import json, sys
from raftq.client import Client

with Client(sys.argv[1]) as client:
    leased = [each.payload.decode() for each in client.lease("q", worker="old", count=9)]
    tasks = [client.task(each) for each in sys.argv[2:]]
    rules = [client.why(each.id).reasons[0].rule for each in tasks]
    print(json.dumps([leased, [each.state for each in tasks], rules]))
"""


def test_a_released_client_reads_durable_tasks_and_leases_none_with_steps(tmp_path):
    release = unpack(SECOND_COMMIT)
    (tmp_path / "program.py").write_text(PROGRAM)
    with LocalCluster(tmp_path / "nodes", 1) as cluster, Client(cluster.addresses) as client:
        client.enqueue_many("q", [b"with steps", b"suspended", b"dead"])
        stepped, suspended, dead = client.lease("q", worker="new", count=3)
        resumable = client.enqueue("q", b"resumable", depends_on=[dead.task_id])
        client.checkpoint(stepped.token, "charge", b"")
        client.requeue(stepped.token)
        client.suspend_many([SuspendItem(suspended.token, "approval", signals=["yes"])])
        client.fail(dead.token, "outage", is_final=True)
        options = TaskOptions(debounce_key="doc", debounce_max_ms=1)
        calls = [NewTask(client.new_id(), each, options=options) for each in (b"old", b"new")]
        ids = [str(x.uuid) for x in (suspended, resumable, *client.enqueue_many("q", calls))]
        with release.start(tmp_path / "program.py", cluster.nodes[0].native, *ids) as program:
            output, _ = program.communicate(timeout=60)
    assert json.loads(output) == [
        ["new"],
        ["scheduled", "cancelled", "cancelled", "leased"],
        ["signal", "over", "over", "leased"],
    ]


READER = """
import json, sys
from raftq.client import Client

with Client(sys.argv[1]) as client:
    rules = [[each.rule for each in client.why(id).reasons] for id in sys.argv[2:]]
    names = [[each.name for each in client.record(id).steps.steps] for id in sys.argv[2:]]
    print(json.dumps([rules, names]))
"""


def test_a_released_client_reads_tasks_with_failed_steps_and_a_divergence(tmp_path):
    release = unpack(THIRD_COMMIT)
    (tmp_path / "program.py").write_text(READER)
    with LocalCluster(tmp_path / "nodes", 1) as cluster, Client(cluster.addresses) as client:
        dead, done = with_failed_steps(client, "dead"), with_failed_steps(client, "done")
        client.record_failures(dead.token, [], divergence="a step was skipped")
        client.fail(dead.token, "InvalidStep", is_final=True)
        client.ack(done.token)
        ids = [in_backoff(client, "backoff"), str(dead.uuid), str(done.uuid)]
        with release.start(tmp_path / "program.py", cluster.nodes[0].native, *ids) as program:
            output, _ = program.communicate(timeout=60)
    rules, names = json.loads(output)
    assert rules == [["backoff"], ["over", "diverged"], ["over"]]
    assert names == [["charge", "refund"]] * 3
