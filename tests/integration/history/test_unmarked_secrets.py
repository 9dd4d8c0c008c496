"""A `Secret` is masked once a worker has started the call, even if its producer did not mark it."""

import asyncio
import os
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest
from tests.support.compatibility.released import FIFTH_COMMIT, UpgradableNode, unpack
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.history import node_search
from tests.support.real_nodes.nodes import call, follower_of, wait_until

from raftq import App
from raftq.client import AsyncClient, Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import RequestError
from raftq.protocol.wire.envelope import call_payload

PASSWORD = "hunter2"


@contextmanager
def worker_on(addresses):
    command = [sys.executable, "-m", "raftq", "worker", "tests.support.apps.login_tasks:app"]
    with subprocess.Popen(command, env=os.environ | {"RAFTQ_ADDRESSES": addresses}) as worker:
        try:
            yield
        finally:
            worker.terminate()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes")) as cluster, worker_on(cluster.addresses):
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.addresses, timeout=60) as client:
        yield client


def send(client, name, *args, **kwargs):
    queue = name if name == "in_batch" else "default"
    return client.enqueue(queue, call_payload(name, args, kwargs), crashes_max=1).uuid


def wait_for(client, task_id, state):
    wait_until(lambda: client.task(task_id).state == state, f"the state {state}", 60)


def assert_shown(cluster, task_id, state, text):
    def is_shown(node):
        task = call(node, "GET", f"/v1/tasks/{task_id}/record").json.get("task", {})
        assert task.get("state") != state or PASSWORD not in str(task)
        return (task.get("state"), task.get("call")) == (state, text)

    for node in cluster.nodes:
        wait_until(lambda node=node: is_shown(node), f"the record {text}", 60)
        assert str(task_id) not in node_search(node, f"text={PASSWORD}")[0]
        for page in ("call", "arguments"):
            assert PASSWORD not in str(call(node, "GET", f"/v1/tasks/{task_id}/{page}").json)
    shown = raftq_inside("task", "show", str(task_id), "--address", cluster.addresses)
    assert shown.code == 0 and PASSWORD not in shown.out


@pytest.mark.parametrize("name", ["log_in", "in_child", "in_rounds"])
def test_a_finished_call_is_masked(cluster, client, name):
    assert_shown(cluster, send(client, name, "ada", PASSWORD), "done", f"{name}('ada', ***)")


def test_the_items_of_a_batch_are_masked(cluster, client):
    for task_id in [send(client, "in_batch", PASSWORD) for _ in range(3)]:
        assert_shown(cluster, task_id, "done", "in_batch(***)")


@pytest.mark.parametrize(
    ("name", "args", "kwargs", "shown"),
    [
        ("log_in", ["fails"], {"password": PASSWORD}, "'fails', password=***"),
        ("in_child", ["crashes", PASSWORD], {}, "'crashes', ***"),
        ("log_in", [7, PASSWORD * 500], {}, "7, ***"),
        ("log_in", ["ada"], {"pass_word": PASSWORD}, "'ada', pass_word=***"),
        ("log_in", ["acme", "ada", PASSWORD], {}, "***, ***, ***"),
    ],
)
def test_a_dead_call_is_masked_and_stays_so(cluster, client, name, args, kwargs, shown):
    task_id = send(client, name, *args, **kwargs)
    assert_shown(cluster, task_id, "dead", f"{name}({shown})")
    client.cancel(task_id)
    assert_shown(cluster, task_id, "cancelled", f"{name}({shown})")


def test_an_edited_retry_keeps_the_value_of_a_masked_argument(cluster, client):
    task_id = send(client, "log_in", "fails", PASSWORD)
    wait_for(client, task_id, "dead")
    client.retry(task_id, args=["ada", "***"])
    assert_shown(cluster, task_id, "done", "log_in('ada', ***)")
    assert client.task(task_id).result == bytes([len(PASSWORD)])


def test_a_secret_that_an_edited_retry_adds_is_masked(cluster, client):
    task_id = send(client, "log_in", "ada")
    wait_for(client, task_id, "dead")
    client.retry(task_id, kwargs={"password": PASSWORD})
    assert_shown(cluster, task_id, "done", "log_in('ada', password=***)")


def test_a_message_from_a_publisher_without_the_listener_is_masked(cluster, client):
    wait_until(client.bindings, "the binding", 60)
    with closing(App(cluster.addresses, timeout=60)) as publisher:
        (job,) = publisher.publish("logins", "ada", PASSWORD)
    assert_shown(cluster, job.id, "done", "logins('ada', ***)")


def test_a_tick_of_a_schedule_is_masked(cluster, client):
    client.set_schedule("s", "default", call_payload("log_in", ["cron", PASSWORD], {}), every=1)
    wait_until(lambda: client.search("cron").tasks, "a tick", 60)
    client.delete_schedule("s")
    wait_until(lambda: client.search("cron").tasks, "its record", 60)
    assert_shown(cluster, client.search("cron").tasks[0].uuid, "done", "log_in('cron', ***)")


def test_a_call_cancelled_while_it_runs_is_masked_on_a_node_that_was_down(cluster, client):
    node = follower_of(cluster)
    node.kill()
    task_id = send(client, "log_in", "hangs", PASSWORD)
    wait_until(lambda: client.task(task_id).progress, "the attempt", 60)
    client.cancel(task_id)
    node.start()
    cluster.wait_ready(60)
    assert_shown(cluster, task_id, "cancelled", "log_in('hangs', ***)")


def test_a_call_stays_masked_if_the_leader_dies_while_it_runs(cluster, client):
    task_id = send(client, "log_in", "hangs", PASSWORD)
    wait_until(lambda: client.task(task_id).progress, "the attempt", 60)
    leader = cluster.wait_leader()
    leader.kill()
    later_id = send(client, "log_in", "ada", PASSWORD)
    assert client.arguments(task_id).args == ["hangs", "***"]
    client.cancel(task_id)
    leader.start()
    cluster.wait_ready(60)
    assert_shown(cluster, task_id, "cancelled", "log_in('hangs', ***)")
    assert_shown(cluster, later_id, "done", "log_in('ada', ***)")


async def assert_rejects_marks(node):
    async with AsyncClient(node.native, timeout=60) as client:
        with pytest.raises(RequestError) as rejection:
            await client._mark_secrets(1, 0)
    assert rejection.value.code != "lease_lost"


def test_calls_run_throughout_an_upgrade_and_are_masked_after_it(tmp_path):
    cluster = LocalCluster(tmp_path)
    cluster.nodes[:] = [UpgradableNode(cluster, x, unpack(FIFTH_COMMIT)) for x in (1, 2, 3)]
    with cluster, Client(cluster.addresses, timeout=60) as client, worker_on(cluster.addresses):
        first = follower_of(cluster)
        for node in sorted(cluster.nodes, key=lambda node: node is not first):
            wait_for(client, send(client, "log_in", "ada", PASSWORD), "done")
            asyncio.run(assert_rejects_marks(first))
            node.upgrade()
            cluster.wait_ready(60)

        def is_masked():
            task_id = send(client, "log_in", "fails", PASSWORD)
            wait_for(client, task_id, "dead")
            return client.arguments(task_id).args == ["fails", "***"]

        wait_until(is_masked, "a masked call", 60)
