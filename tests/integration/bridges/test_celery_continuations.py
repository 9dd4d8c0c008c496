"""Celery's retries, chain links and callbacks are accepted work, unlike a task's own `delay`."""

from collections import Counter
from pathlib import Path

import pytest
from tests.support.apps import celery_flows
from tests.support.apps.celery_flows import FLOWS, MORE_FLOWS, PREFORK_FLOWS
from tests.support.compatibility import released
from tests.support.real_nodes.clusters import wait_until

WORKER = "celery -A flows worker"
QUIET = "--without-mingle --without-gossip --without-heartbeat"


def send(project, names, **settings):
    url = f"{project.url}?timeout=1s"
    settings = {"broker_url": url, "result_backend": url, **settings}
    project.save("flows.py", f"SETTINGS = {settings}\n{Path(celery_flows.__file__).read_text()}")
    project.run(f"import flows; flows.send({list(names)})")


def expect_notes(project, names):
    expected = [*names, *["callback after a delay"] * ("delay fails" in names)]
    try:
        wait_until(lambda: set(project.lines("notes")) >= set(expected))
    finally:
        notes = Counter(project.lines("notes"))
        if "errback of a time limit" in notes:  # Celery calls it twice, on any broker.
            notes["errback of a time limit"] = 1
        assert notes == Counter(expected), project.lines("log", str)


@pytest.mark.parametrize(
    ("pool", "settings"),
    [
        ("prefork", {"task_acks_late": True, "task_send_sent_event": True}),
        ("threads", {"task_acks_late": False}),
        ("gevent", {"task_acks_late": True}),
        ("solo", {"task_acks_late": False}),
    ],
)
def test_a_worker_continues_every_flow_in_a_full_cluster(project, pool, settings):
    names = [*FLOWS, *MORE_FLOWS, *(PREFORK_FLOWS if pool == "prefork" else ())]
    send(project, names, **settings)
    project.client.enqueue("backlog", b"")
    project.client.set_quota(max_tasks=1)
    project.client.bind("monitor", "kombu.celeryev.#")
    project.start(f"{WORKER} -P {pool} -c 2 -E --without-mingle")
    expect_notes(project, names)


def test_the_only_worker_drains_a_full_queue_whose_tasks_all_continue(project):
    names = ["retry", "chain", "chord in a chain", "replace"] * 3
    # This backend has no native chords, so Celery polls for their headers with a task.
    (project.directory / "results").mkdir()
    send(project, names, result_backend=f"file://{project.directory}/results")
    project.client.set_queue("celery", max_tasks=len(names))
    project.start(f"{WORKER} {QUIET} -P solo")
    wait_until(lambda: sorted(project.lines("notes")) == sorted(names))


@pytest.mark.parametrize(("pool", "acks_late"), [("prefork", False), ("threads", True)])
def test_every_flow_waits_through_an_outage(project, pool, acks_late):
    send(project, FLOWS, task_acks_late=acks_late)
    gate = project.directory / "closed"
    gate.touch()
    project.start(f"{WORKER} {QUIET} -P {pool} -c {len(FLOWS)}")
    wait_until(lambda: len(project.lines("started")) == len(FLOWS))
    project.cluster.kill_all()
    gate.unlink()
    wait_until(lambda: "delay fails" in project.lines("notes"))
    wait_until(lambda: project.lines("log", str).count("waiting for the raftq") > len(FLOWS))
    project.cluster.start()
    expect_notes(project, FLOWS)
    assert len(project.lines("started")) == len(FLOWS)


@pytest.mark.parametrize("release", [released.FIFTH_COMMIT])
def test_on_old_nodes_a_worker_waits_for_capacity_and_can_still_shut_down(project):
    names = ["retry", "chain", "replace", "routed link"]
    send(project, names, task_acks_late=True)
    project.client.set_quota(max_tasks=len(names))
    worker = project.start(f"{WORKER} {QUIET} -c {len(names)}")
    wait_until(lambda: project.lines("log", str).count("its quota is") > len(names))
    worker.terminate()
    assert worker.wait(60) == 0, project.lines("log", str)
    assert project.client.queue("celery").counts["ready"] == len(names)

    project.client.set_quota(max_tasks=10 * len(names))
    project.start(f"{WORKER} {QUIET} -P solo")
    expect_notes(project, names)


def test_a_worker_with_a_waiting_retry_and_heartbeats_shuts_down_in_an_outage(project):
    send(project, ["retry"], task_acks_late=False)
    gate = project.directory / "closed"
    gate.touch()
    worker = project.start(f"{WORKER} -c 1 --without-mingle --heartbeat-interval 1")
    wait_until(lambda: project.lines("started"))
    project.cluster.kill_all()
    gate.unlink()
    wait_until(lambda: "ForkPoolWorker-1] waiting for the raftq" in project.lines("log", str))
    worker.terminate()
    assert worker.wait(90) == 0
    assert "could not send a task's retry" in project.lines("log", str)


def test_a_failed_message_without_a_workflow_is_acked(project):
    send(project, [], task_acks_late=True)
    project.run("""
from flows import app
with app.producer_or_acquire() as producer:
    producer.publish([[], {}, None], "celery", headers={"task": "flows.failing", "id": "x"})
""")
    project.start(f"{WORKER} {QUIET} -P solo")
    wait_until(lambda: project.client.queue("celery").counts["done"])
