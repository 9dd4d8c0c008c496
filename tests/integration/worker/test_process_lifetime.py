"""Worker processes are replaced at their limits, and do not hang on without their supervisor."""

import os
import signal
from contextlib import suppress
from uuid import uuid4

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.processes import is_running
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until
from tests.support.real_nodes.secured import SecuredCluster, make_token

from raftq import App, Client
from raftq.local_cluster import LocalCluster

APP = """
import ctypes, os, pathlib, subprocess, time
from raftq import App
from raftq.client.consuming.keeper import handle

handle.SILENT_SECONDS = 1
app = App()
leaked = []
task = app.task(queue="QUEUE", max_attempts=1)

def mark():
    with open("marks", "a") as file:
        print("began", os.getpid(), file=file)

@task
def pid() -> int:
    return os.getpid()

@task
async def leak() -> int:
    leaked.append(b"x" * 200 * 2**20)
    return os.getpid()

@task
def hold() -> int:
    mark()
    subprocess.run("until [ -e gate ]; do sleep 0.02; done", shell=True, check=True)
    return os.getpid()

@task
def block() -> None:
    mark()
    ctypes.PyDLL(None).sleep(100)
"""
DECLARATIONS = """
@app.schedule(every="100d", name="QUEUE")
@app.task(queue="QUEUE", concurrency=5, limit_key="QUEUE")
def report() -> None: ...
"""
SHARED_LIMIT = """
@app.task(queue="QUEUE", concurrency=5, limit_key="payments")
def charge() -> None: ...
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


class Shop(WorkerCommand):
    """A worker of the App above, with a queue of its own."""

    def __init__(self, directory, addresses):
        super().__init__(directory, addresses)
        self.queue = uuid4().hex
        self.app = App(addresses)
        (directory / "shop.py").write_text(APP.replace("QUEUE", self.queue))

    def enqueue(self, name):
        task = self.app.tasks.get(name) or self.app.task(name=name, queue=self.queue)(lambda: 0)
        return task.enqueue()

    def holders(self, count):
        wait_until(lambda: len(self.marks()) == count, 60)
        return [int(line.split()[1]) for line in self.marks()]


@pytest.fixture
def shop(cluster, tmp_path):
    made = Shop(tmp_path, cluster.addresses)
    yield made
    made.open_gate()
    made.end()
    made.app.close()


def cost(job):
    status = job.status()
    return status.attempts, status.failures, status.crashes


def test_process_is_replaced_after_its_tasks_and_requeues_its_prefetch_for_free(shop):
    jobs = [shop.enqueue("pid") for _ in range(6)]
    shop.start("shop:app", "-c", "1", "--prefetch", "4", "--max-process-tasks", "2")
    pids = [job.result("60s") for job in jobs]
    assert [pids.count(pid) for pid in set(pids)] == [2, 2, 2]
    assert {cost(job) for job in jobs} == {(1, 0, 0)}
    assert not shop.events("worker_process_died")


def test_a_successor_keeps_what_an_operator_has_changed(shop, cluster, tmp_path):
    with (tmp_path / "shop.py").open("a") as file:
        file.write(DECLARATIONS.replace("QUEUE", shop.queue))
    shop.start("shop:app", "--max-process-tasks", "1")
    with Client(cluster.addresses, timeout=60) as client:
        wait_until(lambda: shop.events("worker_ready"), 60)
        client.set_limit(shop.queue, concurrency=1)
        assert client.delete_schedule(shop.queue)
        for count in (2, 3):
            shop.enqueue("pid")
            wait_until(lambda count=count: len(shop.events("worker_ready")) == count, 60)
        assert [each.limit.concurrency for each in client.limits()] == [1]
        assert client.schedules() == []
        shop.send(signal.SIGHUP)
        wait_until(lambda: len(shop.events("worker_ready")) == 4, 60)
        assert [each.limit.concurrency for each in client.limits()] == [5]
        assert client.delete_schedule(shop.queue)


def test_a_successor_keeps_a_limit_that_its_token_cannot_read(tmp_path, monkeypatch):
    cluster = SecuredCluster(tmp_path, size=1)
    shop = Shop(tmp_path, cluster.addresses)
    token, line = make_token("shop", "--role", "work", "--queue", shop.queue)
    with cluster.tokens.open("a") as file:
        print(line, file=file)
    with (tmp_path / "shop.py").open("a") as file:
        file.write(SHARED_LIMIT.replace("QUEUE", shop.queue))
    for name, value in {"RAFTQ_TOKEN": token, "RAFTQ_TLS_CA": str(cluster.ca)}.items():
        monkeypatch.setenv(name, value)
        monkeypatch.setitem(ENVIRONMENT, name, value)
    operator = Client(cluster.addresses, token=cluster.token, tls_ca=cluster.ca, timeout=60)
    with cluster, operator, shop.app:
        operator.set_limit("payments", concurrency=5)
        try:
            shop.start_and_wait("shop:app", "--max-process-tasks", "1")
            operator.set_limit("payments", concurrency=1)
            assert len({shop.enqueue("pid").result("60s") for _ in range(2)}) == 2
        finally:
            shop.end()
        assert [each.limit.concurrency for each in operator.limits()] == [1]


def test_process_is_replaced_when_it_exceeds_its_memory(shop):
    shop.start("shop:app", "-c", "1", "--max-process-memory", "200")
    before, leaking = shop.enqueue("pid").result("60s"), shop.enqueue("leak").result("60s")
    wait_until(lambda: not is_running(leaking), 60)
    assert before == leaking != shop.enqueue("pid").result("60s")


def test_memory_limit_below_the_size_at_startup_does_not_replace_the_process(shop):
    shop.start("shop:app", "--max-process-memory", "1MiB")
    assert len({shop.enqueue("pid").result("60s") for _ in range(3)}) == 1
    assert shop.events("memory_limit_too_low")


def test_retired_process_finishes_a_long_task_while_its_successors_work(shop):
    long = shop.enqueue("hold")
    shop.start("shop:app", "--max-process-tasks", "1", "--drain", "1ms")
    (old,) = shop.holders(1)
    assert len({old, *(shop.enqueue("pid").result("60s") for _ in range(2))}) == 3
    shop.open_gate()
    assert (long.result("60s"), cost(long), shop.holders(1)) == (old, (1, 0, 0), [old])
    wait_until(lambda: not is_running(old), 60)


def test_drain_timeout_applies_to_a_retired_process_once_the_worker_stops(shop):
    long = shop.enqueue("hold")
    shop.start("shop:app", "--max-process-tasks", "1", "--drain", "100ms")
    shop.holders(1)
    wait_until(lambda: len(shop.events("worker_ready")) == 2, 60)
    shop.send(signal.SIGTERM)
    assert shop.wait(60) == 0
    assert (long.status().state, cost(long)) == ("ready", (0, 0, 0))


def test_long_tasks_do_not_accumulate_retired_processes(shop):
    shop.start("shop:app", "--max-process-tasks", "1")
    for count in range(1, 6):
        shop.enqueue("hold")
        holders = shop.holders(count)
    assert len(set(holders)) == 4 and shop.events("worker_process_over_limit")
    shop.open_gate()
    wait_until(lambda: not any(map(is_running, holders)), 60)


def test_successor_that_cannot_import_the_app_is_retried(shop):
    shop.start_and_wait("shop:app", "--max-process-tasks", "1")
    module = shop.directory / "shop.py"
    code = module.read_text()
    module.write_text("import half_deployed")
    shop.enqueue("pid").result("60s")
    wait_until(lambda: shop.events("worker_process_died"), 60)
    module.write_text(code)
    assert shop.enqueue("pid").result("60s")


def test_stop_that_signals_only_the_supervisor_spares_the_subprocess_of_a_task(shop):
    """This is what systemd does with KillMode=mixed."""
    job = shop.enqueue("hold")
    shop.start("shop:app")
    shop.holders(1)
    shop.send(signal.SIGTERM)
    wait_until(lambda: shop.events("worker_process_drains"), 60)
    shop.open_gate()
    assert (shop.wait(60), job.status().state, cost(job)) == (0, "done", (1, 0, 0))


def test_blocked_process_without_a_supervisor_is_killed_and_loses_its_lease(shop):
    job = shop.enqueue("block")
    shop.start("shop:app", "--lease", "2s")
    (blocked,) = shop.holders(1)
    shop.send(signal.SIGKILL)
    try:
        wait_until(lambda: job.status().crashes and not is_running(blocked), 60)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(blocked, signal.SIGKILL)


def test_responsive_process_without_a_supervisor_keeps_its_lease_while_it_drains(shop, cluster):
    job = shop.enqueue("hold")
    shop.start("shop:app", "--lease", "2s", "--drain", "2m")
    shop.holders(1)
    shop.send(signal.SIGKILL)
    with Client(cluster.addresses) as client:  # Outlast the keeper's limit of two leases.
        clock = client.enqueue("clock", b"")
        client.lease("clock", worker="clock", lease="5s")
        wait_until(lambda: client.task(clock.id).crashes, 60)
    shop.open_gate()
    assert job.result("60s") and cost(job) == (1, 0, 0)
