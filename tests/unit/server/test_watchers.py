"""A watch call returns once its lease call could be granted, and grants nothing."""

import pytest
from tests.support.asyncs import in_virtual_time, turns, within
from tests.support.fakes.poll_bench import SOON, Bench

from raftq.protocol import limits
from raftq.protocol.calls import WatchCall
from raftq.protocol.commands import Ack, AckItem, Requeue, RequeueItem, SetQueue
from raftq.protocol.errors import NotLeader, RateLimited
from raftq.protocol.options import QueueChanges, Rate
from raftq.server.waiting import lease_waiters


def watch(bench, count=1, queues=("q",), wait=60.0, linger_ms=0):
    call = WatchCall([*queues], count, 30_000, "w", "watch", int(wait * 1_000), linger_ms=linger_ms)
    now = bench.loop.time()
    return bench.waiters.lease(call, now + wait + SOON, now + wait)


async def is_waiting(future):
    await turns()
    return not future.done()


@in_virtual_time
async def test_a_watch_returns_when_one_of_its_queues_has_a_task_and_leases_nothing():
    bench = Bench()
    watching = watch(bench, queues=["p", "q", "q"])
    bench.enqueue("other")
    assert await is_waiting(watching) and bench.waiters.is_polled("p")
    bench.enqueue()
    assert (await within(SOON, watching)).leases == []
    assert watch(bench).done() and not bench.leases_proposed
    await turns()
    assert not bench.waiters.is_polled("p") and not bench.waiters.is_polled("q")


@in_virtual_time
async def test_a_watch_ends_with_its_wait():
    bench = Bench()
    assert watch(bench, wait=0).done()
    assert (await within(SOON, watch(bench, wait=0.01))).leases == []


@in_virtual_time
async def test_a_waiting_lease_call_is_served_first():
    bench = Bench()
    watching, leasing = watch(bench), bench.lease()
    bench.enqueue()
    assert len((await within(SOON, leasing)).leases) == 1
    assert await is_waiting(watching)


@in_virtual_time
async def test_only_as_many_watchers_are_woken_as_the_tasks_can_occupy(monkeypatch):
    monkeypatch.setattr(lease_waiters, "_WAKE_NEXT_SECONDS", 60)
    bench = Bench()
    watching = [watch(bench, count=2) for _ in range(4)]
    bench.enqueue(count=3)
    await turns()
    assert [each.done() for each in watching] == [True, True, False, False]


@in_virtual_time
async def test_the_next_watchers_are_woken_if_nobody_comes_for_the_task():
    bench = Bench()
    watching = [watch(bench) for _ in range(3)]
    bench.enqueue()
    await within(SOON, watching[-1])


@in_virtual_time
async def test_a_watch_waits_for_a_resume_a_free_slot_and_a_rate_token():
    bench = Bench()
    bench.apply(SetQueue("q", QueueChanges(paused=True, concurrency=1)))
    bench.enqueue(count=3)
    watching = watch(bench)
    assert await is_waiting(watching)
    bench.apply(SetQueue("q", QueueChanges(paused=False)))
    await within(SOON, watching)

    (lease,) = (await within(SOON, bench.lease())).leases
    watching = watch(bench)
    assert await is_waiting(watching)
    bench.apply(Ack([AckItem(lease.token)]))
    await within(SOON, watching)

    bench.apply(SetQueue("q", QueueChanges(concurrency=None, rate=Rate(1))))
    await within(SOON, bench.lease())
    watching = watch(bench)
    assert await is_waiting(watching)
    bench.replica.wall_ms += 1_100
    bench.apply()
    await within(SOON, watching)


@in_virtual_time
async def test_a_lingering_watch_waits_for_a_full_batch_or_an_old_task():
    bench = Bench()
    full, old = watch(bench, count=2, linger_ms=60_000), watch(bench, count=9, linger_ms=20)
    bench.enqueue()
    assert await is_waiting(full) and await is_waiting(old)
    bench.replica.wall_ms += 20
    await within(SOON, old)
    assert await is_waiting(full)
    bench.enqueue()
    await within(SOON, full)


@in_virtual_time
async def test_a_requeued_task_does_not_linger_again_behind_a_newer_one():
    bench = Bench()
    bench.enqueue()
    (old,) = (await within(SOON, bench.lease())).leases
    bench.replica.wall_ms += 20_000
    bench.enqueue()
    watching = watch(bench, count=9, linger_ms=20_000)
    assert await is_waiting(watching)
    bench.apply(Requeue([RequeueItem(old.token)]))
    await within(SOON, watching)


@in_virtual_time
async def test_a_watch_fails_with_the_leadership():
    bench = Bench()
    watching = watch(bench, queues=["p", "q"])
    bench.replica.lead(False)
    with pytest.raises(NotLeader):
        await within(SOON, watching)
    with pytest.raises(NotLeader):
        watch(bench)


@in_virtual_time
async def test_watches_are_bounded_and_a_cancelled_one_frees_its_place(monkeypatch):
    monkeypatch.setattr(limits, "WAITERS_MAX", 1)
    bench = Bench()
    first = watch(bench)
    with pytest.raises(RateLimited):
        watch(bench)
    first.cancel()
    await turns()
    assert await is_waiting(watch(bench))
