"""Rounds and graceful cancellation with released versions, through a restore, and after erasure."""

import json

import pytest
from tests.support.compatibility.released import THIRD_COMMIT, UpgradableNode, unpack
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.durable_tasks import with_open_waits
from tests.support.real_nodes.old_and_new import back_up, members_option

from raftq import Client, Conflict, ForgottenTask
from raftq.local_cluster import LocalCluster
from raftq.protocol.commands import AgainItem, CancelledItem, WaitItem
from raftq.protocol.options import NewTask
from raftq.protocol.upgrades import needs_newer_nodes

SECONDS = 60
RELEASED_PROGRAM = """
import json, sys
from raftq.client import Client

with Client(sys.argv[1]) as client:
    leases = client.lease("q", worker="old", takes_steps=True)
    steps = [step.name for step in client.steps(sys.argv[2]).steps]
    print(json.dumps([len(leases), steps, client.why(sys.argv[2]).reasons[-1].rule]))
"""


@pytest.fixture(scope="module")
def release():
    return unpack(THIRD_COMMIT)


def take(client):
    (lease,) = client.lease("q", worker="w", lease="1h", wait=SECONDS, takes_failures=True)
    return lease


def interrupt_second_round(client):
    """Return a task whose second round has an unread signal and a delivered cancellation."""
    task = client.signal_with_start("q", NewTask(client.new_id(), b"first"), "note", b"unread")
    client.end_runs([AgainItem(take(client).token, b"second")])
    client.suspend_many([WaitItem(take(client).token, "period", 3_600_000, position=1)])
    client.cancel(task.id, grace="1h")
    return task


def test_a_released_client_reads_such_a_task_and_never_leases_it(tmp_path, release):
    (tmp_path / "program.py").write_text(RELEASED_PROGRAM)
    with LocalCluster(tmp_path / "nodes", 1) as cluster, Client(cluster.addresses) as client:
        task = interrupt_second_round(client)
        with release.start(tmp_path / "program.py", cluster.addresses, str(task.uuid)) as program:
            output, _ = program.communicate(timeout=SECONDS)
    assert json.loads(output) == [0, ["period"], "cancel_requested"]


def test_a_released_client_reads_a_task_with_several_waits(tmp_path, release):
    (tmp_path / "program.py").write_text(RELEASED_PROGRAM)
    with LocalCluster(tmp_path / "nodes", 1) as cluster, Client(cluster.addresses) as client:
        id = with_open_waits(client, "q")
        with release.start(tmp_path / "program.py", cluster.addresses, id) as program:
            output, _ = program.communicate(timeout=SECONDS)
    assert json.loads(output) == [0, ["reserve", "charge"], "open_waits"]


def test_released_nodes_reject_the_new_calls_and_change_nothing(tmp_path, release):
    cluster = LocalCluster(tmp_path, 1)
    cluster.nodes[:] = [UpgradableNode(cluster, 1, release)]
    with cluster, Client(cluster.addresses, timeout=SECONDS) as client:
        task = client.enqueue("q", b"")
        with pytest.raises(Conflict, match="upgrade"):
            client.cancel(task.id, grace="1h")
        with pytest.raises(Conflict, match="upgrade"):
            client.signal_with_start("q", NewTask(client.new_id(), b""), "note")
        with pytest.raises(Conflict, match="upgrade") as raised:
            client.signal(task.id, "note", idempotency_key="key")
        assert needs_newer_nodes(raised.value)
        assert client.queue("q").counts["ready"] == 1


def test_a_restored_task_keeps_its_round_and_its_request_and_can_be_erased(tmp_path):
    with LocalCluster(tmp_path / "old", 1) as old, Client(old.addresses, timeout=SECONDS) as client:
        task = interrupt_second_round(client)
        before = client.steps(task.id)
        back_up(tmp_path / "backup", old)
    new = LocalCluster(tmp_path / "new", 1)
    node = f"--node=n1={new.nodes[0].directory}"
    assert raftq_inside("restore", str(tmp_path / "backup"), *members_option(new), node).code == 0
    with new, Client(new.addresses, timeout=SECONDS) as client:
        assert client.steps(task.id) == before
        lease = take(client)
        assert lease.payload == b"second"
        assert client.end_runs([CancelledItem(lease.token)])[0].state == "cancelled"
        client.erase(task.id)
        with pytest.raises(ForgottenTask):
            client.task(task.id)
        with pytest.raises(Conflict):
            client.signal_with_start("q", NewTask(task.id, b"first"), "note")


def test_a_restore_keeps_open_waits_and_the_keys_of_signals(tmp_path):
    with LocalCluster(tmp_path / "old", 1) as old, Client(old.addresses, timeout=SECONDS) as client:
        id = with_open_waits(client, "q")
        client.signal(id, "note", idempotency_key="key")
        before = client.steps(id), client.why(id)
        back_up(tmp_path / "backup", old)
    new = LocalCluster(tmp_path / "new", 1)
    node = f"--node=n1={new.nodes[0].directory}"
    assert raftq_inside("restore", str(tmp_path / "backup"), *members_option(new), node).code == 0
    with new, Client(new.addresses, timeout=SECONDS) as client:
        client.signal(id, "note", idempotency_key="key")
        assert (client.steps(id), client.why(id)) == before
        client.signal(id, "decided")
        assert client.steps(id).steps[-1].name == "decision"
