"""Busy workers keep to their own groups, and still leave no task waiting in the others."""

import asyncio
from collections import Counter, deque
from contextlib import asynccontextmanager
from itertools import count as counter
from itertools import pairwise
from random import Random
from uuid import uuid4

import pytest
from tests.support.asyncs import in_virtual_time, now

from raftq.client.consuming.group_leases import Demand, GroupLeases
from raftq.client.consuming.leases import LeaseTerms
from raftq.client.consuming.own_groups import OwnGroups
from raftq.client.groups.assignment import Assignment
from raftq.client.groups.raft_group import Latency
from raftq.protocol.groups import AssignedGroups
from raftq.protocol.replies import LeasedTask

SLOTS, ROUND_TRIP, OWN = 10, 0.02, 1
TOKENS = counter(1)


class Group:
    """Holds the time at which each task became ready, and grants leases as a node does."""

    def __init__(self, number, granted):
        self.number, self.granted, self.is_down = number, granted, False
        self.ready = {"urgent": deque(), "bulk": deque()}
        self.changed = asyncio.Event()

    def add(self, tasks, queue="bulk"):
        self.ready[queue].extend([now()] * tasks)
        self.changed.set()

    def new_id(self):
        return uuid4().bytes

    async def watch(self, queues, *, count, wait, linger, **options):
        ends_at = now() + wait
        while self.is_down or now() < ends_at:
            ready = [at for queue in queues for at in self.ready[queue]]
            due_at = min(ready) + linger if 0 < len(ready) < count else 0 if ready else ends_at
            if due_at <= now() and not self.is_down:
                return
            self.changed.clear()
            timer = asyncio.get_running_loop().call_later(due_at - now() + 0.001, self.changed.set)
            try:
                await self.changed.wait()
            finally:
                timer.cancel()

    async def lease(self, queues, *, count, wait, **options):
        await asyncio.sleep(3_600 if self.is_down else ROUND_TRIP)
        await self.watch(queues, count=1, wait=wait, linger=0)
        leases = []
        for queue in queues:
            while self.ready[queue] and len(leases) < count:
                self.granted.append(
                    (now(), self.number, queue, now() - self.ready[queue].popleft())
                )
                leases.append(LeasedTask(b"", queue, next(TOKENS), 1, b"", 1, False))
        return leases


class Installation:
    """One worker, to which the home group assigns group 1 for good. The others have none."""

    def __init__(self, queues, ack_seconds):
        self.granted = []
        self.groups = [Group(number, self.granted) for number in range(4)]
        latency = Latency()
        latency.record(ack_seconds)
        own = OwnGroups(Assignment(self, 1, Random(0), clock=now), latency)
        sources, tiers = dict.fromkeys(range(4), queues), [[queue] for queue in queues]
        terms = LeaseTerms("worker", 30.0, False, now)
        self.leases = GroupLeases(self, terms, wanted_sources=lambda: sources, tiers=tiers, own=own)

    def group(self, number):
        return self.groups[number]

    async def call(self, call, timeout):
        return AssignedGroups(OWN, 1, 10_000)

    async def work(self):
        while True:
            await self.leases.lease(Demand(SLOTS, 0, True, 0))

    async def trickle(self, seconds, queue="bulk"):
        """Keep the worker's own group busy, without a backlog."""
        for _ in range(int(seconds / 0.05)):
            self.groups[OWN].add(5, queue)
            await asyncio.sleep(0.05)

    def waits(self, number):
        return [waited for _, group, _, waited in self.granted if group == number]


@asynccontextmanager
async def busy_worker(queues=("bulk",), ack_seconds=0.005):
    world = Installation(queues, ack_seconds)
    working = asyncio.create_task(world.work())
    try:
        await world.trickle(3, queues[0])
        world.granted.clear()
        yield world
        assert not working.done()
    finally:
        working.cancel()
        await asyncio.wait([working])
        await world.leases.close()


@pytest.mark.parametrize("queues", [["bulk"], ["urgent", "bulk"]], ids="+".join)
@in_virtual_time
async def test_each_backlog_gets_a_turn_every_second_and_the_own_one_the_rest(queues):
    async with busy_worker(queues) as world:
        for group in world.groups:
            group.add(10_000, queues[0])
        began_at = now()
        await asyncio.sleep(10)
    counts = Counter(group for _, group, _, _ in world.granted)
    assert counts[OWN] > 0.9 * counts.total()
    for number in range(4):
        turns = [at for at, group, _, _ in world.granted if group == number]
        assert max(b - a for a, b in pairwise([began_at, *turns, now()])) < 1 + 5 * ROUND_TRIP


@pytest.mark.parametrize(("ack_seconds", "overdue"), [(0.001, 0.05), (0.025, 0.4), (5, 2)])
@in_virtual_time
async def test_a_task_in_another_group_is_taken_once_it_is_overdue(ack_seconds, overdue):
    async with busy_worker(ack_seconds=ack_seconds) as world:
        for _ in range(3):
            world.groups[2].add(1)
            await world.trickle(2.5)
    assert len(waits := world.waits(2)) == 3
    assert max(waits) < overdue + 5 * ROUND_TRIP
    assert (
        min(waits[1:]) >= overdue
    )  # The first task ends a watch that began before the assignment.


@in_virtual_time
async def test_a_trickle_in_the_own_group_does_not_slow_the_backlog_of_another():
    async with busy_worker() as world:
        world.groups[2].add(900)
        await world.trickle(5)
    assert len(world.waits(2)) == 900


@pytest.mark.parametrize("is_down", [False, True], ids=["empty", "down"])
@in_virtual_time
async def test_a_worker_whose_own_group_grants_nothing_takes_other_tasks_at_once(is_down):
    async with busy_worker(ack_seconds=5) as world:
        world.groups[OWN].is_down = is_down
        await asyncio.sleep(3.5)
        world.groups[2].add(1)
        await asyncio.sleep(2)
    assert world.waits(2) == [pytest.approx(ROUND_TRIP, abs=0.01)]


@pytest.mark.parametrize("busy_queue", ["urgent", "bulk"])
@in_virtual_time
async def test_an_earlier_queue_of_another_group_precedes_a_later_one_of_the_own(busy_queue):
    async with busy_worker(["urgent", "bulk"], ack_seconds=5) as world:
        await world.trickle(1, busy_queue)
        await asyncio.sleep(0.3)
        world.granted.clear()
        world.groups[2].add(25, "urgent")
        await asyncio.sleep(0.001)
        world.groups[OWN].add(100, "bulk")
        await asyncio.sleep(2)
    assert [queue for _, _, queue, _ in world.granted] == ["urgent"] * 25 + ["bulk"] * 100
