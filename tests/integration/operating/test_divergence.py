"""Real nodes detect a planted divergence, and the logged steps repair it."""

import json
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest
from tests.support.faults import diverging_node
from tests.support.fork_server import Program
from tests.support.real_nodes.nodes import call, follower_of, gauge, state_hash, wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster, NodeProcess
from raftq.node.main import EXIT_STORAGE
from raftq.protocol.errors import CommitTimeout, UnavailableError

MISMATCHED = "raftq_state_mismatched_members"


def faulty_cluster(directory: Path) -> LocalCluster:
    settings = {"snapshot-entries": "50"}
    return LocalCluster(directory, settings=settings, program=[diverging_node.__file__])


@contextmanager
def under_load(cluster: LocalCluster) -> Generator[list[bytes]]:
    """Enqueue continuously; yield the acknowledged ids. Fail if any enqueue fails."""
    acknowledged: list[bytes] = []
    is_done = threading.Event()

    def produce() -> None:
        with Client(cluster.addresses, timeout=30) as client:
            while not is_done.wait(0.005):
                acknowledged.append(client.enqueue("load", b"x").id)

    producer = threading.Thread(target=produce)
    producer.start()
    try:
        yield acknowledged
        assert producer.is_alive(), "an enqueue failed"
    finally:
        is_done.set()
        producer.join()


def plant(cluster: LocalCluster, victim: NodeProcess) -> None:
    """Make one node pause a different queue than the others do."""
    switch = victim.directory.with_suffix(".faulty")
    switch.touch()
    with Client(cluster.addresses) as client:
        client.set_queue("right", paused=True)
    wait_until(lambda: "state_hashes_differ" in logs(cluster) or not victim.is_running, "detection")
    switch.unlink()


def logs(cluster: LocalCluster) -> str:
    return "".join(node.log.read_text() for node in cluster.nodes)


def exit_status(node: NodeProcess) -> int:
    wait_until(lambda: not node.is_running, f"{node.id} to exit")
    return node.stop()


def raftq(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raftq", *arguments]
    return Program.run(command, capture_output=True, text=True, check=False, timeout=60)


def doctor_findings(cluster: LocalCluster) -> dict[str, str]:
    result = raftq("doctor", "--json", "--timeout", "3s", "--address", cluster.addresses)
    assert result.returncode == 1, result
    return {each["code"]: each["text"] for each in json.loads(result.stdout)["findings"]}


def dashboard_findings(node: NodeProcess) -> set[str]:
    connection = HTTPConnection(node.http, timeout=20)
    try:
        connection.request("GET", "/page/live")
        overview = json.loads(connection.getresponse().readline().removeprefix(b"data: "))
    finally:
        connection.close()
    return {each["code"] for each in overview["cluster"]["findings"]}


def contents(directory: Path) -> dict[Path, bytes]:
    """Return the files that a start does not rewrite. `raftq recover` reports on the journal."""
    files = [directory / "diverged", directory / "vote", *directory.glob("snapshots/*.snapshot")]
    return {path.relative_to(directory): path.read_bytes() for path in files}


def rebuild_as_logged(cluster: LocalCluster, node: NodeProcess) -> None:
    command = re.findall(r"`(mv [^`]+)`", node.log.read_text())[-1]
    subprocess.run(command.split(), check=True)
    node.start()
    cluster.wait_ready()
    for each in cluster.nodes:
        wait_until(lambda each=each: gauge(each, MISMATCHED) == 0, "the alert to end")


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_diverged_node_stops_under_load_and_is_rebuilt_as_logged(tmp_path: Path, role: str) -> None:
    with faulty_cluster(tmp_path) as cluster:
        with under_load(cluster) as acknowledged:
            wait_until(lambda: len(acknowledged) > 100, "some load")
            victim = cluster.wait_leader() if role == "leader" else follower_of(cluster)
            wait_until((victim.directory / "snapshots/current.snapshot").exists, "its snapshot")
            plant(cluster, victim)
            assert exit_status(victim) == EXIT_STORAGE
            before = len(acknowledged)
            wait_until(lambda: len(acknowledged) > before + 10, "the others to serve")
        for node in set(cluster.nodes) - {victim}:
            wait_until(
                lambda node=node: "diverged" in dashboard_findings(node), "the finding", 60, 0.1
            )
            assert gauge(node, MISMATCHED) == 1
        assert victim.id in doctor_findings(cluster)["diverged"]

        preserved = contents(victim.directory), raftq("recover", str(victim.directory)).stdout
        victim.start()
        assert exit_status(victim) == EXIT_STORAGE
        report = raftq("recover", str(victim.directory))
        assert "has diverged" in report.stderr
        assert (contents(victim.directory), report.stdout) == preserved

        rebuild_as_logged(cluster, victim)
        state_hash(cluster)
        with Client(cluster.addresses) as client:
            assert client.queue("load").counts["ready"] == len(acknowledged)
            assert client.queue("right").settings.paused
        if role == "leader":  # Probation takes ten seconds and is the same for both roles.
            wait_until(
                lambda: not any(x["trouble"] for x in victim.view()["nodes"]), "a vote", 90, 0.25
            )


def test_recovered_and_restored_cluster_raises_no_false_alarm(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "old", size=1) as old, Client(old.addresses) as client:
        client.enqueue("q", b"x")
        client.lease("q", worker="w")  # A restore voids this lease outside the log.
    backup, cluster = str(tmp_path / "backup"), LocalCluster(tmp_path / "new")
    assert raftq("recover", str(old.nodes[0].directory), backup, "--yes-lose-data").returncode == 0
    members = ",".join(f"{node.id}={node.peer}" for node in cluster.nodes)
    directories = [f"--node={node.id}={node.directory}" for node in cluster.nodes]
    assert raftq("restore", backup, "--cluster", members, *directories).returncode == 0
    with cluster, Client(cluster.addresses) as client:
        assert client.lease("q", worker="w")
        applied = gauge(cluster.wait_leader(), "raftq_raft_applied_index")
        wait_until(
            lambda: all(gauge(x, "raftq_state_verified_index") >= applied for x in cluster.nodes),
            "the comparison",
        )
    assert "state_hashes_differ" not in logs(cluster)


def test_idle_node_is_stopped_again_if_its_marker_is_removed(tmp_path: Path) -> None:
    with faulty_cluster(tmp_path) as cluster:
        victim = follower_of(cluster)
        with Client(cluster.addresses) as client:
            client.set_queue("right", paused=True)
        state_hash(cluster)
        victim.send(signal.SIGALRM)
        assert exit_status(victim) == EXIT_STORAGE

        # The replay goes wrong as well, at an index on which the nodes once agreed.
        (victim.directory / "diverged").unlink()
        victim.directory.with_suffix(".faulty").touch()
        victim.start()
        assert exit_status(victim) == EXIT_STORAGE
        assert (victim.directory / "diverged").exists()


def test_two_nodes_that_disagree_do_not_serve_until_the_third_decides(tmp_path: Path) -> None:
    with faulty_cluster(tmp_path) as cluster:
        leader, absent = cluster.wait_leader(), follower_of(cluster)
        (follower,) = set(cluster.nodes) - {leader, absent}
        state_hash(cluster)
        absent.stop()
        plant(cluster, leader)
        for node in (leader, follower):
            wait_until(lambda node=node: not node.is_ready(), "the suspension")
            call(node, "GET", "/v1/queues/right?consistency=stale").problem(503, "not_ready")
            call(node, "GET", "/v1/backup?consistency=stale").problem(503, "not_ready")
            assert "state_disputed" in dashboard_findings(node)
            assert gauge(node, MISMATCHED) == 1
        # The outcome is unknown to the client if its deadline passes during an attempt.
        rejected = pytest.raises((UnavailableError, CommitTimeout))
        with Client(cluster.addresses, timeout=0.3) as client, rejected:
            client.enqueue("q", b"")
        assert "state_disputed" in doctor_findings(cluster)

        absent.start()
        assert exit_status(leader) == EXIT_STORAGE
        with Client(cluster.addresses) as client:
            assert client.queue("right").settings.paused
            client.enqueue("q", b"")
            assert client.queue("q").enqueued == 1, "the enqueue during the dispute took effect"


def test_restart_resolves_a_dispute_by_replaying_the_log(tmp_path: Path) -> None:
    with faulty_cluster(tmp_path) as cluster:
        leader = cluster.wait_leader()
        state_hash(cluster)
        follower_of(cluster).stop()
        plant(cluster, leader)
        wait_until(lambda: logs(cluster).count("state_disputed") == 2, "both suspensions")
        assert leader.stop() == 0
        leader.start()
        with Client(cluster.addresses, timeout=30) as client:
            client.enqueue("q", b"")
            assert client.queue("right").settings.paused
