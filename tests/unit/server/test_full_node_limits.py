"""Work behind the limits of task names and fair keys finishes while memory is short."""

import asyncio

import pytest
from tests.support.asyncs import in_virtual_time
from tests.support.fakes.full_leader import ROOM_BYTES, WINDOW, FullLeader, shrink_room

from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem, Checkpoint, EnqueuePart, Suspend, SuspendItem
from raftq.protocol.options import KeyLimit, NewTask, Rate, TaskOptions
from raftq.protocol.task_limits import NO_LIMIT, DeclareLimit, LimitedTask

pytestmark = pytest.mark.slow
ONE_AT_A_TIME = KeyLimit(concurrency=1)
SHORT_OR_FULL = pytest.mark.parametrize("used_percent", [90, 97])


@pytest.fixture(autouse=True)
def small_room(monkeypatch):
    shrink_room(monkeypatch)


def limited_leader(total, per_fair_key=NO_LIMIT, used_percent=97):
    leader = FullLeader()
    leader.used_percent = used_percent
    leader.apply(DeclareLimit("k", total, per_fair_key, [LimitedTask("q", "export")]))
    return leader


def export(tenant=None):
    return TaskOptions(name="export", fair_key=tenant)


async def finishing(leader, lease):
    await asyncio.sleep(0.01)
    await leader.write(Ack([AckItem(lease.token)]))


@in_virtual_time
async def test_a_plain_backlog_starts_although_parking_all_of_it_takes_more_than_the_room():
    leader = limited_leader(ONE_AT_A_TIME)
    for _ in range(ROOM_BYTES // 20_000):
        leader.enqueue(count=1_000, options=export())
    (lease,) = await leader.take()
    for _ in range(20):
        assert not await leader.take(wait=1)  # An idle worker's poll parks the backlog.
        await finishing(leader, lease)
        (lease,) = await leader.take(wait=5)


@in_virtual_time
async def test_tenants_finish_although_their_empty_buckets_take_more_than_the_room():
    leader = limited_leader(NO_LIMIT, KeyLimit(rate=Rate(1, limits.DAY_MS)))
    for tenant in range(ROOM_BYTES // 200):
        leader.enqueue(options=export(str(tenant)))
    await leader.work(finishing)
    assert not leader.unfinished()


@in_virtual_time
async def test_tenants_finish_although_their_shares_take_more_than_the_room():
    leader = limited_leader(ONE_AT_A_TIME)
    for tenant in range(ROOM_BYTES // 200):
        leader.enqueue(options=export(str(tenant)))
    await leader.work(finishing)
    assert not leader.unfinished()


@SHORT_OR_FULL
@pytest.mark.parametrize(
    ("total", "per_fair_key"), [(ONE_AT_A_TIME, NO_LIMIT), (NO_LIMIT, ONE_AT_A_TIME)]
)
@in_virtual_time
async def test_parents_and_children_under_one_limit_pass_a_delegate_that_is_held_back(
    used_percent, total, per_fair_key
):
    async def handler(leader, lease):
        await asyncio.sleep(0.01)
        if lease.payload == b"child" or lease.has_steps:
            return await leader.write(Ack([AckItem(lease.token)]))
        children = [NewTask(next(leader.ids), b"child", options=export("a")) for _ in range(3)]
        await leader.write(Checkpoint(lease.token, "start", b"", [EnqueuePart("q", children)]))
        wait = SuspendItem(lease.token, "join", tasks=[child.id for child in children])
        await leader.write(Suspend([wait]))

    leader = limited_leader(total, per_fair_key, used_percent)
    for tenant in "abc":
        leader.enqueue(count=2 * WINDOW, options=export(tenant))
    await leader.work(handler)
    assert not leader.unfinished()


@SHORT_OR_FULL
@in_virtual_time
async def test_tasks_that_wake_together_pass_a_delegate_that_is_held_back(used_percent):
    async def handler(leader, lease):
        await asyncio.sleep(0.01)
        if lease.has_steps:
            return await leader.write(Ack([AckItem(lease.token)]))
        await leader.write(Suspend([SuspendItem(lease.token, "sleep", limits.MINUTE_MS)]))

    leader = limited_leader(ONE_AT_A_TIME, used_percent=used_percent)
    for tenant in range(3 * WINDOW):
        leader.enqueue(options=export(str(tenant)))
    for unfinished in (3 * WINDOW, 2 * WINDOW, WINDOW, 0):
        await leader.work(handler)
        assert leader.unfinished() == unfinished
        leader.replica.wall_ms += limits.MINUTE_MS
        leader.apply()
