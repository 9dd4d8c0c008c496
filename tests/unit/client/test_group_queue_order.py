"""A worker's queues keep their order when several groups hold their tasks."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from itertools import count as counter
from types import SimpleNamespace
from uuid import uuid4

import pytest
from tests.support.asyncs import asynchronous, in_virtual_time

from raftq.client.consuming import group_leases
from raftq.client.consuming.group_leases import Demand, GroupLeases
from raftq.client.consuming.leases import LeaseTerms
from raftq.protocol.replies import LeasedTask
from raftq.worker.loop.prefetch import PrefetchBuffer, PrefetchEstimator

QUEUES = ["urgent", "bulk"]
TOKENS = counter(1)


class Group:
    """Grants leases queue by queue, as a node does."""

    def __init__(self):
        self.ready, self.watched = Counter(), Counter()
        self.must_begin, self.is_down, self.lease_calls, self.polls = (), False, 0, 0

    async def watch(self, queues, **options):
        self.watched.update(queues)
        try:
            while self.is_down or not any(self.ready[each] for each in queues):
                await asyncio.sleep(0)
        finally:
            self.watched.subtract(queues)

    def new_id(self):
        return uuid4().bytes

    async def lease(self, queues, *, count, prefetch, wait, **options):
        self.lease_calls += 1
        is_poll = wait >= 1
        self.polls += is_poll
        try:
            while self.is_down or (is_poll and not any(self.ready[each] for each in queues)):
                await asyncio.sleep(0)
        finally:
            self.polls -= is_poll
        leases = []
        for queue in queues:
            while self.ready[queue] and len(leases) < count:
                must_begin = queue in self.must_begin
                if must_begin and len(leases) >= count - prefetch:
                    return leases
                self.ready[queue] -= 1
                leases.append(LeasedTask(b"", queue, next(TOKENS), 1, b"", 1, must_begin))
        return leases


class Installation:
    def __init__(self, spread, queues):
        self.groups = [Group(), Group(), Group()]
        sources = {0: queues, 1: spread, 2: spread}
        terms = LeaseTerms("worker", 30.0, False, lambda: 0.0)
        self.leases = GroupLeases(
            self, terms, wanted_sources=lambda: sources, tiers=[[each] for each in queues]
        )

    def group(self, number):
        return self.groups[number]

    def add(self, queue, tasks, *numbers):
        for number in numbers:
            self.groups[number].ready[queue] += tasks

    async def take(self, count=1, prefetch=0):
        leases = await self.leases.lease(Demand(count, prefetch, prefetch < count, 0))
        return [each.queue for each in leases]

    async def run_for_a_while(self):
        for _ in range(20):
            await asyncio.sleep(0)


@asynccontextmanager
async def installation(spread=QUEUES, queues=QUEUES):
    world = Installation(spread, queues)
    async with asyncio.timeout(20):
        try:
            yield world
        finally:
            await world.leases.close()


@pytest.fixture(autouse=True)
def no_time_limits(monkeypatch):
    monkeypatch.setattr(group_leases, "TURN_SECONDS", 60.0)
    monkeypatch.setattr(group_leases, "_STAY_SECONDS", 0.0)


@pytest.mark.parametrize("spread", [["urgent"], ["bulk"], QUEUES], ids="+".join)
@pytest.mark.parametrize("slots", [1, 16])
@asynchronous
async def test_no_later_queue_is_leased_while_an_earlier_one_has_tasks(spread, slots):
    groups_of = {queue: (0, 1, 2) if queue in spread else (0,) for queue in QUEUES}
    async with installation(spread) as world:
        world.add("bulk", 1_000, *groups_of["bulk"])
        for _ in range(3):  # The first tasks precede the worker, and the others find it busy.
            world.add("urgent", 20, *groups_of["urgent"][-2:])
            await world.run_for_a_while()
            while any(group.ready["urgent"] for group in world.groups):
                assert await world.take(slots) != ["bulk"] * slots
            assert await world.take(slots) == ["bulk"] * slots


@asynchronous
async def test_a_trickle_in_an_earlier_queue_leaves_the_other_slots_to_later_ones():
    async with installation() as world:
        world.add("bulk", 1_000, 2)
        taken = []
        for _ in range(20):
            world.add("urgent", 1, 1)
            taken += await world.take(8)
        assert taken.count("bulk") >= 40


@asynchronous
async def test_prefetch_does_not_starve_an_earlier_queue_that_cannot_be_prefetched():
    async with installation() as world:
        world.add("bulk", 1_000, 2)
        assert await world.take(8) == ["bulk"] * 8
        world.groups[1].must_begin = ["urgent"]
        world.add("urgent", 3, 1)
        while await world.take(8, prefetch=8):
            await world.run_for_a_while()
        assert world.groups[2].ready["bulk"] > 900
        for _ in range(3):
            assert await world.take(8, prefetch=7) == ["urgent"]
        assert await world.take(8, prefetch=7) == ["bulk"] * 8


@asynchronous
async def test_a_backlog_takes_the_slots_that_were_reserved_for_a_later_queue():
    async with installation() as world:
        world.add("bulk", 1, 1)
        assert await world.take(16) == ["bulk"]
        request = asyncio.create_task(world.take(16))
        while not (world.groups[1].polls and world.groups[2].watched["urgent"]):
            await asyncio.sleep(0)
        world.add("urgent", 100, 2)
        assert len(await request) < 16
        assert await world.take(16) == ["urgent"] * 16
        assert world.groups[1].polls == 0


@in_virtual_time
async def test_a_group_that_is_down_costs_later_queues_one_turn(monkeypatch):
    monkeypatch.setattr(group_leases, "TURN_SECONDS", 0.05)
    queues = ["a", "b", "c", "bulk"]
    async with installation(queues, queues) as world:
        world.groups[0].is_down = True
        world.add("bulk", 5, 1)
        while world.groups[1].ready["bulk"]:
            assert await world.take() == ["bulk"]
        assert world.groups[0].lease_calls == 1


@asynchronous
async def test_prefetched_tasks_are_requeued_by_their_age_and_not_by_their_groups_tokens():
    requeued = []
    buffer = PrefetchBuffer(requeued.append)
    buffer.estimator = PrefetchEstimator()
    old, new = [
        SimpleNamespace(token=token, received_at=at, must_begin=False)
        for token, at in [(2**50, 1.0), (1, 2.0)]
    ]
    buffer.add([old, new], free_slots=0)
    async with asyncio.timeout(20):
        while not requeued:
            await asyncio.sleep(0.01)
    assert requeued == [new, old]
