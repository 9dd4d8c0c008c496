"""Results that have moved from memory to the history behave like any other value."""

import asyncio
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import celery
import pytest
from celery.app.task import Context
from tests.support.compatibility import released
from tests.support.faults import releasing_node
from tests.support.processes import suspend
from tests.support.real_nodes.history import history_pid
from tests.support.real_nodes.nodes import call, make_leader, wait_until

from raftq.celery.backend import Backend
from raftq.client import Client
from raftq.client.consuming import cluster_url
from raftq.client.consuming.reports import AttemptReports
from raftq.local_cluster import LocalCluster
from raftq.protocol.history import AttemptReport

PROGRAM = [releasing_node.__file__]
RESULTS = {f"result-{number}": b"%d" % number for number in range(5)}


@contextmanager
def running(directory, size, **settings):
    with (
        LocalCluster(directory, size, settings=settings, program=PROGRAM) as cluster,
        Client(cluster.addresses, timeout=60) as client,
    ):
        yield cluster, client


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with running(tmp_path_factory.mktemp("single"), 1) as (cluster, client):
        yield cluster, client


def wait_for_release(client):
    """Wait until all earlier results have left memory, where a counter would see them."""
    client.set_result("probe", b"1", ttl=None)
    wait_until(lambda: client.add_to_value("probe", 0, ttl=None, at_most=0) == 0, "the release")


def store(client, results, ttl="1h"):
    for key, value in results.items():
        client.set_result(key, value, ttl=ttl)
    wait_for_release(client)


def test_a_released_result_can_be_read_awaited_overwritten_and_deleted(single):
    _, client = single
    store(client, dict.fromkeys("abcd", b"old"))
    found = client.values(["a", "missing"], wait=60)
    assert found == {"a": b"old"}
    assert client.values("a", after=found.index, wait=0.05) == {}
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(client.values, "a", after=found.index, wait=60)
        client.set_result("a", b"new", ttl="1h")
        assert waiting.result() == {"a": b"new"}
    client.delete_values("b")
    client.set_value("c", b"brief", ttl=0.001)
    wait_for_release(client)
    wait_until(lambda: client.values(list("abcd")) == {"a": b"new", "d": b"old"}, "the expiry")


def test_a_released_result_expires_in_an_idle_cluster(single):
    _, client = single
    store(client, {"brief": b"x"}, ttl=1.5)
    wait_until(lambda: not client.values("brief"), "the expiry", 15)


def test_results_that_exceed_one_reply_are_all_read(single):
    _, client = single
    large = {f"large-{number}": bytes([number]) * 6_000_000 for number in range(4)}
    store(client, large)
    assert client.values([*large, "missing"]) == large


def test_celery_keeps_a_released_success_and_its_counters(single, monkeypatch):
    cluster, client = single
    monkeypatch.setattr(cluster_url, "_clients", clients := {})
    backend = Backend(f"raftq://{cluster.addresses}", app=celery.Celery(set_as_current=False))
    try:
        backend.incr("counter")
        backend.store_result("t", 7, "SUCCESS")
        backend.store_result("u", 7, "SUCCESS")
        wait_for_release(client)
        assert backend.set(backend.get_key_for_task("u"), b"", if_absent=True)  # It had moved.
        again = Context(id="t", delivery_info={"redelivered": True})
        backend.store_result("t", None, "STARTED", request=again)
        backend.mark_as_revoked("t")
        assert backend.get_task_meta("t", cache=False)["result"] == 7
        assert backend.incr("counter") == 2
        backend.forget("t")
        assert backend.get_task_meta("t", cache=False)["status"] == "PENDING"
    finally:
        for each in clients.values():
            each.close()


def test_reads_continue_after_the_history_is_switched_off(tmp_path):
    with running(tmp_path, 1) as (cluster, client):
        store(client, RESULTS)
        cluster.stop()
        cluster.settings["history-days"] = "0"
        cluster.start()
        client.set_result("new", b"x", ttl="1h")
        assert client.values(["new", "missing"], timeout=10) == {"new": b"x"}


def test_released_results_survive_the_faults_of_nodes(tmp_path):
    with running(tmp_path, 3, **{"snapshot-entries": "10"}) as (cluster, client):
        store(client, {**RESULTS, "deleted": b"x"})
        client.delete_values("deleted")

        def check():
            assert client.values([*RESULTS, "deleted", "missing"]) == RESULTS

        leader = cluster.wait_leader()
        stopped = history_pid(leader)
        suspend(stopped)
        try:
            check()
        finally:
            os.kill(stopped, signal.SIGCONT)
        for _ in range(50):  # The log is compacted, so a rebuilt node cannot replay the results.
            client.add_to_value("filler", 1, ttl=None)
        leader.kill()
        check()
        cluster.kill_all()
        cluster.start()
        check()
        rebuilt = next(each for each in cluster.nodes if each is not cluster.wait_leader())
        rebuilt.kill()
        shutil.rmtree(rebuilt.directory)
        rebuilt.start()
        cluster.wait_ready()
        wait_until(lambda: "history_copied" in rebuilt.log.read_text(), "the copy")
        make_leader(client, rebuilt)
        check()
        store(client, {"later": b"x"})
        check()


LARGE_RESULTS = {f"result-{number}": bytes([number]) * 400_000 for number in range(8)}


def cut_finding(node):
    findings = call(node, "GET", "/v1/cluster").json.get("findings", [])
    return "".join(each["text"] for each in findings if each["code"] == "results_cut")


def test_results_that_one_history_cuts_are_read_from_an_old_peer_and_copied_back(tmp_path):
    cluster = LocalCluster(tmp_path, program=PROGRAM)
    small, release = cluster.nodes[0], released.unpack(released.FIFTH_COMMIT)
    cluster.nodes[1:] = [released.UpgradableNode(cluster, number, release) for number in (2, 3)]

    def restart(history_mib):
        small.stop()
        cluster.settings["history-mib"] = history_mib
        small.start()
        make_leader(client, small)

    with cluster, Client(cluster.addresses, timeout=60) as client:
        restart("1")
        store(client, LARGE_RESULTS)
        wait_until(lambda: "ask its peers" in cut_finding(small), "the cut")
        cluster.nodes[2].kill()
        assert client.values([*LARGE_RESULTS, "missing"]) == LARGE_RESULTS
        assert "history_copied" not in small.log.read_text()
        restart("100")
        # The finding is also absent until the restarted history has reported its status.
        wait_until(lambda: "history_copied" in small.log.read_text(), "the copy")
        wait_until(lambda: not cut_finding(small), "the refill")
        suspend(stopped := history_pid(cluster.nodes[1]))
        try:
            assert client.values([*LARGE_RESULTS, "missing"]) == LARGE_RESULTS
        finally:
            os.kill(stopped, signal.SIGCONT)
        assert small.log.read_text().count("history_copied") == 1


def test_results_that_every_history_cuts_are_missing_and_reported(tmp_path):
    with running(tmp_path, 1, **{"history-mib": "1"}) as (cluster, client):
        store(client, LARGE_RESULTS)
        wait_until(lambda: "no other node" in cut_finding(cluster.nodes[0]), "the finding")
        assert [*client.values(["result-0", "result-7"])] == ["result-7"]


def test_old_nodes_store_a_result_as_a_plain_value_and_drop_reports(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", 1)
    release = released.unpack(released.SECOND_COMMIT)
    cluster.nodes = [released.UpgradableNode(cluster, 1, release)]
    with cluster, Client(cluster.addresses) as client:
        assert client.set_result("key", b"first", ttl="1h")
        assert not client.set_result("key", b"second", ttl="1h", if_absent=True)
        assert client.values("key") == {"key": b"first"}

        async def report(async_client):
            reports = AttemptReports(async_client)
            reports.add(AttemptReport(bytes(16), 1, "q", "a line"))
            await asyncio.wait_for(reports.flush(600), 30)

        client.run(report)
