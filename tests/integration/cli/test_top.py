"""`raftq top` on a real cluster, in a terminal and in a pipe."""

import json
import signal
from collections.abc import Generator

import pytest
from tests.support.real_nodes.clusters import raftq, start_raftq
from tests.support.real_nodes.shells import Shell, Terminal

from raftq.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes")) as running:
        yield running


@pytest.fixture
def shell(cluster: LocalCluster) -> Shell:
    found = Shell(cluster)
    found.enqueue()
    return found


def test_one_sample_is_printed_as_text_and_as_json(shell: Shell) -> None:
    words = ("top", "--once", "--interval", "200ms")
    shown = shell.words(*words)
    assert "leader n" in shown and "n1 " in shown and shell.queue in shown
    found = shell.json(*words)
    assert [node["id"] for node in found["nodes"]] == ["n1", "n2", "n3"]
    assert all(node["applied_index"] for node in found["nodes"])
    (queue,) = (each for each in found["queues"] if each["queue"] == shell.queue)
    assert queue["counts"]["ready"] == 1 and queue["oldest_ready_ms"] >= 0


def test_json_prints_one_line_per_sample_until_interrupted(shell: Shell) -> None:
    addresses = shell.cluster.addresses
    process = start_raftq("top", "--json", "--interval", "200ms", RAFTQ_ADDRESSES=addresses)
    try:
        assert process.stdout is not None
        lines = [json.loads(process.stdout.readline()) for _ in range(3)]
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=30)
    finally:
        process.kill()
        process.communicate()
    assert (process.returncode, stderr) == (0, "")
    assert [[node["id"] for node in line["nodes"]] for line in lines] == [["n1", "n2", "n3"]] * 3


@pytest.mark.parametrize("columns", [80, 140])
def test_on_a_terminal_it_follows_what_happens_until_ctrl_c(shell: Shell, columns: int) -> None:
    addresses = shell.cluster.addresses
    words = ("top", "--interval", "200ms")
    with Terminal(*words, columns=columns, RAFTQ_ADDRESSES=addresses) as terminal:
        terminal.expect("leader n")
        terminal.expect("queue ")
        shell.words("queue", "pause", shell.queue)
        terminal.expect("paused")
        terminal.interrupt()
        assert terminal.wait() == 0
    assert "Traceback" not in terminal.output and "interrupted" not in terminal.output
    entered, left = "\x1b[?1049h", "\x1b[?1049l"
    assert terminal.output.count(entered) == terminal.output.count(left) == 1


def test_killed_node_and_its_return_are_shown(shell: Shell) -> None:
    cluster = shell.cluster
    leader = cluster.wait_leader()
    gone = next(node for node in cluster.nodes if node is not leader)
    with Terminal("top", "--interval", "200ms", RAFTQ_ADDRESSES=cluster.addresses) as terminal:
        terminal.expect("leader n")
        gone.kill()
        try:
            terminal.expect("no answer")
        finally:
            gone.start()
        cluster.wait_leader()
        frame = ""
        while "no answer" in frame or f"{gone.id} " not in frame:
            frame = terminal.expect("oldest")
        terminal.interrupt()
        assert terminal.wait() == 0


def test_top_without_a_cluster_exits_with_advice() -> None:
    ended = raftq("top", "--once", "--address", "127.0.0.1:1")
    assert (ended.code, ended.out) == (4, "") and "raftq dev" in ended.err


def test_a_longer_timeout_waits_for_a_slow_node(cluster):
    node = cluster.nodes[0]
    words = ("top", "--once", "--interval", "200ms", "--address", node.native)
    node.send(signal.SIGSTOP)
    with start_raftq(*words, "--timeout", "60s") as waiting:
        try:
            assert [raftq(*words).code for _ in range(2)] == [4, 4]
        finally:
            node.send(signal.SIGCONT)
        stdout, stderr = waiting.communicate(timeout=90)
    assert waiting.returncode == 0 and node.id in stdout, stderr
