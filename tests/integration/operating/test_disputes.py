"""`raftq cluster resolve-dispute` ends disputes between real nodes."""

import json
import re
import shutil
import signal

import pytest
from tests.support.compatibility.released import FOURTH_COMMIT, UpgradableNode, unpack
from tests.support.faults import diverging_node
from tests.support.real_nodes.clusters import raftq, raftq_inside
from tests.support.real_nodes.group_reads import put
from tests.support.real_nodes.nodes import follower_of, gauge, state_hash, wait_until
from tests.support.real_nodes.secured import SecuredCluster, make_token

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.node.main import EXIT_STORAGE
from raftq.protocol.errors import Conflict, Forbidden, RaftqError

COPY = "before-resolution-1"
PROGRAM = [diverging_node.__file__]
SETTINGS = {"election-timeout-ms": "1500"}


def faulty_cluster(directory, **settings):
    return LocalCluster(directory, settings=SETTINGS | settings, program=PROGRAM)


def diverge(client, *nodes):
    """Make each node enqueue a task on a queue of its own, now and in every replay."""
    for node in nodes:
        node.directory.with_suffix(".faulty").write_text(f"right on-{node.id}")
    client.enqueue("right", b"disputed")


def findings(node):
    return {finding["code"] for finding in (node.view() or {"findings": []})["findings"]}


def wait_for_dispute(*nodes):
    wait_until(lambda: all("state_disputed" in findings(x) for x in nodes), "a dispute", 60, 0.1)


def wait_for_log(node, event):
    wait_until(lambda: event in node.log.read_text(), f"{event} on {node.id}", 60, 0.05)


def suggested_command(addresses, enqueue):
    """Return the command once `doctor` and the client's error name the same one."""
    agreed = []

    def agree():
        with pytest.raises(RaftqError) as caught:
            enqueue()
        doctor = raftq_inside("doctor", "--json", "--timeout", "2s", "--address", addresses)
        of_doctor, of_client = (
            set(re.findall("`raftq (cluster resolve-dispute [^`]+)`", text))
            for text in (doctor.out, str(caught.value))
        )
        agreed[:] = of_client if of_client == of_doctor else []
        return bool(agreed)

    wait_until(agree, "one suggestion", 60)  # It changes during an election.
    return agreed[0].split()


def has_compacted(node):
    return node.view()["applied_index"] - gauge(node, "raftq_raft_log_entries") > 50


def payloads(client, queue):
    return [lease.payload for lease in client.lease(queue, worker="w", count=100)]


def test_released_cluster_with_a_diverged_node_and_a_dispute_is_upgraded_and_resolved(tmp_path):
    release, cluster = unpack(FOURTH_COMMIT), faulty_cluster(tmp_path)
    cluster.nodes[:] = [UpgradableNode(cluster, number, release) for number in (1, 2, 3)]
    with cluster, Client(cluster.addresses, timeout=60) as client:
        marked = follower_of(cluster)
        first, second = (node for node in cluster.nodes if node is not marked)
        marked.directory.with_suffix(".faulty").write_text("early other")
        client.enqueue("early", b"1")
        wait_until(lambda: not marked.is_running, "the diverged node to exit")
        client.enqueue("early", b"2")
        diverge(client, first, second)
        wait_for_dispute(first, second)

        first.upgrade()
        wait_for_dispute(first)
        for node in (first, second):
            with Client(node.native, timeout=60) as asked, pytest.raises(Conflict, match="too old"):
                asked.resolve_dispute(first.id)
        second.upgrade()
        assert marked.stop() == EXIT_STORAGE
        marked.process = None
        marked.upgrade()
        wait_until(lambda: not marked.is_running, "the diverged node to exit again", 60)
        assert marked.stop() == EXIT_STORAGE
        wait_for_dispute(first, second)
        with pytest.raises(Conflict, match="cannot be reached"):
            client.resolve_dispute(marked.id, timeout=5)

        command = suggested_command(cluster.addresses, lambda: client.enqueue("q", b"", timeout=1))
        resolved = raftq_inside(*command, "--address", cluster.addresses)
        assert resolved.code == 0, resolved
        assert marked.id in resolved.err
        client.enqueue("early", b"3")

        marked.directory.with_suffix(".faulty").unlink()
        marked.start()
        wait_for_log(marked, "state_rebuilt")
        state_hash(cluster)
        assert (marked.directory / COPY / "diverged").exists()
        assert not (marked.directory / "diverged").exists()
        # The rebuilt nodes have kept their votes, so they are a quorum at once.
        next(node for node in cluster.nodes if node.id == command[-1]).kill()
        assert payloads(client, "early") == [b"1", b"2", b"3"]
        assert payloads(client, f"on-{command[-1]}") == [b"disputed"]


def test_nodes_without_memory_for_two_states_restart_with_the_chosen_one(tmp_path):
    with faulty_cluster(tmp_path) as cluster, Client(cluster.addresses, timeout=60) as client:
        for _ in range(4):
            client.enqueue_many("backlog", [b""] * 10_000)
        winner = cluster.wait_leader()
        diverge(client, *cluster.nodes)
        wait_for_dispute(*cluster.nodes)
        for node in cluster.nodes:
            node.directory.with_suffix(".short").touch()
        assert client.resolve_dispute(winner.id).node == winner.id
        state_hash(cluster)
        assert all("node_restarting" in node.log.read_text() for node in cluster.nodes)
        assert payloads(client, f"on-{winner.id}") == [b"disputed"]


def test_admin_chooses_a_follower_among_three_states_of_a_secured_cluster(tmp_path):
    cluster = SecuredCluster(tmp_path, SETTINGS)
    cluster.program = PROGRAM
    token, line = make_token("operator", "--role", "operate")
    cluster.tokens.write_text(f"{cluster.tokens.read_text()}{line}\n")
    options = {"tls_ca": str(cluster.ca), "timeout": 60}
    with cluster, Client(cluster.addresses, token=cluster.token, **options) as client:
        with pytest.raises(Conflict, match="not in a dispute"):
            client.resolve_dispute(cluster.wait_leader().id)
        with pytest.raises(Conflict, match="not a member"):
            client.resolve_dispute("n9")
        large = [bytes([number]) * 200_000 for number in range(12)]  # A snapshot of several parts.
        for payload in large:
            client.enqueue("large", payload)
        winner = follower_of(cluster)
        diverge(client, *cluster.nodes)
        wait_for_dispute(*cluster.nodes)
        with Client(cluster.addresses, token=token, **options) as other, pytest.raises(Forbidden):
            other.resolve_dispute(winner.id)

        for _ in range(2):
            assert client.resolve_dispute(winner.id).node == winner.id
        state_hash(cluster)
        changes = [change for node in cluster.nodes for change in client.changes(node.id)]
        assert "resolve_dispute" in str(changes)
        assert not (winner.directory / COPY).exists()
        for loser in set(cluster.nodes) - {winner}:
            assert [path.name for path in loser.directory.glob("before-*")] == [COPY]
            report = raftq("recover", str(loser.directory / COPY), "--json")
            assert json.loads(report.out)["queues"]["large"] == {"ready": len(large)}

        cluster.kill_all()
        for loser in set(cluster.nodes) - {winner}:
            loser.start()
        assert payloads(client, f"on-{winner.id}") == [b"disputed"]
        assert [client.lease("large", worker="w")[0].payload for _ in large] == large


def test_node_keeps_its_state_until_it_is_preserved_and_resumes_after_a_crash(tmp_path):
    cluster = faulty_cluster(tmp_path, **{"snapshot-entries": "100"})
    with cluster, Client(cluster.addresses, timeout=60) as client:
        blocked = cluster.wait_leader()
        winner, other = (node for node in cluster.nodes if node is not blocked)
        while not (snapshot := blocked.directory / "snapshots/current.snapshot").exists():
            client.enqueue("before", b"")
        (obstacle := blocked.directory / f"{COPY}.new").touch()
        diverge(client, *cluster.nodes)
        wait_for_dispute(*cluster.nodes)
        old_state = snapshot.read_bytes()
        unfinished = ("cluster", "resolve-dispute", winner.id, "--timeout", "3s")
        assert raftq_inside(*unfinished, "--address", cluster.addresses).code != 0
        wait_until(lambda: {"state_outdated", "trouble"} <= findings(winner), "the findings")
        wait_for_log(other, "state_rebuilt")
        assert not blocked.is_ready()
        with pytest.raises(Conflict, match="already won"):
            client.resolve_dispute(blocked.id)

        client.enqueue("after", b"acknowledged")  # The outdated leader has yielded.
        blocked.kill()
        winner.kill()
        obstacle.unlink()
        shutil.copytree(blocked.directory / "journal", obstacle / "journal")  # A partial copy.
        blocked.start()
        wait_for_log(blocked, "state_rebuilt")
        assert payloads(client, "after") == [b"acknowledged"]
        assert payloads(client, f"on-{winner.id}") == [b"disputed"]
        state_hash(cluster)
        assert (blocked.directory / COPY / "snapshots" / snapshot.name).read_bytes() == old_state


def test_extra_group_is_resolved_while_the_home_group_is_disputed_too(tmp_path):
    with (
        faulty_cluster(tmp_path / "home") as home,
        faulty_cluster(tmp_path / "extra") as extra,
        Client(home.addresses, timeout=60) as client,
    ):
        client.spread_queue("right")
        client.add_group(extra.addresses)
        group = client.group(1)
        state_hash(extra)
        extra.nodes[0].kill()
        put(client, 1, "right")  # The killed node's last report would decide at an earlier index.
        state_hash(extra)
        extra.nodes[1].send(signal.SIGALRM)
        wait_for_dispute(*extra.nodes[1:])
        command = suggested_command(home.addresses, lambda: group.queues(timeout=1))
        assert command[-2:] == ["--group", "1"]
        diverge(client, *home.nodes)
        wait_for_dispute(*home.nodes)

        for words in (command, ["cluster", "resolve-dispute", "n2", "--group", "0"]):
            resolved = raftq_inside(*words, "--address", home.addresses)
            assert resolved.code == 0, resolved
        assert group.queue("right").counts["ready"] == client.queue("on-n2").counts["ready"] == 1


@pytest.mark.parametrize("is_compacted", [False, True])
def test_entries_that_the_chosen_node_has_missed_are_kept(tmp_path, is_compacted):
    cluster = faulty_cluster(tmp_path, **({"snapshot-entries": "100"} if is_compacted else {}))
    with cluster, Client(cluster.addresses, timeout=60) as client:
        chosen, second, third = cluster.nodes
        client.enqueue("early", b"")
        state_hash(cluster)
        third.kill()
        diverge(client, chosen)
        wait_for_dispute(chosen, second)
        second.kill()
        unfinished = ("cluster", "resolve-dispute", chosen.id, "--timeout", "3s")
        assert raftq_inside(*unfinished, "--address", chosen.native).code != 0
        wait_for_log(chosen, "state_chosen")
        chosen.kill()
        chosen.directory.with_suffix(".faulty").unlink()

        # The others have not learned of the choice. They agree, so they serve.
        second.start()
        third.start()
        client.enqueue("missed", b"acknowledged")
        while is_compacted and not (has_compacted(second) and has_compacted(third)):
            client.enqueue("filler", b"")
        chosen.start()
        for node in () if is_compacted else (second, third):
            wait_for_log(node, "state_rebuilt")
        state_hash(cluster)
        assert payloads(client, "missed") == [b"acknowledged"]
        # Without the log, the chosen state cannot be continued, so the majority's state remains.
        assert payloads(client, "right" if is_compacted else f"on-{chosen.id}") == [b"disputed"]

        third.kill()
        shutil.rmtree(third.directory)
        third.start()
        state_hash(cluster)
        wait_until(third.is_ready, "the emptied node to serve", 60)
        assert not (third.directory / COPY).exists()
