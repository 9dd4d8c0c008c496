"""Offloading to a real S3-compatible server."""

import obstore
import pytest
from tests.integration.codecs.workers import SECONDS, app_for, running_worker, waits_at
from tests.support.apps.encoded_tasks import EXECUTIONS, MARKER, NEW_KEY, digest, indexed
from tests.support.object_store import object_store as object_store
from tests.support.object_store import options_for
from tests.support.real_nodes.clusters import wait_until

from raftq import Client, TaskFailed
from raftq.codecs import StoreUnavailable, UndecodableValue
from raftq.local_cluster import LocalCluster, free_ports

LARGE = MARKER * 10_000


@pytest.fixture(scope="module")
def settings(object_store):
    return {"keys": [NEW_KEY], "location": object_store.url, "options": object_store.options}


@pytest.fixture(scope="module")
def app(tmp_path_factory, settings):
    directory = tmp_path_factory.mktemp("s3")
    with (
        LocalCluster(directory / "nodes", 1) as cluster,
        running_worker(directory / "worker", cluster.addresses, "--children=2", **settings),
        app_for(cluster.addresses, **settings) as app,
    ):
        yield app


@pytest.mark.parametrize(
    ("execution", "size_bytes"),
    [
        *[(execution, 1_200_000) for execution in EXECUTIONS],
        pytest.param("async", 50_000_000, marks=pytest.mark.extended),
    ],
)
def test_a_large_value_passes_between_steps(app, object_store, execution, size_bytes):
    repeats = size_bytes // len(MARKER) + 1
    job = app.tasks[f"index.{execution}"].enqueue(MARKER, repeats)
    job.signal("approve", LARGE)
    assert job.result(3 * SECONDS) == indexed(MARKER, repeats, LARGE)
    contents = object_store.objects(str(job.id)).values()
    assert max(map(len, contents)) > size_bytes
    assert not any(MARKER.encode() in content for content in contents)
    job.erase()
    assert object_store.objects(str(job.id)) == {}


def test_a_process_that_has_used_the_store_can_fork(app):
    assert app.tasks["forks"].enqueue(LARGE).result(SECONDS) == digest(2 * (LARGE.upper() + LARGE))


def test_a_task_whose_object_is_missing_continues_once_it_is_back(app, object_store):
    job = app.tasks["index.thread"].options(max_attempts=1).enqueue(MARKER, 10_000)
    wait_until(lambda: waits_at(job, "signal"), SECONDS)
    ((path, content),) = object_store.objects(str(job.id)).items()
    obstore.delete(object_store.client, path)
    job.signal("approve", "yes")
    with pytest.raises(TaskFailed, match=f"{path} is not in {object_store.url}"):
        job.result(SECONDS)
    obstore.put(object_store.client, path, content)
    with Client(app.addresses, timeout=SECONDS) as client:
        client.retry(job.id)
    assert app.job(job.id).result(SECONDS) == indexed(MARKER, 10_000, "yes")


def test_a_changed_object_is_never_returned(app, object_store):
    job = app.tasks["shout"].enqueue(MARKER * 3_000)
    wait_until(lambda: job.status().state == "done", SECONDS)
    ((path, content),) = object_store.objects(str(job.id)).items()
    obstore.put(object_store.client, path, content[::-1])
    with pytest.raises(UndecodableValue, match="was changed"):
        job.result()


@pytest.mark.parametrize("fault", ["down", "forbidden"])
def test_an_unusable_store_is_not_mistaken_for_a_missing_value(app, object_store, settings, fault):
    job = app.tasks["shout"].enqueue(LARGE)
    job.result(SECONDS)
    if fault == "down":
        options = options_for(free_ports(1)[0], retry_config={"max_retries": 0})
    else:
        options = options_for(object_store.port, secret_access_key="wrong")
    with app_for(app.addresses, **settings | {"options": options}) as broken:
        with pytest.raises(StoreUnavailable, match=r"cannot read.*(refused|SignatureDoesNotMatch)"):
            broken.job(job.id).result(SECONDS)
        for _ in range(5):  # A client that has made some calls makes the next on its own thread.
            assert broken.tasks["shout"].enqueue("a").result(SECONDS) == "Aa"
            with pytest.raises(StoreUnavailable, match="cannot write"):
                broken.tasks["shout"].enqueue(LARGE)
