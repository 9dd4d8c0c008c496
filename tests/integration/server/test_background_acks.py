"""A background ack waits for the next log entry, unless anyone would notice.

The nodes run on the simulator's clock, and the delay is long enough to stand out from a commit.
"""

import asyncio
from contextlib import AsyncExitStack
from random import Random

import pytest

from raftq.client import AsyncClient
from raftq.client.consuming.leases import Settlements
from raftq.consensus.leader import proposer
from raftq.protocol.commands import AckItem, BackgroundAck, EnqueuePart, SuspendItem
from raftq.protocol.feeds import FeedBatch, FeedEntry, pack_entries
from raftq.protocol.options import NewTask
from raftq.selftest.simulation.harness.cluster import SimCluster, SimPlan, simulating
from raftq.selftest.simulation.harness.node import NATIVE_PORT, NodeSettings

DELAY_SECONDS = 1.0


class BusyCluster:
    def __init__(self, cluster, clients):
        self._cluster, self._clients, self._random = cluster, clients, Random(0)

    async def connect(self, node=None):
        addresses = [f"{x.name}:{NATIVE_PORT}" for x in ([node] if node else self._cluster.nodes)]
        client = AsyncClient(
            addresses,
            random=self._random,
            wall_ms=self._cluster.nemesis.clock.wall_ms,
        )
        if node:  # It stays with this node, like a caller over HTTP.
            endpoints = client._cluster_route.endpoints
            endpoints.learn = endpoints.set_leader = lambda *_: None
        return await self._clients.enter_async_context(client)

    async def start(self):
        self.client = await self.connect()
        for _ in range(20):
            await self.client.enqueue("other", b"")
        self.follower, _, self.leader = sorted(
            self._cluster.nodes, key=lambda node: node.replica.is_leader
        )
        self.follower_client = await self.connect(self.follower)

    async def lease(self, lease=30, **options):
        await self.client.enqueue("q", b"", **options)
        (leased,) = await self.client.lease("q", worker="w", lease=lease)
        await asyncio.sleep(0.3)  # An earlier read no longer counts as a waiting client.
        return leased

    def ack(self, lease, client=None, follow_ups=()):
        item = AckItem(lease.token, b"result", list(follow_ups))
        return asyncio.create_task((client or self.client)._ack_in_background([item]))

    async def is_delayed(self, lease):
        await asyncio.sleep(DELAY_SECONDS / 5)
        state = self.leader.replica.machine.task(lease.task_id).state
        return {"leased": True, "done": False}[state]


@pytest.fixture
def play(monkeypatch):
    monkeypatch.setattr(proposer, "ACK_DELAY_SECONDS", DELAY_SECONDS)
    settings = NodeSettings(0.5, 0.1, snapshot_entries=1_000_000, segment_bytes=2**20)
    cluster = SimCluster("acks", SimPlan(settings=settings))
    finished = []

    async def run(program):
        async with AsyncExitStack() as clients:
            busy = BusyCluster(cluster, clients)
            await busy.start()
            await program(busy)
            finished.append(program)

    def play(program):
        with simulating(cluster, list):
            cluster.network.hosts_up.add("nemesis")
            for node in cluster.nodes:
                node.start()
            cluster.play(lambda: run(program), lambda: False)
        assert not cluster.violations and finished

    return play


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_an_ack_shares_the_next_entry_and_precedes_its_commands(play, is_forwarded):
    async def program(busy):
        lease = await busy.lease(unique_key="k", max_attempts=5, result_ttl="1m")
        before = busy.leader.replica.applied_index
        ack = busy.ack(lease, busy.follower_client if is_forwarded else None)
        assert await busy.is_delayed(lease) and not ack.done()
        await busy.client.enqueue("q", b"", unique_key="k")
        assert (await ack)[0].state == "done"
        assert busy.leader.replica.applied_index == before + 1

    play(program)


def test_further_acks_do_not_prolong_the_delay(play):
    async def program(busy):
        first, second = await busy.lease(), await busy.lease()
        busy.ack(first)
        await asyncio.sleep(0.9 * DELAY_SECONDS)
        busy.ack(second)
        assert not await busy.is_delayed(first)

    play(program)


def test_each_delay_ends_without_another_command(play):
    async def program(busy):
        for lease in [await busy.lease(), await busy.lease()]:
            ack = busy.ack(lease)
            assert await busy.is_delayed(lease)
            assert (await asyncio.wait_for(ack, DELAY_SECONDS))[0].state == "done"

    play(program)


async def with_child(busy):
    lease = await busy.lease()
    await busy.client.enqueue("other", b"", depends_on=[lease.uuid])
    return lease


async def with_waiting_parent(busy):
    parent, lease = await busy.lease(), await busy.lease()
    await busy.client.suspend_many([SuspendItem(parent.token, "join", tasks=[lease.task_id])])
    return lease


async def with_feed(busy):
    lease = await busy.lease()
    await busy.client.emit([FeedBatch(lease.token, 0, pack_entries([FeedEntry("a", b"1")]))])
    return lease


async def in_limited_queue(busy):
    await busy.client.set_queue("q", concurrency=1)
    return await busy.lease()


async def in_quiet_cluster(busy):
    await asyncio.sleep(20 * DELAY_SECONDS)
    return await busy.lease()


URGENT = {
    "order key": lambda busy: busy.lease(order_key="k"),
    "limit key": lambda busy: busy.lease(limit_key="k"),
    "lease about to expire": lambda busy: busy.lease(lease=2),
    "feed": with_feed,
    "child": with_child,
    "waiting parent": with_waiting_parent,
    "limited queue": in_limited_queue,
    "no entry expected": in_quiet_cluster,
}


@pytest.mark.parametrize("reason", URGENT)
def test_an_ack_is_not_delayed(play, reason):
    async def program(busy):
        lease = await URGENT[reason](busy)
        busy.ack(lease)
        assert not await busy.is_delayed(lease)

    play(program)


def test_follow_ups_and_ordinary_acks_are_not_delayed(play):
    async def program(busy):
        first, second = await busy.lease(), await busy.lease()
        busy.ack(first, follow_ups=[EnqueuePart("other", [NewTask(bytes(16), b"")])])
        assert not await busy.is_delayed(first)
        await asyncio.wait_for(busy.client.ack(second.token), DELAY_SECONDS / 5)

    play(program)


def test_a_child_that_is_still_being_committed_ends_the_delay(play):
    async def program(busy):
        lease = await busy.lease()
        child = asyncio.create_task(busy.client.enqueue("other", b"", depends_on=[lease.uuid]))
        while not busy.leader.replica.proposer.entries_in_flight:
            await asyncio.sleep(1e-5)
        busy.leader.replica.propose(BackgroundAck([AckItem(lease.token)]), 1e12)
        assert not await busy.is_delayed(lease)
        await child

    play(program)


@pytest.mark.parametrize("is_on_follower", [False, True])
@pytest.mark.parametrize("waits_first", [False, True])
def test_a_waiting_caller_is_not_delayed(play, is_on_follower, waits_first):
    async def program(busy):
        lease = await busy.lease()
        if not waits_first:
            busy.ack(lease)
            assert await busy.is_delayed(lease)
        client = busy.follower_client if is_on_follower else await busy.connect(busy.leader)
        result = asyncio.create_task(client.result(lease.uuid, wait=10))
        if waits_first:
            await asyncio.sleep(2)
            busy.ack(lease)
        assert (await asyncio.wait_for(result, 0.09)).result == b"result"

    play(program)


def test_a_new_waiter_ends_the_delay_before_the_next_tick(play):
    async def program(busy):
        lease, replica = await busy.lease(), busy.leader.replica
        busy.ack(lease)
        assert await busy.is_delayed(lease)
        result = asyncio.create_task(busy.client.result(lease.uuid, wait=10))
        while not replica.elector.has_waiters():
            await asyncio.sleep(1e-5)
        await asyncio.sleep(1e-4)
        assert not replica.proposer.has_waiting
        await result

    play(program)


def test_a_scheduled_task_is_not_delayed(play):
    async def program(busy):
        lease = await busy.lease()
        await busy.client.enqueue("later", b"", delay=0.2)
        busy.ack(lease)
        assert await busy.client.lease("later", worker="w", wait=0.4)

    play(program)


def test_a_delayed_ack_survives_its_worker(play):
    async def program(busy):
        worker = await busy.connect(busy.leader)
        lease = await busy.lease()
        ack = busy.ack(lease, worker)
        assert await busy.is_delayed(lease)
        ack.cancel()
        await worker.close()
        await asyncio.sleep(DELAY_SECONDS)
        assert not await busy.is_delayed(lease)

    play(program)


def test_a_delayed_ack_survives_its_leader(play):
    async def program(busy):
        lease = await busy.lease()
        ack = busy.ack(lease)
        assert await busy.is_delayed(lease)
        busy.leader.kill()
        assert (await ack)[0].state == "done"
        assert (await busy.client.task(lease.uuid)).result == b"result"

    play(program)


@pytest.mark.parametrize("delayed_count", [1, 4])
def test_an_urgent_ack_does_not_queue_behind_delayed_ones_in_the_worker(play, delayed_count):
    async def program(busy):
        leases = [await busy.lease() for _ in range(delayed_count)]
        urgent = await busy.lease(order_key="k")
        settlements = Settlements(busy.client, on_settled=lambda *_: None)
        for lease in leases:
            settlements.add(AckItem(lease.token), may_wait=True)
            await asyncio.sleep(0.01)
        assert await busy.is_delayed(leases[0]) and len(settlements.senders) == delayed_count
        settlements.add(AckItem(urgent.token), may_wait=True)
        assert not await busy.is_delayed(urgent)

    play(program)


def test_expired_outcomes_share_entries(play):
    async def program(busy):
        for _ in range(20):
            await busy.client.enqueue("q", b"", result_ttl="25s")
            (lease,) = await busy.client.lease("q", worker="w")
            await busy.client.ack(lease.token)
            await asyncio.sleep(0.02)
        replica = busy.leader.replica
        before = replica.applied_index
        await asyncio.sleep(26)
        assert replica.machine.task(lease.task_id) is None
        assert replica.applied_index - before < 8

    play(program)
