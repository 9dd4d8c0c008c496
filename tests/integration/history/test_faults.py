"""The history through kills, stalls, damage, rebuilds and upgrades."""

import json
import os
import resource
import shutil
import signal
import socket
import sqlite3
from contextlib import ExitStack, closing

import pytest
from tests.support.compatibility.released import SECOND_COMMIT, UpgradableNode, unpack
from tests.support.processes import children_of, descendants, is_running, suspend
from tests.support.real_nodes.history import finish, history_pid, node_search, payload, traced
from tests.support.real_nodes.nodes import call, follower_of, wait_until

from raftq.client import Client
from raftq.history.database import FILE_NAME
from raftq.local_cluster import LocalCluster
from raftq.protocol.history import AttemptReport

SNAPSHOTS = {"snapshot-entries": "20"}
LINGERING_WRITER = """
import time
from raftq.consensus.background import forked_child
from raftq.node.main import main

forked_child.die_with = lambda parent: None  # As on macOS.
kill = forked_child.ForkedChild.kill
forked_child.ForkedChild.kill = lambda child: time.sleep(1) or kill(child)
main()
"""
"""A node whose snapshot writer has time to finish while the node ends."""


@pytest.fixture
def single(tmp_path):
    """One node, so that no peer can hide a gap by filling it."""
    cluster = LocalCluster(tmp_path, 1, settings=SNAPSHOTS)
    with cluster, Client(cluster.addresses, timeout=60) as client:
        yield cluster.nodes[0], client


def run(client, count):
    """Finish tasks in three log entries each, and return their ids."""
    return [finish(client, "q", [payload("mail", each)])[0] for each in range(count)]


def snapshot_of(node):
    return node.directory / "snapshots" / "current.snapshot"


def wait_complete(node):
    wait_until(node.is_ready, "the node", 60)
    wait_until(lambda: not node_search(node)[1]["notice"], "a complete history", 60, 0.1)


def assert_has_exactly(node, ids):
    wait_complete(node)
    assert [bytes.fromhex(x.replace("-", "")) for x in node_search(node)[0]] == ids[::-1]
    (name,) = call(node, "GET", "/v1/statistics").json["names"]
    assert name["runs"] == len(ids)


def finding_codes(node):
    return [each["code"] for each in call(node, "GET", "/v1/cluster").json.get("findings", [])]


def test_kills_of_the_node_and_of_its_history_process_lose_and_repeat_nothing(single):
    node, client = single
    ids = run(client, 10)
    wait_until(snapshot_of(node).exists, "a snapshot")
    ids += run(client, 2)
    node.kill()
    node.start()
    ids += run(client, 2)
    wait_complete(node)
    os.kill(history_pid(node), signal.SIGKILL)
    ids += run(client, 10)
    assert_has_exactly(node, ids)


def test_the_history_process_restarts_on_a_node_with_many_connections(single):
    """The socket of the new process then has a number above 1,023."""
    node, client = single
    wait_complete(node)
    host, _, port = node.http.rpartition(":")
    with ExitStack() as stack:
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limit)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limit[0], 2_048), limit[1]))
        for _ in range(1_100):
            stack.enter_context(socket.create_connection((host, int(port))))
        wait_until(node.is_ready, "the node to accept the earlier connections")
        os.kill(history_pid(node), signal.SIGKILL)
        assert_has_exactly(node, run(client, 1))


def stall_until_a_snapshot_is_due(node, client):
    wait_complete(node)
    suspend(history_pid(node))
    ids = run(client, 10)
    wait_until(lambda: len(children_of(node.pid)) > 1 or snapshot_of(node).exists(), "a snapshot")
    return ids + run(client, 10)


def test_a_snapshot_waits_for_the_history_and_the_queue_does_not(single):
    node, client = single
    ids = stall_until_a_snapshot_is_due(node, client)
    node.kill()
    node.start()
    assert_has_exactly(node, ids)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["kill", "stop"])
def test_the_end_of_a_node_does_not_release_a_snapshot_that_waits_for_the_history(tmp_path, number):
    cluster = LocalCluster(tmp_path, 1, settings=SNAPSHOTS, program=("-c", LINGERING_WRITER))
    with cluster, Client(cluster.addresses, timeout=60) as client:
        (node,) = cluster.nodes
        ids = stall_until_a_snapshot_is_due(node, client)
        processes = descendants(node.pid)
        node.send(number)
        wait_until(lambda: not any(map(is_running, processes)), "the end of all processes")
        assert not snapshot_of(node).exists()
        node.process.wait()
        node.start()
        assert_has_exactly(node, ids)


def test_a_stalled_history_does_not_keep_the_node_from_stopping(single):
    node, client = single
    stall_until_a_snapshot_is_due(node, client)
    assert node.stop() == 0


def test_an_unwritable_history_is_reported_and_catches_up_later(single):
    node, client = single
    node.stop()
    directory = node.directory / "history"
    shutil.rmtree(directory, ignore_errors=True)
    directory.touch()  # Permissions would not stop root.
    node.start()
    ids = run(client, 2)
    wait_until(lambda: "history_unavailable" in finding_codes(node), "the finding")
    page = client.search()
    assert len(page.tasks) == 2 and not page.coverage.is_available
    directory.unlink()
    assert_has_exactly(node, ids)


def test_a_gap_that_no_peer_can_fill_is_reported_and_the_rest_stays_exact(single):
    node, client = single
    lost = run(client, 10)
    wait_until(snapshot_of(node).exists, "a snapshot")
    node.stop()
    (node.directory / "history" / FILE_NAME).write_bytes(b"damaged" * 1_000)
    node.start()
    wait_until(lambda: client.search().coverage.gaps, "the gap", 60)
    (failed,) = run(client, 1)
    report = AttemptReport(failed, client.task(failed).token, "q", "", 5, "KeyError: 1")
    client.report_attempts([report])
    assert (node.directory / "history" / "damaged.sqlite").exists()
    answers = client.statistics(), client.errors(), client.workflows(), client.record(lost[0])
    for answer in (*answers, client.findings(), client.schedule_runs("s")):
        assert answer.coverage.gaps and answer.coverage.notice
    # Memory supplies the tasks of the gap, but does not know that the last one has failed.
    assert [each.id for each in client.search(states="done").tasks] == lost[::-1]


def test_damage_that_sqlite_does_not_report_replaces_the_file(single):
    node, client = single
    run(client, 1)
    wait_complete(node)
    directory, pid = node.directory / "history", history_pid(node)
    with closing(sqlite3.connect(directory / FILE_NAME, timeout=60)) as db, db:
        db.execute("UPDATE tasks SET enqueued = 'text'")
    assert not client.search().coverage.is_available
    wait_until(lambda: not is_running(pid), "the end of the process", 60)
    assert (directory / "damaged.sqlite").exists()
    (new,) = run(client, 1)
    wait_until(lambda: client.search().coverage.is_available, "the new history", 60)
    assert client.record(new).task.call == "mail(0)"


def test_charts_and_the_audit_log_survive_a_restart(single):
    node, client = single
    wait_complete(node)
    client.pause("audited")

    def times():
        return call(node, "GET", "/page/curves?span=6h").json["at"]

    wait_until(times, "two samples", 60, 0.2)
    before = times()
    wait_complete(node)
    node.kill()
    node.start()
    client.resume("audited")

    def changes():
        found = call(node, "GET", "/v1/cluster/members/n1/changes").json["changes"]
        paused = ["true" in each["what"] for each in found if "audited" in each["what"]]
        return list(dict.fromkeys(paused))  # A call that the client retried is recorded again.

    wait_until(lambda: changes() == [True, False] and times()[:1] == before[:1], "the notes", 60)


def answers_of(node, ids):
    paths = ["/v1/search?count_max=1000", "/v1/errors", "/v1/workflows"]
    paths += [f"/v1/tasks/{x.hex()}/{what}" for x in ids for what in ("record", "workflow")]
    found = [call(node, "GET", path).json for path in paths]
    names = call(node, "GET", "/v1/statistics").json["names"]
    return [names, *({**each, "coverage": None} for each in found)]


def test_an_absent_or_rebuilt_node_answers_like_its_peer(tmp_path):
    with LocalCluster(tmp_path, settings=SNAPSHOTS) as cluster:
        leader, node = cluster.wait_leader(), follower_of(cluster)
        with Client(leader.native, timeout=60) as client:
            erased, parent = run(client, 2)
            wait_complete(node)
            node.kill()
            child = client.enqueue("q", payload("bill"), depends_on=[parent], attempts_max=1).id
            (lease,) = client.lease("q", worker="w")
            client.fail(lease.token, traced("OSError", "no route"), is_final=True)
            client.report_attempts([AttemptReport(child, lease.token, "q", "connecting")])
            client.cancel(child)
            client.erase(erased)
            run(client, 30)
        wait_until(snapshot_of(leader).exists, "a snapshot")
        expected = answers_of(leader, [erased, parent, child])
        assert "connecting" in json.dumps(expected)
        for _ in ("absent", "rebuilt"):
            node.start()
            wait_complete(node)
            assert answers_of(node, [erased, parent, child]) == expected
            node.kill()
            shutil.rmtree(node.directory)
        assert "history_copied" in node.log.read_text()


def test_a_rolling_upgrade_starts_the_history_and_reports_what_came_before(tmp_path):
    release = unpack(SECOND_COMMIT)
    cluster = LocalCluster(tmp_path / "cluster", settings=SNAPSHOTS)
    cluster.nodes[:] = [UpgradableNode(cluster, each, release) for each in (1, 2, 3)]
    with cluster, Client(cluster.addresses, timeout=60) as client:
        ids = run(client, 10)
        first = follower_of(cluster)
        wait_until(snapshot_of(first).exists, "a snapshot")
        first.upgrade()
        cluster.wait_ready(60)
        ids += run(client, 1)
        wait_until(lambda: node_search(first)[1]["is_available"], "the history", 60)
        found, coverage = node_search(first)
        assert len(found) == len(ids) and coverage["gaps"]
        assert call(first, "DELETE", f"/v1/tasks/{ids[0].hex()}/record").status in (400, 409)
        assert call(first, "GET", "/v1/findings").json["coverage"]["notice"]
        for node in cluster.nodes:
            if node.is_old:
                node.upgrade()
                cluster.wait_ready(60)
        ids += run(client, 1)
        wait_until(
            lambda: call(first, "DELETE", f"/v1/tasks/{ids[0].hex()}/record").status == 200,
            "the erasure",
        )
        for node in cluster.nodes:
            assert len(node_search(node)[0]) == len(ids) - 1
            assert (
                call(node, "GET", f"/v1/tasks/{ids[-1].hex()}/record").json["task"]["call"]
                == "mail(0)"
            )
