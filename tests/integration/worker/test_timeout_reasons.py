"""What the timeout of `result` reports on real nodes, and how long that takes."""

import asyncio
import signal
import time

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.real_nodes.clusters import wait_until

from raftq import App, AsyncClient, ResultTimeout
from raftq.app.jobs import timeout_reasons
from raftq.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as cluster:
        yield cluster


@pytest.fixture
def app(cluster):
    with App(cluster.addresses) as app:
        yield app


def test_timeout_reports_a_task_that_no_worker_knows(cluster, app, tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(
        "import raftq\napp = raftq.App()\napp.task(name='known')(lambda: None)"
    )
    worker = WorkerCommand(tmp_path, cluster.addresses)
    try:
        worker.start_and_wait("shop:app")
        job = app.task(name="typed_in_a_shell")(lambda: None).enqueue()
        wait_until(lambda: job.status().state == "scheduled")
    finally:
        worker.end()
    expected = "queue 'default': .* no task is named 'typed_in_a_shell'"
    with pytest.raises(ResultTimeout, match=expected):
        job.result("10ms")
    monkeypatch.setattr(timeout_reasons, "_BURST_SECONDS", -1e9)  # The budget is used up.
    monkeypatch.setattr(timeout_reasons, "_REUSE_SECONDS", -1.0)
    with pytest.raises(ResultTimeout, match=expected):
        job.result(0)


@pytest.mark.parametrize("route", ["async", "shared", "direct"])
def test_node_that_stops_before_the_explanation_barely_delays_the_timeout(
    cluster, app, monkeypatch, route
):
    send = app.task(name="send", queue="mail")(lambda: None)
    job = send.enqueue()
    for _ in range(20 if route == "direct" else 0):  # A frequent caller gets its own connection.
        send.enqueue()
    node, why = cluster.nodes[0], AsyncClient.why

    async def freeze_and_ask(client, *args, **options):
        node.send(signal.SIGSTOP)
        return await why(client, *args, **options)

    monkeypatch.setattr(AsyncClient, "why", freeze_and_ask)
    began_at = time.monotonic()
    try:
        with pytest.raises(ResultTimeout, match=r"queue 'mail'.*job\.why"):
            asyncio.run(job.aresult(0)) if route == "async" else job.result(0)
        assert time.monotonic() - began_at < 2
    finally:
        node.send(signal.SIGCONT)
    assert job.status().state == "ready"
