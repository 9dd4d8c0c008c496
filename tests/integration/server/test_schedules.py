"""Schedules on real nodes: every tick fires once, even when leaders fail."""

import time
from collections.abc import Callable, Generator
from itertools import pairwise

import pytest
from tests.support.real_nodes.nodes import follower_of, new_queue, wait_until

from raftq.client import Client, InvalidRequest, ScheduleStatus
from raftq.local_cluster import LocalCluster, NodeProcess

_TICKS = 5


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes")) as running:
        yield running


def _status(cluster: LocalCluster, name: str) -> ScheduleStatus:
    with Client(cluster.addresses, timeout="20s") as client:
        return client.schedule(name)


def _set(cluster: LocalCluster, name: str) -> None:
    with Client(cluster.addresses) as client:
        assert client.set_schedule(name, name, b"tick", every="1s", missed="all")


def _ticks(cluster: LocalCluster, name: str) -> tuple[ScheduleStatus, list[int]]:
    """Delete a schedule, and return its last status and the ticks of all its tasks."""
    with Client(cluster.addresses) as client:
        # Pause it, so that its status and its queue are read in the same state.
        client.pause_schedule(name)
        status = client.schedule(name)
        ids = [task.id for task in client.tasks(queue=name)]
        client.delete_schedule(name)
    return status, sorted(int.from_bytes(each[:6]) for each in ids)


def _wait_for_tick(cluster: LocalCluster, name: str, after_ms: int) -> None:
    """Wait until a moment around the next tick: before it is proposed, or while it is written."""
    next_at_ms = _status(cluster, name).next_at_ms
    assert next_at_ms is not None
    at = (next_at_ms + after_ms) / 1_000
    wait_until(lambda: time.time() >= at, "the tick", pause_seconds=0.001)


@pytest.mark.parametrize("end", [NodeProcess.kill, NodeProcess.stop], ids=["killed", "stopped"])
def test_no_tick_is_lost_or_fired_twice_when_leaders_fail(
    cluster: LocalCluster, end: Callable[[NodeProcess], object]
) -> None:
    name = new_queue("ticks")
    _set(cluster, name)
    for after_tick_ms in (-5, 10, 30):
        leader = cluster.wait_leader()
        _wait_for_tick(cluster, name, after_tick_ms)
        end(leader)
        leader.start()
        cluster.wait_ready(30)
    wait_until(lambda: _status(cluster, name).runs >= _TICKS, f"{_TICKS} ticks")
    status, ticks = _ticks(cluster, name)
    assert [later - earlier for earlier, later in pairwise(ticks)] == [1_000] * (len(ticks) - 1)
    assert (status.runs, status.skipped) == (len(ticks), 0)
    assert status.last_tick_at_ms == ticks[-1]


def test_an_idle_cluster_fires_a_tick_but_not_early(cluster: LocalCluster) -> None:
    name = new_queue("ticks")
    with Client(cluster.addresses) as client:
        client.set_schedule(name, name, b"tick", every="1s")
        (lease,) = client.lease(name, worker="w", wait="60s")
        received_at_ms = time.time() * 1_000
        client.ack(lease.token)
        client.delete_schedule(name)
    assert received_at_ms > int.from_bytes(lease.task_id[:6]) - 100


def test_any_node_rejects_a_bad_schedule_with_the_reason(cluster: LocalCluster) -> None:
    with Client(follower_of(cluster).native) as client:
        with pytest.raises(InvalidRequest, match="did you mean Europe/Berlin"):
            client.set_schedule("bad", "q", b"", cron="0 3 * * *", timezone="Europe/Berln")
        with pytest.raises(InvalidRequest, match="bad hour; write five fields"):
            client.set_schedule("bad", "q", b"", cron="0 25 * * *")
        assert "bad" not in [each.name for each in client.schedules()]


def test_schedule_survives_a_restart_of_all_nodes(cluster: LocalCluster) -> None:
    name = new_queue("ticks")
    with Client(cluster.addresses) as client:
        client.set_schedule(
            name, name, b"p", cron="30 2 * * *", timezone="Europe/Berlin", unique_key="k"
        )
    before = _status(cluster, name)
    cluster.kill_all()
    for node in cluster.nodes:
        node.start()
    cluster.wait_ready(60)
    assert _status(cluster, name) == before
