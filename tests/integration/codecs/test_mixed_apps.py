"""Producers and workers whose codecs differ, as they do during a deployment."""

import subprocess
import sys

import pytest
from tests.integration.codecs.workers import SECONDS, app_for, running_worker, waits_at
from tests.support.apps.encoded_tasks import MARKER, NEW_KEY, OLD_KEY, build, codecs_of, indexed
from tests.support.compatibility.released import THIRD_COMMIT, unpack
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until
from tests.support.real_nodes.installations import installation, one_per_group

from raftq import App, Client, TaskFailed
from raftq.codecs import Encrypt, UndecodableValue
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import Conflict

LARGE = MARKER * 10_000
RELEASED_APP = """
from pathlib import Path
from raftq import App

app = App()

@app.task(name="shout")
def shout(*args, **kwargs):
    Path("called").touch()
"""


@pytest.fixture
def addresses(tmp_path):
    with LocalCluster(tmp_path / "nodes", 1) as cluster:
        yield cluster.addresses


def reasons(job):
    return " ".join(reason.text for reason in job.why().reasons)


def test_a_worker_without_the_codecs_leaves_a_task_to_one_that_has_them(addresses, tmp_path):
    store = {"location": tmp_path / "store"}
    with (
        app_for(addresses, keys=[NEW_KEY]) as encrypting,
        app_for(addresses, **store) as offloading,
        app_for(addresses) as plain,
        Client(addresses, timeout=SECONDS) as client,
    ):
        durable = offloading.tasks["index.thread"].options(max_attempts=1).enqueue("a", 100_000)
        with running_worker(tmp_path / "worker", addresses, **store):
            wait_until(lambda: waits_at(durable, "signal"), SECONDS)
        jobs = [encrypting.tasks["shout"].enqueue("a"), offloading.tasks["shout"].enqueue(LARGE)]
        durable.signal("approve", "yes")
        with running_worker(tmp_path / "worker", addresses):
            wait_until(lambda: Encrypt(NEW_KEY).key_ids[0] in reasons(jobs[0]), SECONDS)
            wait_until(lambda: "Offload" in reasons(jobs[1]), SECONDS)
            with pytest.raises(TaskFailed, match="has no store"):
                durable.result(SECONDS)
            wait_until(lambda: all(job.status().state == "scheduled" for job in jobs), SECONDS)
            client.pause("default")  # Otherwise the worker could be killed during its next try.
            wait_until(lambda: all(job.status().state != "leased" for job in jobs), SECONDS)
        assert [job.status().failures for job in jobs] == [0, 0]

        client.retry(durable.id)
        for job in jobs:
            client.edit(job.id, delay=0)
        client.resume("default")
        settings = store | {"keys": [OLD_KEY, NEW_KEY]}
        with (
            running_worker(tmp_path / "worker", addresses, **settings),
            app_for(addresses, **settings) as app,
        ):
            results = app.gather([app.job(job.id) for job in (*jobs, durable)], SECONDS)
        assert results == ["Aa", LARGE.upper() + LARGE, indexed("a", 100_000, "yes")]
        for reader, message in ((plain, "has no keys"), (encrypting, "add that key")):
            with pytest.raises(UndecodableValue, match=message):
                reader.job(jobs[0].id).result(SECONDS)


def test_the_reason_for_a_requeue_does_not_quote_an_argument(addresses, tmp_path):
    with (
        App(addresses, codecs=[Encrypt(NEW_KEY)], timeout=SECONDS) as app,
        running_worker(tmp_path / "worker", addresses, keys=[NEW_KEY]) as worker,
    ):

        @app.task(name="index.thread")
        def newer(title: str, repeats: int, **options: str) -> None: ...

        job = newer.enqueue("a", 1, **{MARKER: "b"})
        wait_until(lambda: "InvalidArguments" in reasons(job), SECONDS)
        wait_until(lambda: MARKER in worker.log, SECONDS)
        assert MARKER not in reasons(job)


def test_ids_are_deduplicated_after_codecs_are_added(addresses, tmp_path):
    def enqueue(app, *texts):
        shout = app.tasks["shout"]
        drafts = [shout.options(id=f"id-{text[0]}").draft(text) for text in texts]
        return [job.created for job in app.enqueue_many(drafts)]

    with (
        app_for(addresses) as plain,
        app_for(addresses, location=tmp_path / "store") as offloading,
        app_for(addresses, keys=[NEW_KEY], location=tmp_path / "store") as encrypting,
    ):
        enqueue(plain, "1", LARGE)
        assert enqueue(offloading, "1", LARGE) == [False, False]
        assert enqueue(encrypting, "1", "2", LARGE) == [False, True, False]
        with pytest.raises(Conflict):
            enqueue(encrypting, "1 differs")
        with pytest.raises(Conflict):  # The new task has no checksum of its plain arguments.
            enqueue(plain, "2")


def test_spread_tasks_are_encoded_in_every_group(tmp_path):
    settings = {"keys": [NEW_KEY], "location": tmp_path / "store"}
    with installation(tmp_path, 2, "spread") as groups:
        addresses = groups[0].addresses
        with (
            build(codecs_of(**settings), addresses, spread=["spread"], timeout=SECONDS) as app,
            running_worker(tmp_path / "worker", addresses, **settings),
        ):
            for job in one_per_group(lambda: app.tasks["spread"].enqueue(LARGE), {0, 1}).values():
                assert job.result(SECONDS) == LARGE + LARGE
                assert len(list((tmp_path / "store" / str(job.id)).iterdir())) == 2
                job.erase()
                assert not (tmp_path / "store" / str(job.id)).exists()


@pytest.mark.slow
def test_a_released_worker_never_calls_a_task_with_encoded_values(addresses, tmp_path):
    release = unpack(THIRD_COMMIT)
    (tmp_path / "released.py").write_text(RELEASED_APP)
    with (
        app_for(addresses, keys=[NEW_KEY]) as encrypting,
        app_for(addresses, location=tmp_path / "store") as offloading,
        Client(addresses, timeout=SECONDS) as client,
    ):
        shout = offloading.tasks["shout"]
        child = (shout.s("a") | shout.s()).enqueue()
        (parent,) = client.lease("default", worker="newer")
        client.ack(parent.token, offloading._codecs.encode(bytes(100_000), parent.task_id, 100))
        jobs = [child, shout.enqueue(LARGE), encrypting.tasks["shout"].enqueue("a")]
        worker = subprocess.Popen(
            [sys.executable, "-S", "-m", "raftq.cli.main", "worker", "released:app"],
            cwd=tmp_path,
            env=ENVIRONMENT | dict(release.environment) | {"RAFTQ_ADDRESSES": addresses},
            stderr=subprocess.DEVNULL,
        )
        try:
            for job in jobs:
                wait_until(lambda job=job: job.status().progress or job.status().errors, SECONDS)
        finally:
            worker.terminate()
            worker.wait(SECONDS)
        assert not (tmp_path / "called").exists()
        assert [job.status().failures for job in jobs[1:]] == [0, 0]
