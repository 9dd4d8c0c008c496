"""Durable tasks on real workers and nodes, including released ones."""

import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.compatibility.released import SECOND_COMMIT, UpgradableNode, unpack
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until

from raftq import App, Conflict, TaskFailed
from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.wire.envelope import call_payload

SECONDS = 60


class Site:
    """A node and the directory in which its workers run."""

    def __init__(self, directory, cluster, client, app):
        self.cluster, self.client, self.app = cluster, client, app
        self.worker = WorkerCommand(directory, cluster.addresses)
        shutil.copy(Path(__file__).with_name("durable_tasks.py"), directory)

    def start_worker(self, *options):
        self.worker.start("durable_tasks:app", *options)

    def enqueue(self, name, *args, **options):
        payload = call_payload(name, args, {})
        return self.app.job(self.client.enqueue("default", payload, **options).uuid)

    def error_of(self, name, *args, **options):
        with pytest.raises(TaskFailed) as failed:
            self.enqueue(name, *args, **options).result(SECONDS)
        return failed.value


@contextmanager
def site_of(directory, release=None):
    cluster = LocalCluster(directory / "nodes", 1)
    if release is not None:
        cluster.nodes[:] = [UpgradableNode(cluster, 1, release)]
    with cluster, Client(cluster.addresses) as client, App(cluster.addresses) as app:
        site = Site(directory, cluster, client, app)
        try:
            yield site
        finally:
            site.worker.end()


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with site_of(tmp_path_factory.mktemp("durable")) as site:
        site.start_worker("--concurrency", "1")
        yield site


@pytest.fixture(scope="module")
def release():
    return unpack(SECOND_COMMIT)


def test_waiting_tasks_of_every_kind_hold_no_slot_and_repeat_nothing(shared):
    jobs = {kind: shared.enqueue(kind, kind) for kind in ("async", "thread", "process")}
    for job in jobs.values():
        wait_until(lambda job=job: (wait := job.steps().wait) and wait.signals, SECONDS)
    for kind, job in jobs.items():
        job.signal("approved", kind)
        assert (job.result(SECONDS), job.status().errors) == (f"42 {kind}", [])
        expected = [f"{kind} charge", f"{kind} follow-up"]
        wait_until(lambda kind=kind, expected=expected: shared.worker.marks(kind) == expected)
    assert not shared.worker.events("suspension_swallowed")


@pytest.mark.slow
def test_time_limit_interrupts_a_step_and_restarts_after_a_wait(shared):
    assert shared.error_of("spin_in_step").remote_type.endswith("TimeLimitExceeded")
    assert shared.enqueue("sleep_beyond_limit").result(SECONDS) > 2
    assert not shared.worker.events("worker_gives_up")


def test_crash_and_failures_resume_after_the_last_step(shared):
    assert shared.enqueue("crash_between_steps").result(SECONDS) == "before crash"
    assert shared.worker.marks("before crash") == ["before crash"]
    assert shared.enqueue("fail_once_per_step").result(SECONDS) is None


def test_errors_of_steps_are_clear_and_masked(shared):
    assert shared.error_of("leak", "correct horse").remote_message == "'***'"
    assert "correct horse" not in shared.worker.log
    assert "cannot wait at step" in shared.error_of("overflow").remote_message


def test_a_join_that_needs_the_own_order_key_fails_and_names_the_key(shared):
    error = shared.error_of("join_own_key", order_key="account")
    assert error.remote_type.endswith("InvalidStep") and "'account'" in error.remote_message


def test_a_signal_during_the_last_step_is_logged_as_unread(shared):
    shared.enqueue("signal_in_last_step").result(SECONDS)
    wait_until(lambda: shared.worker.events("signals_unread"), SECONDS)
    assert shared.worker.events("signals_unread")[0]["signals"] == "withdrawn"


def test_checkpoint_outlasts_an_outage_but_not_a_cancel(tmp_path):
    with site_of(tmp_path) as site:
        source = tmp_path / "durable_tasks.py"
        source.write_text(source.read_text().replace("App(", "App(timeout=0.5, "))
        site.start_worker("--lease", "10m")
        kept, cancelled = site.enqueue("gated", "kept"), site.enqueue("gated", "cancelled")
        wait_until(lambda: len(site.worker.marks()) == 2, SECONDS)
        site.client.cancel(cancelled.id, timeout=SECONDS)
        (node,) = site.cluster.nodes
        node.send(signal.SIGSTOP)
        site.worker.open_gate()
        wait_until(lambda: site.worker.events("step_delayed"), SECONDS)
        node.send(signal.SIGCONT)
        assert (kept.result(SECONDS), kept.status().errors) == ("kept second", [])
        wait_until(lambda: site.worker.events("run_cancelled"), SECONDS)
        assert sorted(site.worker.marks()) == ["cancelled first", "kept first", "kept second"]


OLD_APP = """
from raftq.worker import App

app = App()

@app.task
def thread(word: str) -> str:
    return "old"
"""


@pytest.mark.slow
def test_released_worker_never_gets_a_task_with_steps(tmp_path, release):
    with site_of(tmp_path) as site:
        site.start_worker()
        durable = site.enqueue("thread", "new")
        wait_until(lambda: (wait := durable.steps().wait) and wait.signals, SECONDS)
        site.worker.send(signal.SIGTERM)
        site.worker.wait()
        durable.signal("approved", "late")
        token = durable.status().token

        (tmp_path / "old_tasks.py").write_text(OLD_APP)
        environment = (
            ENVIRONMENT | release.environment | {"RAFTQ_ADDRESSES": site.cluster.addresses}
        )
        command = [sys.executable, "-S", "-m", "raftq", "worker", "old_tasks:app"]
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as old:
            try:
                # These are behind the durable task in its queue.
                for _ in range(3):
                    assert site.enqueue("thread", "plain").result(SECONDS) == "old"
                assert durable.status().token == token
                site.start_worker()
                assert durable.result(SECONDS) == "42 late"
            finally:
                old.terminate()


@pytest.mark.slow
def test_released_nodes_give_a_clear_error(tmp_path, release):
    with site_of(tmp_path, release) as site:
        site.start_worker()
        site.enqueue("thread", "old")
        site.enqueue("only_sleep")
        wait_until(lambda: len(site.worker.events("nodes_too_old")) == 2)
        assert site.worker.marks() == []
        with pytest.raises(Conflict, match="too old"):
            site.enqueue("unknown").signal("go")
