"""Retrying a dead task resumes an App's workflow, on a real worker and in `app.testing()`."""

from importlib import import_module
from uuid import uuid4

import pytest
from tests.support.real_nodes.clusters import raftq_inside, start_raftq
from tests.support.real_nodes.nodes import call, wait_until

from raftq import TaskFailed
from raftq.local_cluster import LocalCluster

APP = """
from pathlib import Path
from raftq import App, FailedTask, Secret, current

app = App()
OUTAGE, SHIPPED = (Path(__file__).with_name(each) for each in ("outage", "shipped"))

@app.task(queue="shop", max_attempts=1)
def charge(cents: int) -> int:
    if cents > 1 and OUTAGE.exists():
        raise ConnectionError("the bank is down")
    return cents

@app.task(queue="shop")
def ship(paid: int | list[int], to: str) -> str:
    with SHIPPED.open("a") as file:
        print(to, file=file)
    return f"{paid} to {to}"

@app.task(queue="shop", max_attempts=1)
def pack(cents: int) -> None:
    charge(cents)
    current().wait_signal("packed")

@app.task(queue="refunds", max_attempts=1)
def refund(failure: FailedTask) -> str:
    return failure.state

def new_pin() -> Secret[str]:
    return "hunter2"

@app.task(queue="shop")
def approve() -> str:
    pin = current().step("pin", new_pin)
    return f"{len(pin)} {current().wait_signal('approved', timeout='1h').value}"
"""


@pytest.fixture(scope="module", params=["worker", "testing"])
def shop(request, tmp_path_factory):
    """The App's module, with a `client` and a function `run` that lets its tasks run."""
    directory, name = tmp_path_factory.mktemp("shop"), f"resumed_shop_{request.param}"
    (directory / f"{name}.py").write_text(APP)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        patch.syspath_prepend(directory)
        if request.param == "testing":
            shop = import_module(name)
            with shop.app.testing() as testing:
                shop.client = testing.client()
                shop.run = lambda: testing.run_pending(fail_fast=False)
                yield shop
            return
        with LocalCluster(directory / "nodes", size=1) as cluster:
            patch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
            worker = start_raftq("worker", name, RAFTQ_ADDRESSES=cluster.addresses)
            try:
                shop = import_module(name)
                with shop.app.new_client() as shop.client:
                    shop.run, shop.cluster = lambda: None, cluster
                    yield shop
                shop.app.close()
            finally:
                worker.terminate()
                worker.communicate()


def failed_in_outage(shop, workflow, dead_count):
    """Run a workflow during an outage, end the outage, and return the job and the dead ids."""
    shop.OUTAGE.touch()
    shop.SHIPPED.write_text("")
    job = workflow.enqueue()
    shop.run()
    with pytest.raises(TaskFailed, match="the bank is down"):
        job.result("60s")

    def dead():
        return [each.uuid for each in job.flow().statuses() if each.state == "dead"]

    wait_until(lambda: len(dead()) == dead_count, "the dead tasks", 60)
    shop.OUTAGE.unlink()
    return job, dead()


def test_a_chain_resumes_and_the_same_job_returns_its_result(shop):
    job, dead = failed_in_outage(shop, shop.app.chain(shop.charge.s(5), shop.ship.s("Ulm")), 1)
    assert shop.client.resumes(dead).descendants == 1
    shop.client.retry(*dead)
    shop.run()
    assert job.result("60s") == "5 to Ulm"
    assert shop.SHIPPED.read_text() == "Ulm\n"


def test_a_join_resumes_once_after_all_its_dead_members_are_retried(shop):
    group = shop.app.group(shop.charge.s(cents) for cents in (1, 2, 3))
    job, (first, second) = failed_in_outage(shop, group.join(shop.ship.s("Bonn")), 2)
    shop.client.retry(first)
    shop.run()
    shop.app.job(first).result("60s")
    assert job.status().is_resumable
    shop.client.retry(second)
    shop.run()
    assert job.result("60s") == "[1, 2, 3] to Bonn"
    assert shop.SHIPPED.read_text() == "Bonn\n"


def test_a_task_that_a_person_cancelled_stays_cancelled(shop):
    job, dead = failed_in_outage(shop, shop.charge.s(5) | shop.ship.s("Kiel"), 1)
    shop.client.cancel(job.id)
    assert shop.client.resumes(dead).descendants == 0
    shop.client.retry(*dead)
    shop.run()
    assert shop.app.job(*dead).result("60s") == 5
    assert job.status().state == "cancelled"


@pytest.mark.parametrize("shop", ["worker"], indirect=True)
def test_a_task_reads_a_json_signal_and_its_secret_step_is_never_shown(shop):
    job, addresses = shop.approve.enqueue(), shop.cluster.addresses

    def check_that_the_pin_is_hidden():
        record = call(shop.cluster.nodes[0], "GET", f"/v1/tasks/{job.id}/record").json
        pin = record["steps"]["steps"][0]
        assert (pin["value"], pin["value_base64"]) == ("***", "")
        text = raftq_inside("status", str(job.id), RAFTQ_ADDRESSES=addresses).out
        assert "***" in text and "hunter2" not in text

    wait_until(lambda: shop.client.steps(job.id).wait, "the wait", 60)
    check_that_the_pin_is_hidden()
    raftq_inside("task", "signal", str(job.id), "approved", '{"by": 1}', RAFTQ_ADDRESSES=addresses)
    assert job.result("60s") == "7 {'by': 1}"
    check_that_the_pin_is_hidden()
    assert b"hunter2" not in shop.client.record(job.id).steps.steps[0].value


@pytest.mark.parametrize("shop", ["worker"], indirect=True)
def test_a_failure_callback_is_blocked_by_a_retry_and_cancelled_by_its_success(shop):
    callback = shop.app.job(uuid4())
    refund = shop.refund.options(id=callback.id, delay="1h").s()
    job, dead = failed_in_outage(shop, shop.pack.s(5).on_failure(refund), 1)
    shop.app.job(job.flow_ids[-1]).result("60s")  # That task enqueues the callback.
    shop.client.retry(*dead)
    shop.client.edit(callback.id, delay=0)
    assert callback.status().state == "blocked"
    job.signal("packed")
    with pytest.raises(TaskFailed, match="is cancelled"):
        callback.result("60s")
    wait_until(lambda: callback.status().worker is None, "the end of the lease", 60)
