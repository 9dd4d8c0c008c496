"""Recorded failures of steps with released clients, workers and nodes."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from tests.support.compatibility.released import FOURTH_COMMIT, THIRD_COMMIT, UpgradableNode, unpack
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until
from tests.support.real_nodes.nodes import call

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import FailedStep
from raftq.protocol.wire.envelope import call_payload

SECONDS = 60
CAUGHT = FailedStep("ship", 1, "OSError: no route", True)
READER = """
import json, sys
from raftq.client import Client

with Client(sys.argv[1]) as client:
    listed = client.steps(sys.argv[2])
    print(json.dumps([[each.name for each in listed.steps], listed.wait.name]))
"""
APP = """
from raftq import App
from raftq.protocol import steps

app = App()

@app.task
def version() -> str:
    return "new" if hasattr(steps, "FailedStep") else "old"
"""
SIGNALLING_APP = """
from raftq import App, current

app = App(backoff=0)

def send():
    app.job(current().task_id).signal("note")
    if current().attempt == 1:
        raise OSError("no route")

@app.durable(execution="process")
def order() -> int:
    current().step("send", send)
    return sum(current().wait_signal("paid", type=int).value for _ in range(2))
"""
CATCHING_APP = """
from raftq import App, current

app = App()

def ship(path):
    with open(path, "a") as file:
        file.write("x")
    raise OSError("no route")

@app.task(execution="process")
def order(path: str) -> None:
    try:
        current().step("ship", ship, path)
    except OSError:
        current().sleep("cool-off", "1ms")
"""


@pytest.fixture(scope="module")
def release():
    return unpack(THIRD_COMMIT)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), 1) as cluster:
        yield cluster


@contextmanager
def worker(directory, cluster, source, *flags, **environment):
    if not (directory / "tasks.py").exists():
        (directory / "tasks.py").write_text(source)
    command = [sys.executable, *flags, "-m", "raftq", "worker", "tasks:app"]
    environment = ENVIRONMENT | environment | {"RAFTQ_ADDRESSES": cluster.addresses}
    with Program(command, cwd=directory, env=environment) as process:
        try:
            yield
        finally:
            process.terminate()


def take(client, queue, wait=SECONDS):
    (lease,) = client.lease(queue, worker="new", lease="1h", wait=wait, takes_failures=True)
    return lease


def test_a_released_client_reads_steps_with_positions(tmp_path, release, cluster):
    (tmp_path / "reader.py").write_text(READER)
    with Client(cluster.addresses) as client:
        client.enqueue("read", b"")
        lease = take(client, "read")
        client.checkpoint(lease.token, "refund", b"", position=2, note=b"x", failures=[CAUGHT])
        client.suspend_many([WaitItem(lease.token, "ship", 3_600_000, is_backoff=True)])
    with release.start(tmp_path / "reader.py", cluster.addresses, str(lease.uuid)) as reader:
        output, _ = reader.communicate(timeout=SECONDS)
    assert json.loads(output) == [["refund"], "ship"]


def test_a_released_worker_runs_a_task_with_failures_only_if_none_is_replayed(
    tmp_path, release, cluster
):
    with Client(cluster.addresses) as client:
        client.enqueue_many("default", [call_payload("version", [], {})] * 2)
        retried, caught = take(client, "default"), take(client, "default")
        client.record_failures(retried.token, [FailedStep("ship", 1, "OSError", False)])
        client.checkpoint(caught.token, "refund", b"\xc0", position=2, failures=[CAUGHT])
        client.requeue(retried.token)
        client.requeue(caught.token)
        with worker(tmp_path, cluster, APP, "-S", **release.environment):
            assert client.result(retried.uuid, wait=SECONDS).result.endswith(b"old")
            assert client.task(caught.uuid).token == caught.token
            with worker(tmp_path, cluster, APP):
                assert client.result(caught.uuid, wait=SECONDS).result.endswith(b"new")


def test_a_running_worker_records_failures_once_its_node_is_upgraded(tmp_path, release):
    cluster = LocalCluster(tmp_path / "nodes", 1)
    cluster.nodes[:] = [UpgradableNode(cluster, 1, release)]

    def calls_of_the_failing_step(name):
        task = client.enqueue("default", call_payload("order", [name], {}))
        assert client.result(task.uuid, wait=SECONDS).state == "done"
        return (tmp_path / name).stat().st_size

    with (
        cluster,
        Client(cluster.addresses, timeout=SECONDS) as client,
        worker(tmp_path, cluster, CATCHING_APP),
    ):
        assert calls_of_the_failing_step("before") == 2
        cluster.nodes[0].upgrade()
        assert calls_of_the_failing_step("after") == 1


def test_typed_waits_and_signals_of_steps_work_before_and_after_an_upgrade(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", 1)
    cluster.nodes[:] = [UpgradableNode(cluster, 1, unpack(FOURTH_COMMIT))]

    def suspended_order():
        task = client.new_task(call_payload("order", [], {}))
        client.signal_with_start("default", task, "paid", b"\x01")
        wait_until(lambda: client.steps(task.id).wait, SECONDS)
        return client.steps(task.id)

    with (
        cluster,
        Client(cluster.addresses, timeout=SECONDS) as client,
        worker(tmp_path, cluster, SIGNALLING_APP),
    ):
        before = suspended_order()
        cluster.nodes[0].upgrade()
        after = suspended_order()
        assert (len(before.signals), before.wait.value_types) == (2, None)
        assert (len(after.signals), after.wait.value_types) == (1, {"paid": "int"})
        for order in (before, after):
            client.signal(order.uuid, "paid", b"\x02")
            assert client.result(order.uuid, wait=SECONDS).result == b"\x03"


def test_a_new_client_leases_before_during_and_after_an_upgrade(tmp_path, release):
    cluster = LocalCluster(tmp_path, 3)
    cluster.nodes[:] = [UpgradableNode(cluster, number, release) for number in (1, 2, 3)]

    def upgrade(node):
        node.upgrade()
        wait_until(node.is_ready, SECONDS)

    def run_through(node):
        """Return whether the lease of a new client that knows only this node keeps failures."""
        with Client(node.native, timeout=SECONDS) as fresh:
            fresh.enqueue("q", b"")
            lease = take(fresh, "q")
            fresh.ack(lease.token)
        return lease.keeps_failures

    with cluster, Client(cluster.addresses, timeout=SECONDS) as client:
        leader = cluster.wait_leader()
        first, second = [node for node in cluster.nodes if node is not leader]
        client.enqueue("carried", b"")
        carried = take(client, "carried")
        assert not carried.keeps_failures
        client.checkpoint(carried.token, "charge", b"")
        client.requeue(carried.token)

        upgrade(first)
        assert [run_through(first), run_through(second)] == [False, False]
        upgrade(leader)
        assert call(first, "POST", "/v1/cluster/transfer-leader", {"to": first.id}).status == 200
        assert [run_through(first), run_through(second)] == [False, False]

        with ThreadPoolExecutor() as pool, Client(first.native, timeout=SECONDS) as idle:
            waiting = pool.submit(take, idle, "later")
            upgrade(second)
            wait_until(lambda: run_through(first), SECONDS)
            client.enqueue("later", b"")
            assert waiting.result().keeps_failures

        # This client has fallen back to the old call, and must return to the new one at once.
        carried = take(client, "carried")
        assert carried.keeps_failures and carried.has_steps
        client.checkpoint(carried.token, "refund", b"", position=2, failures=[CAUGHT])
        client.requeue(carried.token)
        assert take(client, "carried", wait=0).task_id == carried.task_id
        listed = client.steps(carried.task_id)
        assert [(each.name, each.position) for each in listed.steps] == [
            ("charge", 0),
            ("refund", 2),
        ]
