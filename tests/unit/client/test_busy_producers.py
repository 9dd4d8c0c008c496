"""Busy producers keep to their own groups, and leave one that is slow, full or down."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from itertools import groupby
from random import Random

import pytest
from tests.support.asyncs import in_virtual_time, now

from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.groups.spreading import SpreadEnqueue
from raftq.client.transport.endpoints import Endpoints
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol.errors import NoLeader, QueueFull, UnknownMethod
from raftq.protocol.groups import AssignGroups, GroupEntry, GroupState, GroupTable, SpreadSettings
from raftq.server.presence.assignments import Assignments


class Installation:
    """The transport of every group. It records the time, producer and group of each enqueue."""

    is_closed = False

    def __init__(self):
        self.groups, self.assign_error, self.assign_calls = 4, None, 0
        self.latencies, self.errors, self.assign_seconds = {}, {}, 0
        self.enqueues, self.producers = [], []
        self.began_at = now()
        self._assignments = Assignments(lambda: int((now() - self.began_at) * 1_000))

    async def call(self, call, timeout):
        if type(call) is AssignGroups:
            self.assign_calls += 1
            if self.assign_error:
                raise self.assign_error
            reply = self._assignments.assign(call)
            await asyncio.sleep(self.assign_seconds)
            return reply
        entries = [GroupEntry(n, f"c{n}", ["h:1"], GroupState.OPEN) for n in range(1, self.groups)]
        return GroupTable(0, "installation", entries, [SpreadSettings("q", 1)])

    async def close(self):
        pass

    async def connect(self):
        random = Random(len(self.producers))
        home = RaftGroup(0, Endpoints([], random, now), self)
        self.producers.append(
            directory := Directory(home, random, connect=lambda _: self, clock=now)
        )
        await directory.refresh(1)
        return directory

    async def enqueue(self, directory, tasks):
        call = SpreadEnqueue(["q"], skips_outages=True)

        async def send(_timeout):
            await asyncio.sleep(self.latencies.get(group.number, 0.005))
            if error := self.errors.get(group.number):
                raise error("rejected")
            self.enqueues.append((now() - self.began_at, directory, group.number))
            return []

        while True:
            group = directory.choose(["q"], tasks)
            if await call.send_to(directory, group, send, 10) is not None:
                return

    async def produce(self, directory, tasks):
        async with asyncio.TaskGroup() as calls:
            while True:
                calls.create_task(self.enqueue(directory, tasks))
                await asyncio.sleep(0.05)

    def used(self, directory, since, until=float("inf")):
        """Return the group of each enqueue of a producer in a period."""
        return [n for at, own, n in self.enqueues if own is directory and since <= at < until]


@asynccontextmanager
async def producing(producers=4, tasks=10, world=None):
    """Run new producers, or resume those of an earlier `world`."""
    world = world or Installation()
    directories = world.producers or [await world.connect() for _ in range(producers)]
    running = [asyncio.create_task(world.produce(directory, tasks)) for directory in directories]
    try:
        yield world
    finally:
        await cancel_and_wait(*running)
        for directory in world.producers:
            await directory.close()


@in_virtual_time
async def test_each_producer_has_its_own_group_and_visits_all_in_turn():
    async with producing() as world:
        await asyncio.sleep(40)
    assert sorted(set(world.used(x, 3, 10)).pop() for x in world.producers) == [0, 1, 2, 3]
    for producer in world.producers:
        visited = [number for number, _ in groupby(world.used(producer, 3))]
        assert sorted(visited) == [0, 1, 2, 3]


@in_virtual_time
async def test_producers_divide_the_groups_again_soon_after_a_pause():
    async with producing(tasks=50) as world:
        await asyncio.sleep(4)
    await asyncio.sleep(16.5)
    async with producing(tasks=50, world=world):
        await asyncio.sleep(3)
    assert sorted([*set(world.used(x, 22))] for x in world.producers) == [[0], [1], [2], [3]]


@in_virtual_time
async def test_slow_replies_do_not_keep_producers_from_learning_of_each_other():
    async with producing() as world:
        world.assign_seconds = 1.6
        await asyncio.sleep(5)
    assert sorted([*set(world.used(x, 4))] for x in world.producers) == [[0], [1], [2], [3]]


@pytest.mark.parametrize(("producers", "tasks"), [(1, 300), (4, 1)], ids=["alone", "not busy"])
@in_virtual_time
async def test_other_producers_spread_their_tasks_over_all_groups(producers, tasks):
    async with producing(producers, tasks) as world:
        await asyncio.sleep(10)
    counts = Counter(world.used(world.producers[0], 3))
    assert len(counts) == 4 and min(counts.values()) > counts.total() / 8
    assert bool(world.assign_calls) == (producers == 1)


@pytest.mark.parametrize("is_new", [False, True], ids=["steady producer", "new producer"])
@in_virtual_time
async def test_a_sudden_backlog_of_one_producer_is_spread(is_new):
    async with producing() as world:
        await asyncio.sleep(7)
        producer = await world.connect() if is_new else world.producers[0]
        for _ in range(400):
            await world.enqueue(producer, 500)
    counts = Counter(world.used(producer, 7))
    assert len(counts) == 4 and min(counts.values()) > counts.total() / 8


@in_virtual_time
async def test_an_added_group_is_used_within_seconds():
    async with producing() as world:
        await asyncio.sleep(4)
        world.groups = 5
        for producer in world.producers:
            await producer.refresh(1)
        await asyncio.sleep(3)
    assert any(4 in world.used(producer, 4) for producer in world.producers)


@pytest.mark.parametrize("fault", [QueueFull, NoLeader, 0.5, 30], ids=str)
@in_virtual_time
async def test_a_producer_leaves_a_group_that_is_full_down_slow_or_frozen(fault):
    async with producing() as world:
        await asyncio.sleep(4)
        producer = world.producers[0]
        (own,) = set(world.used(producer, 3))
        (world.errors if isinstance(fault, type) else world.latencies)[own] = fault
        await asyncio.sleep(4)
    elsewhere = [number for number in world.used(producer, 4) if number != own]
    assert len(elsewhere) > 0.8 * 4 / 0.05


@in_virtual_time
async def test_a_producer_stays_if_all_groups_are_slow():
    async with producing() as world:
        world.latencies = dict.fromkeys(range(4), 0.3)
        await asyncio.sleep(10)
    assert all(len(set(world.used(producer, 4))) == 1 for producer in world.producers)


@pytest.mark.parametrize(("error", "calls_max"), [(NoLeader, 4 * 12), (UnknownMethod, 4)])
@in_virtual_time
async def test_producers_use_all_groups_if_the_home_group_assigns_none(error, calls_max):
    async with producing() as world:
        await asyncio.sleep(4)
        world.assign_error, world.assign_calls = error("no"), 0
        await asyncio.sleep(12)
    assert set(world.used(world.producers[0], 11)) == {0, 1, 2, 3}
    assert world.assign_calls <= calls_max
