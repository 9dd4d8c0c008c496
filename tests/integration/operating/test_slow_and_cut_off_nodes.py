"""`raftq doctor` distinguishes slow, stalled and cut-off nodes of a real cluster."""

import json
import os
import signal
from contextlib import closing
from http.client import HTTPConnection

import pytest
from tests.support.compatibility.released import RELEASES, UpgradableNode, unpack
from tests.support.faults import slowly_installing_node
from tests.support.faults.peer_proxies import behind_proxies
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import follower_of, gauge, wait_until

from raftq import Client
from raftq.local_cluster import LocalCluster

pytestmark = [pytest.mark.failover, pytest.mark.slow]
VERSIONS = pytest.mark.parametrize("release", [None, RELEASES[-1]], ids=["current", "released"])


def new_cluster(directory, release=None, **options):
    cluster = LocalCluster(directory, **options)
    if release:
        cluster.nodes = [UpgradableNode(cluster, number, unpack(release)) for number in (1, 2, 3)]
    return cluster


def doctor(*nodes, status=1):
    """Return the text and advice of the problems, by their code."""
    ended = raftq_inside("doctor", "--json", "-a", ",".join(node.native for node in nodes))
    assert ended.code == status, ended
    problems = {}
    for finding in json.loads(ended.out)["findings"]:
        if not finding["is_note"] and finding["code"] not in ("no_worker", "history_gap"):
            line = f"{finding['text']}; {finding['advice']}\n"
            problems[finding["code"]] = problems.get(finding["code"], "") + line
    return problems


def codes(node):
    return {finding["code"] for finding in (node.view() or {}).get("findings", ())}


def wait_for(node, *wanted):
    wait_until(lambda: codes(node) & {*wanted}, f"{wanted} on {node.id}", 30, 0.1)


def enqueue(leader, count, size_bytes):
    with Client(leader.native, timeout=30) as client:
        for _ in range(count):
            client.enqueue("q", os.urandom(size_bytes))


@VERSIONS
def test_a_follower_that_receives_a_large_entry_is_catching_up_until_it_stalls(tmp_path, release):
    with behind_proxies(cluster := new_cluster(tmp_path, release)) as proxies:
        leader, node = cluster.wait_leader(), follower_of(cluster)
        proxies.bytes_per_second[node.id] = 150_000
        with Client(leader.native, timeout=30) as client:
            client.enqueue_many("q", [os.urandom(1_000_000) for _ in range(4)])
        wait_for(leader, "silent", "catching_up")
        assert doctor(*cluster.nodes).keys() == {"catching_up"}
        assert release or "silent" not in codes(leader)

        node.send(signal.SIGSTOP)
        wait_for(leader, "silent")
        problems = doctor(leader)
        assert problems.keys() == {"silent", "no_answer"} and "restart" in problems["silent"]


def test_a_follower_that_receives_or_installs_a_snapshot_is_catching_up(tmp_path):
    program, settings = [slowly_installing_node.__file__], {"snapshot-entries": "100"}
    cluster = new_cluster(tmp_path, program=program, settings=settings)
    with behind_proxies(cluster) as proxies:
        leader, node = cluster.wait_leader(), follower_of(cluster)
        node.kill()
        enqueue(leader, 120, 50_000)
        wait_until(lambda: gauge(leader, "raftq_raft_log_entries") < 100, "the compaction")
        proxies.bytes_per_second[node.id] = 400_000
        (hold := node.directory.with_suffix(".hold")).touch()
        node.start()
        wait_until(lambda: (node.view() or {}).get("leader"), "the first part")
        wait_for(leader, "silent", "catching_up")
        assert doctor(*cluster.nodes).keys() == {"catching_up"}

        proxies.heal()
        wait_until(lambda: "installing" in str(leader.view()), "the installation")
        assert "silent" not in codes(leader)
        assert doctor(node).keys() == {"catching_up"}

        hold.unlink()
        wait_until(lambda: not codes(leader) & {"silent", "catching_up"}, "the recovery")


@VERSIONS
def test_a_former_leader_that_is_cut_off_is_named_whichever_node_is_asked(tmp_path, release):
    with behind_proxies(cluster := new_cluster(tmp_path, release)) as proxies:
        node = cluster.wait_leader()
        others = [other for other in cluster.nodes if other is not node]
        proxies.closed = {(node.id, other.id) for other in others}
        wait_for(node, "no_leader")
        wait_until(lambda: all(x.view()["leader"] not in (None, node.id) for x in others), "a vote")
        for asked in ([node], [node, *others], [*others, node]):
            problems = doctor(*asked)
            assert problems.keys() == {"cut_off"} and problems["cut_off"].startswith(node.id)
        ended = raftq_inside("cluster", "status", "-a", node.native)
        assert ended.code == 4 and "raftq doctor" in ended.err
        assert release or "remove" not in ended.err

        node.kill()
        assert doctor(*others)["away"].count(f"raftq cluster remove {node.id}") == 1
        others[0].kill()
        wait_for(others[1], "no_leader")
        assert "no_leader" in doctor(others[1], status=4)


@pytest.mark.parametrize("is_inward", [True, False], ids=["inward", "outward"])
def test_a_follower_behind_a_one_way_cut_has_not_stalled(tmp_path, is_inward):
    with behind_proxies(cluster := new_cluster(tmp_path)) as proxies:
        leader, node = cluster.wait_leader(), follower_of(cluster)
        proxies.held = {(leader.id, node.id) if is_inward else (node.id, leader.id)}
        wait_for(leader, "silent", "away")
        assert doctor(node, leader).keys() == {"cut_off"}


def test_nothing_advises_removing_a_follower_that_only_another_follower_misses(tmp_path):
    with behind_proxies(cluster := new_cluster(tmp_path)) as proxies:
        leader = cluster.wait_leader()
        first, second = (node for node in cluster.nodes if node is not leader)
        proxies.closed = {(first.id, second.id)}
        wait_for(first, "away")
        assert doctor(first).keys() == {"no_link"}
        assert "remove" not in raftq_inside("cluster", "status", "-a", first.native).err
        with closing(HTTPConnection(leader.http, timeout=10)) as connection:
            connection.request("GET", "/page/live")
            overview = next(line for line in connection.getresponse() if line.startswith(b"data:"))
        assert b'"no_link"' in overview and b'"away"' not in overview


def test_a_node_of_an_extra_group_that_restarted_while_cut_off_is_named(tmp_path):
    extra = new_cluster(tmp_path / "extra")
    with behind_proxies(extra) as proxies, LocalCluster(tmp_path / "home", 1) as home:
        with Client(home.addresses) as client:
            client.add_group(extra.addresses)
        node, *others = extra.nodes
        node.kill()
        proxies.closed = {(node.id, other.id) for other in others}
        node.start()
        wait_for(node, "no_leader")
        extra.wait_leader()
        problems = doctor(*home.nodes)
        assert problems.keys() == {"cut_off"} and problems["cut_off"].startswith("group 1: n1")
