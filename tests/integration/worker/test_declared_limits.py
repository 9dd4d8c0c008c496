"""Workers declare and withdraw an App's limits on real nodes, also during an upgrade."""

from contextlib import contextmanager

import pytest
from tests.integration.operating.test_fields_across_versions import cluster_of
from tests.integration.worker.command import WorkerCommand
from tests.support.compatibility.released import FIFTH_COMMIT, unpack
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.secured import SecuredCluster, make_token

from raftq import App, Client
from raftq.client import KeyLimit
from raftq.local_cluster import LocalCluster
from raftq.protocol.task_limits import LimitedTask
from raftq.protocol.wire.envelope import call_payload

APP = """
import os
from raftq import App, current

app = App()

@app.task(queue="crm", fair_key="{tenant}", **LIMITS)
def export(tenant: str) -> None: ...

@app.task(queue="crm")
def pid() -> int:
    return os.getpid()

@app.batch(size=10, wait="10ms", fair_key="{item}", rate_per_key="2/h burst 2", limit_key="batch")
def index(tenants: list[str]) -> list[str]:
    return tenants
"""
BOTH = {"concurrency": 5, "concurrency_per_key": 1}
EXPORT = LimitedTask("crm", "export")


@contextmanager
def worker(directory, cluster, limits, *arguments, **environment):
    """Run a worker with an App of its own, and yield it when it has declared that."""
    directory.mkdir()
    (directory / "crm.py").write_text(APP.replace("LIMITS", repr(limits)))
    command = WorkerCommand(directory, cluster.addresses)
    command.environment = environment
    try:
        command.start("crm:app", *arguments)
        wait_until(lambda: command.events("worker_ready"), 60)
        yield command
    finally:
        command.end()


def status_of(client, key="export"):
    return next(status for status in client.limits() if status.key == key)


def call_by_name(client, name, *args, queue="crm", **options):
    return client.enqueue(queue, call_payload(name, args, {}), **options).id


def states(client, ids):
    return [client.task(id).state for id in ids]


def recycle(command, client):
    count = len(command.events("worker_ready"))
    call_by_name(client, "pid")
    wait_until(lambda: len(command.events("worker_ready")) > count, 60)


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(tmp_path / "nodes", size=1) as running:
        yield running


def test_a_limit_binds_calls_by_name_in_served_queues_until_it_leaves_the_code(tmp_path, cluster):
    queues = "-q", "crm", "-q", "urgent"
    with Client(cluster.addresses, timeout=60) as client:
        ids = [call_by_name(client, "export", "a", queue=queue) for queue in ("crm", "urgent")]
        with worker(tmp_path / "limited", cluster, {"rate": "1/h"}, *queues):
            wait_until(lambda: sorted(states(client, ids)) == ["blocked", "done"], 60)
        with worker(tmp_path / "unlimited", cluster, {}, *queues):
            new = [call_by_name(client, "export", "a", queue=queue) for queue in ("crm", "urgent")]
            wait_until(lambda: states(client, new) == ["done", "done"], 60)
            assert status_of(client).tasks == []


def test_a_batch_takes_only_the_items_that_their_tenants_may_start(tmp_path, cluster):
    with Client(cluster.addresses, timeout=60) as client:
        ids = [call_by_name(client, "index", x, queue="index", fair_key=x) for x in "aaaab"]
        with worker(tmp_path / "worker", cluster, {}):
            expected = ["done", "done", "blocked", "blocked", "done"]
            wait_until(lambda: states(client, ids) == expected, 60)


def test_a_worker_declares_for_the_queues_that_its_token_covers(tmp_path):
    cluster = SecuredCluster(tmp_path, size=1)
    token, line = make_token("urgent", "--role", "work", "--queue", "urgent")
    with cluster.tokens.open("a") as file:
        print(line, file=file)
    environment = {"RAFTQ_TOKEN": token, "RAFTQ_TLS_CA": str(cluster.ca)}
    operator = Client(cluster.addresses, token=cluster.token, tls_ca=cluster.ca, timeout=60)
    with cluster, operator:
        # Only an operator can store the limits of a key that is not named after a covered queue.
        everything = {"RAFTQ_TOKEN": cluster.token, "RAFTQ_TLS_CA": str(cluster.ca)}
        with worker(tmp_path / "operator", cluster, {}, **everything):
            operator.set_limit("export", concurrency=5)
        limited = {"concurrency": 5}
        with worker(tmp_path / "limited", cluster, limited, "-q", "urgent", **environment):
            assert status_of(operator).tasks == [LimitedTask("urgent", "export", False)]
        with worker(tmp_path / "unlimited", cluster, {}, "-q", "urgent", **environment):
            assert status_of(operator).tasks == []


@pytest.mark.parametrize("is_recycled", [False, True])
def test_a_running_worker_declares_its_limits_after_the_upgrade(tmp_path, is_recycled):
    cluster = cluster_of(tmp_path / "nodes", [unpack(FIFTH_COMMIT)] * 3)
    recycling = ("--max-process-tasks", "1") * is_recycled
    with cluster, Client(cluster.addresses, timeout=60) as client:
        if is_recycled:  # This worker starts in the middle of the upgrade, the other before it.
            for node in cluster.nodes[1:]:
                node.upgrade()
                cluster.wait_ready(60)
        with worker(tmp_path / "worker", cluster, BOTH, *recycling) as command:
            assert (status_of(client).limit, status_of(client).tasks) == (KeyLimit(5), [])
            client.set_limit("export", concurrency=3)
            if is_recycled:
                recycle(command, client)
            for node in cluster.nodes:
                if node.is_old:
                    node.upgrade()
                    cluster.wait_ready(60)
            wait_until(lambda: command.events("limits_declared"), 60)
            status = status_of(client)
            assert (status.limit, status.per_fair_key) == (KeyLimit(3), KeyLimit(1))
            assert EXPORT in status.tasks
            assert len(command.events("limits_per_key_pending")) == 1


def test_an_opt_out_is_unlimited_and_hidden_on_older_nodes(tmp_path):
    cluster = cluster_of(tmp_path / "nodes", [unpack(FIFTH_COMMIT)])
    with cluster, App(cluster.addresses, timeout=60) as app, app.new_client() as client:
        export = app.task(name="export", concurrency=1)(lambda: None)
        client.set_limit("export", concurrency=1)
        jobs = app.enqueue_many(export.options(limit_key=None).draft() for _ in range(2))
        assert [job.status().options for job in jobs] == [None, None]
        assert len(client.lease("default", worker="test", count=2)) == 2
