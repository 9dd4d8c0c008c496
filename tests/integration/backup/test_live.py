"""Backups of a running cluster are consistent and contain every acknowledged write."""

from collections.abc import Generator
from pathlib import Path

import pytest
from tests.support.real_nodes.clusters import raftq, start_raftq, wait_until
from tests.support.real_nodes.nodes import state_hash
from tests.support.real_nodes.old_and_new import (
    Killer,
    back_up,
    content,
    holds,
    loaded,
    parsed,
)

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.selftest.bench.machine import has_children

LARGE_TASKS = 60
LARGE_BYTES = 1024 * 1024


@pytest.fixture
def cluster(tmp_path: Path) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path / "old", settings={"snapshot-entries": "40"}) as started:
        yield started


@pytest.fixture
def large(tmp_path: Path) -> Generator[LocalCluster]:
    """A cluster with a large state, which frequent snapshots would copy again and again."""
    with LocalCluster(tmp_path / "old") as started:
        fill(started)
        yield started


@pytest.fixture
def single(tmp_path: Path) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path / "old", size=1) as started:
        yield started


def fill(cluster: LocalCluster) -> None:
    """Make the state so large that a backup of it takes a while."""
    with Client(cluster.addresses) as client:
        for _ in range(LARGE_TASKS):
            client.enqueue("large", bytes(LARGE_BYTES))


def test_a_backup_from_any_node_under_load_contains_all_acknowledged_tasks(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    indexes: list[int] = []
    with loaded(cluster) as load:
        wait_until(lambda: len(load.acknowledged) > 50)
        for number, node in enumerate([*cluster.nodes, cluster.nodes[0]]):
            file = tmp_path / f"{number}-{node.id}"
            count = len(load.acknowledged) + len(cluster.nodes)  # Some may be in flight.
            wait_until(lambda count=count: len(load.acknowledged) > count)
            before = load.acknowledged
            report = back_up(file, cluster, "--http", node.http)
            meta, machine = content(file)
            assert holds(machine, before), "a write acknowledged before is missing"
            assert (meta.node, report["state_hash"]) == (node.id, machine.state_hash)
            indexes.append(meta.index)
    assert indexes == sorted(set(indexes)), "later backups are of later states"
    assert not list(tmp_path.glob("*.new"))


def test_a_backup_of_an_idle_cluster_has_the_hash_that_all_nodes_report(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    with loaded(cluster) as load:
        wait_until(lambda: len(load.acknowledged) > 20)
    agreed = state_hash(cluster)
    report = back_up(tmp_path / "a", cluster)
    assert report["state_hash"] == agreed
    leader = cluster.wait_leader().id
    assert report["node"] != leader, "a follower is asked: the leader has enough to do"
    verified = parsed(raftq("backup", "verify", str(tmp_path / "a"), "--json"))
    assert verified["state_hash"] == agreed
    assert verified["queues"] == {"saved": {"ready": len(load.acknowledged)}}


@pytest.mark.parametrize("victim", ["leader", "asked follower"])
def test_a_backup_is_retried_when_its_node_is_killed(
    large: LocalCluster, tmp_path: Path, victim: str
) -> None:
    leader = large.wait_leader()
    followers = [node for node in large.nodes if node is not leader]
    file = tmp_path / "a"
    killer = Killer(tmp_path / "a.new", leader if victim == "leader" else followers[0])
    with loaded(large) as load:
        wait_until(lambda: len(load.acknowledged) > 50)
        before = load.acknowledged
        killer.start()
        try:
            back_up(file, large)
        finally:
            killer.is_stopped.set()
            killer.join()
    assert killer.has_killed
    machine = content(file)[1]
    assert holds(machine, before) and machine.ready_count("large") == LARGE_TASKS


def test_a_backup_started_without_a_leader_waits_for_the_next_one(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    with loaded(cluster) as load:
        wait_until(lambda: len(load.acknowledged) > 20)
    before = load.acknowledged
    cluster.wait_leader().kill()
    back_up(tmp_path / "a", cluster)
    assert holds(content(tmp_path / "a")[1], before)


def test_an_interrupted_command_leaves_no_file_and_no_child(
    single: LocalCluster, tmp_path: Path
) -> None:
    fill(single)
    command = start_raftq("backup", str(tmp_path / "a"), "--address", single.addresses)
    new = tmp_path / "a.new"
    wait_until(lambda: new.exists() and new.stat().st_size > 0)
    command.send_signal(2)
    assert command.wait(60) in (0, 130)
    command.communicate()
    assert not new.exists()

    wait_until(lambda: not any(has_children(node.pid) for node in single.nodes))


def test_without_a_majority_the_command_times_out_and_leaves_nothing(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    for node in cluster.nodes[1:]:
        node.kill()
    ended = raftq(
        *("backup", str(tmp_path / "a"), "--address", cluster.addresses, "--timeout", "2s")
    )
    assert ended.code == 4 and "no_leader" in ended.err
    assert list(tmp_path.glob("a*")) == []


def test_an_existing_file_is_not_overwritten_by_default(
    single: LocalCluster, tmp_path: Path
) -> None:
    file = tmp_path / "a"
    file.write_text("precious")
    ended = raftq("backup", str(file), "--address", single.addresses)
    assert ended.code == 2 and "--overwrite" in ended.err
    assert file.read_text() == "precious"
    back_up(file, single, "--overwrite")
    assert content(file)[0].index > 0
    assert file.stat().st_mode & 0o777 == 0o600
