"""Tenants' limits and overrides work together with other features, through a failover."""

import runpy
from contextlib import contextmanager

from tests.integration.worker.command import WorkerCommand
from tests.support.real_nodes.clusters import wait_until

from raftq.local_cluster import LocalCluster

APP = """
import time

from raftq import App, current

app = App(ADDRESSES, timeout="1m")
TENANT = {"queue": "crm", "fair_key": "{tenant}"}

@app.task(**TENANT, rate_per_key="2/d burst 2", max_attempts=3, backoff="10ms")
def flaky(tenant: str) -> int:
    if current().attempt < 3:
        raise OSError("the API is down")
    return current().attempt

@app.durable(**TENANT, concurrency_per_key=1, rate_per_key="2/d burst 2")
def approve(tenant: str) -> str:
    current().wait_signal("approved")
    return tenant

@app.task(**TENANT, rate_per_key="1/d", debounce="10ms", debounce_key="{tenant}")
def reindex(tenant: str, revision: int) -> int:
    return revision

@app.task(**TENANT, rate_per_key="1/d")
def report(tenant: str) -> str:
    return tenant

@app.task(queue="crm", limit_key="bank", concurrency=1)
def transfer() -> None:
    time.sleep(0.23)

@app.task(queue="crm", limit_key="bank")
def statement() -> None:
    time.sleep(0.1)

@app.task(**TENANT, concurrency_per_key=1)
def poll(tenant: str, seconds: float = 0, next_priority: int | None = None) -> None:
    if next_priority is not None:
        poll.options(priority=next_priority).enqueue(tenant, seconds, next_priority)
    time.sleep(seconds)
"""


def wait_for_states(jobs, expected):
    wait_until(lambda: [job.status().state for job in jobs] == expected, 60)


def check_limits(cluster, app, flaky, approve, reindex, report):
    retried = flaky.enqueue("a")
    approvals = [approve.enqueue("a") for _ in range(3)]
    assert reindex.enqueue("a", 1).result("1m") == 1
    replaced = reindex.enqueue("a", 2)
    assert report.enqueue("a").result("1m") == "a"
    late, patient = report.options(expires="1s").enqueue("a"), report.enqueue("a")
    wait_until(lambda: retried.status().attempts == 2, 60)
    wait_for_states(approvals, ["scheduled", "scheduled", "blocked"])
    wait_for_states([retried, replaced, patient], ["blocked"] * 3)

    cluster.wait_leader().kill()

    for job in approvals:
        job.signal("approved")
    # A waiting task holds no slot, and needs no token to continue.
    assert [job.result("1m") for job in approvals[:2]] == ["a", "a"]
    newest = reindex.enqueue("a", 3)
    assert (reindex.enqueue("b", 1).result("1m"), report.enqueue("b").result("1m")) == (1, "b")
    wait_for_states([replaced, late], ["cancelled", "expired"])
    held = [retried, approvals[2], newest, patient]
    wait_for_states(held, ["blocked"] * 4)

    with app.new_client() as client:
        for task in (flaky, approve, reindex, report):
            client.set_override("crm", task.name, fair_key="a", rate="100/s")
    assert [job.result("1m") for job in held] == [3, "a", 3, "a"]


@contextmanager
def running_crm(tmp_path, *worker_options):
    """Yield three nodes, and the names of the App, which has a worker."""
    with LocalCluster(tmp_path / "nodes", size=3) as cluster:
        source = tmp_path / "crm.py"
        source.write_text(APP.replace("ADDRESSES", repr(cluster.addresses)))
        crm = runpy.run_path(str(source), run_name="crm")
        command = WorkerCommand(tmp_path, cluster.addresses)
        try:
            command.start_and_wait("crm:app", *worker_options)
            yield cluster, crm
        finally:
            crm["app"].close()
            command.end()


def test_held_calls_survive_a_failover_and_finish_under_an_override(tmp_path):
    with running_crm(tmp_path) as (cluster, crm):
        names = "app", "flaky", "approve", "reindex", "report"
        check_limits(cluster, *(crm[name] for name in names))


def test_calls_with_two_full_limits_finish_before_either_backlog(tmp_path):
    with running_crm(tmp_path) as (cluster, crm), crm["app"].new_client() as client:
        transfer, statement = crm["transfer"], crm["statement"]
        client.set_override("crm", statement.name, concurrency=1)
        client.set_queue("crm", paused=True)
        keyless = statement.options(limit_key=None)
        backlogs = [
            [task.enqueue() for _ in range(x)] for task, x in [(transfer, 80), (keyless, 300)]
        ]
        jobs = [statement.enqueue() for _ in range(10)]
        client.set_queue("crm", paused=False)
        jobs[2].result("1m")

        cluster.wait_leader().kill()

        jobs[-1].result("2m")
        for backlog in backlogs:
            backlog[8].result("1m")
            assert backlog[-1].status().state in ("blocked", "ready")


def test_aged_calls_get_the_slot_of_their_tenant_although_another_tenant_is_ahead(tmp_path):
    with running_crm(tmp_path, "--concurrency", "2") as (cluster, crm):
        poll = crm["poll"]
        with crm["app"].new_client() as client:
            client.set_queue("crm", ageing="300ms")
        for tenant, seconds, priority in [("b", 0.05, 4)] * 3 + [("a", 0.37, 6)]:
            poll.options(priority=priority).enqueue(tenant, seconds, priority)
        jobs = [poll.options(priority=6).enqueue("b") for _ in range(8)]
        jobs[3].result("1m")

        cluster.wait_leader().kill()

        assert [job.result("1m") for job in jobs] == [None] * len(jobs)
