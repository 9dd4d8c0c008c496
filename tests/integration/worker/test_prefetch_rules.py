"""The cluster prefetches only tasks that waiting does not affect."""

import asyncio

import pytest
from tests.support.asyncs import asynchronous, until
from tests.support.compatibility.released import UpgradableNode, unpack
from tests.support.real_nodes.nodes import make_leader, new_queue, wait_until

from raftq.client import AsyncClient, Client, InvalidRequest
from raftq.local_cluster import LocalCluster
from raftq.worker import Worker
from raftq.worker.loop.prefetch import PREFETCH_HOLD_SECONDS


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.addresses) as client:
        client.set_limit("rated", rate="100/h burst 100")
        client.set_limit("narrow", concurrency=50)
        yield client


def lease(client, queues, start_count, prefetch):
    leases = client.lease(queues, worker="w", count=start_count + prefetch, prefetch=prefetch)
    return [each.payload for each in leases]


@pytest.mark.parametrize(
    "options",
    [{"expires": "1h"}, {"crashes_max": 1}, {"limit_key": "rated"}, {"limit_key": "narrow"}],
)
def test_prefetch_stops_before_a_task_that_must_not_wait(client, options):
    queue = new_queue()
    client.enqueue_many(queue, [b"a", b"b", b"c", client.new_task(b"urgent", **options), b"d"])
    assert lease(client, queue, 1, 9) == [b"a", b"b", b"c"]
    assert lease(client, queue, 0, 9) == []
    assert lease(client, queue, 1, 9) == [b"urgent", b"d"]


@pytest.mark.parametrize(
    "settings", [{"rate": "100/h burst 100"}, {"concurrency": 50}, {"crashes_max": 2}]
)
def test_a_queue_that_forbids_prefetch_is_not_overtaken_by_a_later_queue(client, settings):
    queues = [new_queue(), new_queue()]
    client.set_queue(queues[0], **settings)
    client.enqueue_many(queues[0], [b"a", b"b", b"c"])
    client.enqueue_many(queues[1], [b"later"])
    assert lease(client, queues, 2, 9) == [b"a", b"b"]
    assert lease(client, queues, 0, 9) == []
    assert lease(client, queues, 1, 9) == [b"c", b"later"]


def test_prefetch_respects_priorities_order_keys_and_a_pause(client):
    queue, key = new_queue(), new_queue()
    ordered = [client.new_task(each, order_key=key) for each in (b"first", b"second")]
    client.enqueue_many(queue, [*ordered, client.new_task(b"urgent", priority=0, attempts_max=1)])
    client.set_queue(queue, paused=True)
    assert lease(client, queue, 0, 9) == []
    client.set_queue(queue, paused=False)
    assert lease(client, queue, 0, 9) == [b"urgent", b"first"]


def test_a_call_without_a_free_slot_does_not_wait(client):
    queue = new_queue()
    client.enqueue(queue, b"", expires="1h")
    before = client.cluster().applied_index
    assert client.lease(queue, worker="w", count=5, prefetch=5, wait=2) == []
    assert client.cluster().applied_index - before < 10, "the leader proposed it in a loop"
    with pytest.raises(InvalidRequest, match="prefetch is 6"):
        client.lease(queue, worker="w", count=5, prefetch=6)


def test_tasks_that_crashed_are_granted_one_at_a_time_until_they_fail_normally(client):
    queue = new_queue()
    client.enqueue_many(queue, [client.new_task(b"a", crashes_max=2), b"b", b"c"])
    for each in client.lease(queue, worker="dies", count=3):
        client.fail(each.token, "killed", delay=0, is_crash=True)
    assert lease(client, queue, 0, 9) == []
    (a,), (b,), (c,) = (client.lease(queue, worker="w", count=9, prefetch=0) for _ in range(3))
    assert [(x.crashes, x.needs_isolation, x.dies_on_crash) for x in (a, b)] == [
        (1, True, True),
        (1, True, False),
    ]
    for each in (b, c):
        client.fail(each.token, "an exception", delay=0)
    again = client.lease(queue, worker="w", count=9, prefetch=9)
    assert [(each.crashes, each.needs_isolation) for each in again] == [(1, False)] * 2


@asynchronous
async def test_a_prefetched_task_that_is_cancelled_while_it_waits_does_not_start(cluster):
    queue, started, gate = new_queue(), [], asyncio.Event()

    async def handler(run):
        started.append(run.payload)
        await gate.wait()

    async with AsyncClient(cluster.addresses) as client:
        _, cancelled, _ = await client.enqueue_many(queue, [b"slow", b"cancelled", b"last"])
        worker = Worker(client, queue, handler, concurrency=1, prefetch=2, lease=600)
        running = asyncio.create_task(worker.run())
        await until(lambda: started)
        await client.cancel(cancelled.id)
        await asyncio.sleep(PREFETCH_HOLD_SECONDS + 0.1)  # Only an older lease is checked again.
        gate.set()
        await until(lambda: b"last" in started)
        worker.stop()
        await running
    assert started == [b"slow", b"last"]


def test_prefetch_is_off_until_a_rolling_upgrade_has_finished(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", 3)
    release = unpack()
    cluster.nodes = [UpgradableNode(cluster, number + 1, release) for number in range(3)]
    with cluster, Client(cluster.addresses) as producer:
        producer.enqueue_many("q", [b""] * 1_000)

        def granted(node, start_count):
            with Client([node.native]) as client:
                return len(lease(client, "q", start_count, 3))

        leader = cluster.wait_leader()
        first, second = (node for node in cluster.nodes if node is not leader)
        assert [granted(leader, 2), granted(leader, 0)] == [2, 0]
        first.upgrade()  # A new follower forwards to the old leader.
        assert [granted(first, 2), granted(first, 0)] == [2, 0]
        make_leader(producer, first)
        assert [granted(first, 2), granted(first, 0), granted(second, 2)] == [2, 0, 2]
        second.upgrade()
        leader.upgrade()
        wait_until(lambda: granted(first, 2) == 5, "prefetch after the upgrade")
