"""Batch handlers and debounced tasks on real nodes and workers, of this and a released version."""

import asyncio
import json
import sys
from contextlib import contextmanager

import pytest
from tests.support.apps import batch_tasks as tasks
from tests.support.compatibility.released import SECOND_COMMIT, UpgradableNode, unpack
from tests.support.documentation.manual import ROOT
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, raftq_inside, wait_until
from tests.support.real_nodes.secured import SecuredCluster

from raftq import App, AsyncClient, Conflict, InvalidRequest, ResultTimeout, TaskFailed
from raftq.local_cluster import LocalCluster

TARGET = "tests.support.apps.batch_tasks:app"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), 1) as started:
        yield started


@pytest.fixture(scope="module")
def release():
    return unpack(SECOND_COMMIT)


@contextmanager
def connected(cluster, monkeypatch, **options):
    """Let the tasks of the support module enqueue on a cluster."""
    app = App(cluster.addresses, **options)
    monkeypatch.setattr(tasks.app, "access", app.access)
    try:
        yield app
    finally:
        app.close()


@contextmanager
def worker(cluster, *words, python=(sys.executable,), cwd=ROOT, **variables):
    environment = ENVIRONMENT | {"RAFTQ_ADDRESSES": cluster.addresses} | variables
    with Program([*python, "-m", "raftq", "worker", *words], cwd=cwd, env=environment) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


def enqueue(app, task, *items):
    return app.enqueue_many([task.draft(each) for each in items])


def test_an_item_that_kills_its_worker_dies_alone(cluster, monkeypatch):
    with connected(cluster, monkeypatch) as app:
        *good, bad = enqueue(app, tasks.fatal, "a", "b", "c", "exit")
        with worker(cluster, TARGET, "-q", "fatal", "--lease", "2s"):
            assert app.gather(good, 60) == ["a of 1", "b of 1", "c of 1"]
            with pytest.raises(TaskFailed, match="2 crashes"):
                bad.result(60)


def test_each_item_keeps_the_masked_log_of_its_call(cluster, monkeypatch):
    with (
        connected(cluster, monkeypatch) as app,
        app.new_client() as client,
        worker(cluster, TARGET, "-q", "leak"),
    ):
        jobs = enqueue(app, tasks.leak, "hunter2", "swordfish")

        def logs():
            return [each.log for job in jobs for each in client.record(job.id).attempts if each.log]

        wait_until(lambda: len(logs()) == 2)
        assert all(each.endswith("checking ['***', '***']\n") for each in logs())


def test_a_waiting_result_follows_replacements_within_its_timeout(cluster, monkeypatch):
    async def replace_while_waiting():
        slow = tasks.index.options(debounce="1h")
        first = await slow.aenqueue(1, 0)
        waiting = asyncio.create_task(first.aresult(60))
        impatient = asyncio.create_task(app.job(first.id).aresult("200ms"))
        async with asyncio.timeout(30):
            while not impatient.done():
                await slow.aenqueue(1, 1)
        assert isinstance(impatient.exception(), ResultTimeout)
        await tasks.index.aenqueue(1, 2)
        assert await waiting == 2
        return first.id

    with connected(cluster, monkeypatch) as app, worker(cluster, TARGET, "-q", tasks.index.queue):
        assert tasks.index.job(asyncio.run(replace_while_waiting())).result(60) == 2


async def enqueue_together(cluster, *keywords):
    """Enqueue in one event-loop iteration, so that the client sends one request."""
    async with AsyncClient(cluster.addresses) as client:
        await client.enqueue("together", b"")
        calls = [client.enqueue("together", b"", **each) for each in keywords]
        return await asyncio.gather(*calls, return_exceptions=True)


def test_an_invalid_debounced_call_fails_alone(cluster):
    good, long = ({"debounce": "1s", "debounce_key": "k" * size} for size in (240, 241))
    plain, bad, debounced = asyncio.run(enqueue_together(cluster, {}, long, good))
    assert plain.created and debounced.created
    assert isinstance(bad, InvalidRequest) and "debounce_key is too long" in str(bad)


def test_a_filling_batch_survives_a_failover_under_a_restricted_token(tmp_path, monkeypatch):
    cluster = SecuredCluster(tmp_path)
    words = ["token", "new", "w", "--role", "work", "--queue", "in_thread", "--json"]
    restricted = json.loads(raftq_inside(*words).out)
    cluster.tokens.write_text(f"{cluster.tokens.read_text()}{restricted['line']}\n")
    variables = cluster.variables | {"RAFTQ_TOKEN": restricted["token"]}
    with (
        cluster,
        connected(cluster, monkeypatch, token=cluster.token, tls_ca=cluster.ca, timeout=30) as app,
        app.new_client() as client,
        worker(cluster, TARGET, "-q", "in_thread", **variables),
    ):
        app.gather(enqueue(app, tasks.in_thread, *"wxyz"), 60)
        jobs = enqueue(app, tasks.in_thread, "a", "b")
        leader = client.cluster().leader
        next(node for node in cluster.nodes if node.id == leader).kill()
        jobs += enqueue(app, tasks.in_thread, "c", "d")
        assert app.gather(jobs, 60) == [f"{each} of 4" for each in "abcd"]


def test_a_released_node_serves_batches_and_rejects_only_debounced_calls(
    tmp_path, release, monkeypatch
):
    cluster = LocalCluster(tmp_path, size=1)
    cluster.nodes[:] = [UpgradableNode(cluster, 1, release)]
    with cluster, connected(cluster, monkeypatch) as app:
        with worker(cluster, TARGET, "-q", "in_thread"):
            assert app.gather(enqueue(app, tasks.in_thread, "a", "b"), 60) == ["a of 2", "b of 2"]
        debounced = {"debounce": "1s", "debounce_key": "k"}
        first, bad, last = asyncio.run(enqueue_together(cluster, {}, debounced, {}))
        assert first.created and last.created
        assert isinstance(bad, Conflict) and "upgrade" in str(bad)


def test_a_released_worker_runs_items_and_debounced_calls_as_ordinary_tasks(
    cluster, release, tmp_path, monkeypatch
):
    (tmp_path / "before.py").write_text(
        "from raftq.worker import App\n"
        "app = App()\n"
        "@app.task(queue='partial')\n"
        "def partial(text: str) -> str: return text.upper()\n"
        f"@app.task(queue={tasks.index.queue!r})\n"
        "def index(doc: int, revision: int) -> int: return -revision\n"
    )
    old = {"python": (sys.executable, "-S"), "cwd": tmp_path, **release.environment}
    with connected(cluster, monkeypatch) as app, worker(cluster, "before:app", **old):
        assert app.gather(enqueue(app, tasks.partial, "a", "b"), 60) == ["A", "B"]
        jobs = app.enqueue_many([tasks.index.draft(2, revision) for revision in (1, 2)])
        assert app.gather(jobs, 60) == [-2, -2]
