"""Celery's retries, chain links and callbacks are accepted work, unlike a task's own `delay`."""

import signal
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


def count_waits(project):
    return project.lines("log", str).count("waiting for the raftq")


def run_into_outage(project, names, options, **settings):
    """Stop the cluster while some flows run, and return their worker once it waits with them."""
    send(project, names, **settings)
    gate = project.directory / "closed"
    gate.touch()
    worker = project.start(f"{WORKER} {options}")
    wait_until(lambda: len(project.lines("started")) == len(names))
    project.cluster.kill_all()
    gate.unlink()
    wait_until(lambda: count_waits(project) > len(names))
    return worker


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
    run_into_outage(project, FLOWS, f"{QUIET} -P {pool} -c {len(FLOWS)}", task_acks_late=acks_late)
    wait_until(lambda: "delay fails" in project.lines("notes"))
    project.cluster.start()
    expect_notes(project, FLOWS)
    assert len(project.lines("started")) == len(FLOWS)


@pytest.mark.parametrize("release", [released.FIFTH_COMMIT])
def test_at_the_quota_of_an_old_node_a_continuation_fails_and_frees_its_slot(project):
    send(project, ["retry", "chain"])
    project.client.enqueue("backlog", b"")
    project.client.set_quota(max_tasks=1)
    project.start(f"{WORKER} {QUIET} -P solo")
    wait_until(lambda: len(project.lines("started")) == 2)
    assert "counts as a new task" in project.lines("log", str)


@pytest.mark.parametrize("release", [released.FIFTH_COMMIT])
def test_on_an_old_node_continuations_wait_through_an_outage(project):
    run_into_outage(project, ["retry", "chain"], f"-P threads -c 2 {QUIET}")
    project.cluster.start()
    expect_notes(project, ["retry", "chain"])


def test_a_warm_shutdown_requeues_a_task_with_a_waiting_retry_if_it_can(project):
    options = "-c 1 --without-mingle --heartbeat-interval 1"
    url = f"{project.url}?timeout=1s&lease=5s"
    worker = run_into_outage(project, ["retry"], options, task_acks_late=True, broker_url=url)
    worker.terminate()
    assert worker.wait(90) == 0
    assert "could not send a task's retry" in project.lines("log", str)
    project.cluster.start()
    project.start(f"{WORKER} {QUIET} -P solo")
    expect_notes(project, ["retry"])


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_warm_shutdown_waits_for_the_continuation_of_an_acked_task(project, pool):
    worker = run_into_outage(project, ["retry", "chain"], f"-P {pool} -c 2 {QUIET}")
    worker.terminate()
    waits = count_waits(project)
    wait_until(lambda: count_waits(project) > waits + 6)  # That outlasts the URL's timeout.
    project.cluster.start()
    assert worker.wait(90) == 0
    project.start(f"{WORKER} {QUIET} -P solo")
    expect_notes(project, ["retry", "chain"])


def test_a_cold_shutdown_ends_the_wait_of_an_acked_task(project):
    # With a result backend, the worker would wait to record that the task was cancelled.
    worker = run_into_outage(project, ["retry"], f"-c 1 {QUIET}", result_backend=None)
    worker.send_signal(signal.SIGQUIT)
    assert worker.wait(90) is not None


def test_a_failed_message_without_a_workflow_is_acked(project):
    send(project, [], task_acks_late=True)
    project.run("""
from flows import app
with app.producer_or_acquire() as producer:
    producer.publish([[], {}, None], "celery", headers={"task": "flows.failing", "id": "x"})
""")
    project.start(f"{WORKER} {QUIET} -P solo")
    wait_until(lambda: project.client.queue("celery").counts["done"])
