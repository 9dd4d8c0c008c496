"""Limits by task name and per fair key, with the clients, workers and nodes of raftq 0.3.0."""

import json
import os
import subprocess
import sys
from functools import partial
from uuid import uuid4

import msgpack
import pytest
from tests.integration.operating.test_fields_across_versions import call as native_call
from tests.integration.operating.test_fields_across_versions import cluster_of
from tests.support.compatibility.released import FIFTH_COMMIT, unpack
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import raftq_inside, wait_until
from tests.support.real_nodes.nodes import call

from raftq.client import Client, KeyLimit
from raftq.local_cluster import LocalCluster
from raftq.protocol.task_limits import UNLIMITED_KEY
from raftq.protocol.wire.envelope import call_payload

APP = """
import json, os
from raftq import App

app = App()
QUEUE = os.environ["QUEUE"]

@app.task(name=QUEUE, queue=QUEUE, fair_key="{tenant}", **json.loads(os.environ["LIMITS"]))
def export(tenant): ...

unlimited = export.options(limit_key=None)
"""
PRELUDE = """
import os
from raftq.client import Client
from raftq.protocol.wire.envelope import call_payload
from tasks import *
client = Client(os.environ["RAFTQ_ADDRESSES"])
"""
ONE = {"concurrency": 1}


class Deployment:
    """An App with one task, whose name is that of its queue. The test leases its calls."""

    def __init__(self, directory, cluster, client):
        self.directory, self.cluster, self.client = directory, cluster, client
        self.queue = f"q{uuid4().hex}"
        (directory / "tasks.py").write_text(APP)

    def _python(self, run, arguments, limits, is_released):
        environment = {
            **os.environ,
            **(unpack(FIFTH_COMMIT).environment if is_released else {}),
            "RAFTQ_ADDRESSES": self.cluster.addresses,
            "QUEUE": self.queue,
            "LIMITS": json.dumps(limits),
        }
        command = [sys.executable, *(["-S"] if is_released else []), *arguments]
        return run(command, cwd=self.directory, env=environment, text=True)

    def released(self, code, limits=ONE):
        return self._python(subprocess.check_output, ["-c", PRELUDE + code], limits, True)

    def released_cli(self, line):
        return self._python(subprocess.check_output, ["-m", "raftq", *line.split()], ONE, True)

    def start_and_stop_worker(self, limits=ONE, *, is_released=False):
        """Run a worker that leases none of the calls, until it has stored the App's limits."""
        idle = f"idle-{uuid4().hex}"
        arguments = ["-m", "raftq", "worker", "tasks:app", "--queue", idle]

        def is_started():
            is_listed = any(x.about and idle in x.about.queues for x in self.client.workers())
            return is_listed and (status := self.status()) and (is_released or status.tasks)

        with self._python(Program, arguments, limits, is_released) as process:
            try:
                wait_until(is_started, 60)
            finally:
                process.terminate()

    def status(self):
        return next((x for x in self.client.limits() if x.key == self.queue), None)

    def payload(self, tenant):
        return call_payload(self.queue, [tenant], {})

    def lease(self):
        return self.client.lease(self.queue, worker="test", count=100, lease="1h")

    def leased(self):
        return sorted(map(tenant_of, self.lease()))


def tenant_of(lease):
    return msgpack.unpackb(lease.payload)[2][0]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes")) as cluster:
        yield cluster


@pytest.fixture
def deployment(tmp_path, cluster):
    with Client(cluster.addresses) as client:
        yield Deployment(tmp_path, cluster, client)


def test_an_upgrade_keeps_opt_outs_unlimited_and_runs_parked_calls_in_fair_order(tmp_path):
    cluster = cluster_of(tmp_path / "nodes", [unpack(FIFTH_COMMIT)] * 3)
    with cluster, Client(cluster.addresses) as client:
        app = Deployment(tmp_path, cluster, client)
        app.start_and_stop_worker(is_released=True)
        app.released("for x in ['noisy'] * 8: export.enqueue(x)")
        (holder,) = app.lease()
        app.released("for x in ['small'] * 2: export.enqueue(x)\nunlimited.enqueue('0 leased')")
        assert (app.leased(), app.status().parked) == (["0 leased"], 9)

        app.released("unlimited.enqueue('1 before')")
        for node in cluster.nodes:
            node.upgrade()
            cluster.wait_ready(60)
            app.released(f"unlimited.enqueue('2 after {node.id}')")
        app.start_and_stop_worker()
        app.released("unlimited.enqueue('3 declared')")
        client.enqueue(app.queue, app.payload("keyless"))
        upgrading = [f"2 after {node.id}" for node in cluster.nodes]
        assert app.leased() == ["1 before", *upgrading, "3 declared"]

        order = []
        for _ in range(10):
            client.ack(holder.token)
            (holder,) = app.lease()
            order.append(tenant_of(holder))
        assert sorted(order[:5]) == ["keyless", "noisy", "noisy", "small", "small"]
        assert (order[5:], app.status().parked) == (["noisy"] * 5, 0)


def test_an_upgrade_keeps_a_schedule_unlimited_until_it_is_saved_again(tmp_path):
    cluster = cluster_of(tmp_path / "nodes", [unpack(FIFTH_COMMIT)])
    with cluster, Client(cluster.addresses) as client:
        app = Deployment(tmp_path, cluster, client)
        app.start_and_stop_worker(is_released=True)
        app.released("app.schedule(every='1s', name=QUEUE, overlap='allow').save(unlimited, 'a')")
        cluster.nodes[0].upgrade()
        cluster.wait_ready(60)
        app.start_and_stop_worker()
        path = f"/v1/schedules/{app.queue}"
        stored = call(cluster.nodes[0], "GET", path).json["schedule"]
        call(cluster.nodes[0], "PUT", path, {**stored, "paused": True})
        assert client.resume_schedule(app.queue)
        assert client.pause_schedule(app.queue)
        app.released("assert client.resume_schedule(QUEUE)")
        runs = client.schedule(app.queue).runs
        wait_until(lambda: client.schedule(app.queue).runs >= runs + 3, 60)
        assert len(app.lease()) >= runs + 3
        assert (app.status().leased, app.status().parked) == (0, 0)

        client.set_schedule(app.queue, app.queue, app.payload("b"), every="1s", overlap="allow")
        runs = client.schedule(app.queue).runs
        wait_until(lambda: client.schedule(app.queue).runs >= runs + 3, 60)
        assert app.leased().count("b") == 1


def test_only_a_released_client_opts_out_by_omitting_the_key_on_any_node(deployment, cluster):
    app = deployment
    app.start_and_stop_worker()
    app.client.enqueue(app.queue, app.payload("holder"))
    assert app.leased() == ["holder"]
    for node in cluster.nodes:
        for tenant, suffix in [("released", ""), ("current", " fields/3")]:
            task = [uuid4().bytes, app.payload(tenant)]
            native_call(node, "enqueue", app.queue, [task], suffix=suffix)
        body = {"tasks": [{"call": {"name": app.queue, "args": ["http"]}}]}
        assert call(node, "POST", f"/v1/queues/{app.queue}/tasks", body).status == 201
    assert (app.leased(), app.status().parked) == (["released"] * 3, 6)


def test_an_override_binds_the_opt_outs_of_a_released_client(deployment):
    app = deployment
    app.start_and_stop_worker()
    app.released("for x in 'abc': unlimited.enqueue(x)")
    app.client.set_override(app.queue, app.queue, concurrency=2)
    assert len(app.lease()) == 2
    app.client.set_override(app.queue, app.queue)
    assert len(app.lease()) == 1


def test_a_new_limit_binds_the_backlog_of_a_released_client(deployment):
    app = deployment
    app.released("for x in 'abc': export.enqueue(x)", limits={})
    app.start_and_stop_worker()
    assert (app.leased(), app.status().parked) == (["a"], 2)


def test_a_released_worker_changes_only_the_total_limit(deployment):
    app = deployment
    app.start_and_stop_worker({"concurrency": 9, "concurrency_per_key": 1})
    app.start_and_stop_worker({"concurrency": 5}, is_released=True)
    wait_until(lambda: app.status().limit == KeyLimit(5))
    app.released("for x in 'aabb': export.enqueue(x)")
    assert app.leased() == ["a", "b"]


def test_no_reader_sees_an_opt_out_and_a_released_one_reads_the_new_replies(deployment, cluster):
    app, queue = deployment, deployment.queue
    app.start_and_stop_worker({"concurrency_per_key": 1})
    app.released(
        "for x in 'aa': export.enqueue(x)\n"
        "client.enqueue(QUEUE, call_payload(QUEUE, ['b'], {}))\n"
        "client.set_schedule(QUEUE, QUEUE, call_payload(QUEUE, ['c'], {}), every='1h')\n"
        "client.bind(QUEUE, QUEUE, name=QUEUE)"
    )
    (done,) = [lease for lease in app.lease() if tenant_of(lease) == "b"]
    app.client.ack(done.token)
    wait_until(lambda: app.client.search(queue=queue, states=["done"]).tasks)
    (parked,) = app.client.tasks(queue=queue, states=["blocked"])
    (binding,) = [each for each in app.client.bindings() if each.queue == queue]
    assert binding.options.limit_key == UNLIMITED_KEY
    app.client.set_schedule(queue, queue, app.payload("c"), every="1h", limit_key=UNLIMITED_KEY)

    shown = app.released(
        "print(client.limits(), client.queues(), client.schedules(), client.bindings())\n"
        "for task in client.tasks(queue=QUEUE):\n"
        "    print(task, client.why(task.id), client.record(task.id))"
    )
    assert "fair_key_limit" in shown
    lines = ["limit list", f"queue show {queue}", f"task show {parked.uuid}"]
    lines += [f"task show {done.uuid}", f"schedule show {queue}", "topic list"]
    shown += "".join(app.released_cli(f"{line} --json") for line in lines)
    for line in [*lines, *(f"{line} --json" for line in lines)]:
        ended = raftq_inside(*line.split(), RAFTQ_ADDRESSES=cluster.addresses)
        assert ended.code == 0, ended.err
        shown += ended.out
    for path in ("schedules", "bindings", f"tasks/{done.uuid}/record", "search/export"):
        status, body = cluster.nodes[0].get(f"/v1/{path}")
        assert status == 200
        shown += body.decode()
    assert UNLIMITED_KEY not in shown
    assert not app.client.search(text=UNLIMITED_KEY).tasks


def saved_key(client, name):
    options = client.schedule(name).schedule.options
    return options and options.limit_key


def test_a_schedule_opts_out_only_if_a_released_client_changes_it_under_a_limit(
    deployment, cluster
):
    app, name = deployment, deployment.queue

    def is_unlimited():
        call(cluster.nodes[0], "GET", f"/v1/schedules/{name}")
        (row,) = call(cluster.nodes[0], "POST", "/page/schedules", {"name": name}).json["schedules"]
        return row["is_unlimited"]

    save = "client.set_schedule(QUEUE, QUEUE, call_payload(QUEUE, ['a'], {}), cron=%r)\n"
    app.released(save % "@daily")
    app.start_and_stop_worker()
    app.released(save % "@daily" + "client.pause_schedule(QUEUE)\nclient.resume_schedule(QUEUE)")
    assert not is_unlimited()
    app.released(save % "@hourly")
    wait_until(is_unlimited)


def test_pausing_a_schedule_keeps_its_opt_out_with_every_client(deployment, cluster):
    app, name = deployment, deployment.queue
    app.client.set_schedule(name, name, app.payload("a"), every="1h", limit_key=UNLIMITED_KEY)
    http = partial(call, cluster.nodes[0])

    def pause_over_http():
        schedule = http("GET", f"/v1/schedules/{name}").json["schedule"]
        http("PUT", f"/v1/schedules/{name}", {**schedule, "paused": True})

    for pause in (
        pause_over_http,
        partial(app.released, "client.pause_schedule(QUEUE)"),
        partial(app.client.pause_schedule, name),
    ):
        pause()
        assert app.client.resume_schedule(name)
        assert saved_key(app.client, name) == UNLIMITED_KEY
    app.client.set_schedule(name, name, app.payload("a"), every="1h")
    assert saved_key(app.client, name) is None


def test_a_binding_opts_out_only_if_a_released_client_changes_it_under_a_limit(deployment):
    app, bind = deployment, "client.bind(QUEUE, QUEUE, name=QUEUE, priority=%d)"
    app.released(bind % 1)
    app.start_and_stop_worker()
    for priority, leased_count in [(1, 1), (2, 2)]:
        app.released(bind % priority)
        for tenant in "ab":
            app.client.publish(app.queue, app.payload(tenant))
        assert len(app.lease()) == leased_count
