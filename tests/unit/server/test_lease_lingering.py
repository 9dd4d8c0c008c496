"""A lease call for a batch waits until the batch is full or its oldest task is old enough."""

from tests.support.asyncs import in_virtual_time, turns, within
from tests.support.fakes.poll_bench import SOON, Bench

from raftq.protocol.calls import WorkerLeaseCall
from raftq.protocol.commands import Ack, AckItem
from raftq.protocol.options import TaskOptions


def linger(bench, request, linger_ms=60_000, wait=30.0):
    call = WorkerLeaseCall(["q"], 3, 30_000, "w", request, int(wait * 1_000), linger_ms=linger_ms)
    now = bench.loop.time()
    return bench.waiters.lease(call, now + wait + SOON, now + wait)


@in_virtual_time
async def test_a_full_batch_goes_to_one_waiter_and_the_rest_keeps_waiting():
    bench = Bench()
    first, second = linger(bench, "1"), linger(bench, "2")
    bench.enqueue(count=2)
    await turns()
    assert not first.done() and not bench.leases_proposed
    bench.enqueue(count=2)
    assert len((await within(SOON, first)).leases) == 3
    await turns()
    assert not second.done()


@in_virtual_time
async def test_a_partial_batch_is_granted_when_its_oldest_task_is_old_enough():
    bench = Bench()
    poll = linger(bench, "1", linger_ms=20)
    bench.enqueue(count=2)
    await turns()
    assert not poll.done()
    bench.replica.wall_ms += 20
    assert len((await within(SOON, poll)).leases) == 2


@in_virtual_time
async def test_the_time_counts_across_polls_and_a_leased_task_does_not_end_it_for_newer_ones():
    bench = Bench()
    bench.enqueue()
    assert (await within(SOON, linger(bench, "1", wait=0.01))).leases == []
    bench.replica.wall_ms += 60_000
    bench.enqueue(count=3)
    first, second = linger(bench, "2"), linger(bench, "3")
    assert len((await within(SOON, first)).leases) == 3
    await turns()
    assert not second.done()


@in_virtual_time
async def test_items_of_slow_chains_wait_for_each_other():
    bench = Bench()
    bench.enqueue("downloads", count=3)
    parents = (await within(SOON, bench.lease(["downloads"], count=3))).leases
    for parent in parents:
        bench.enqueue(options=TaskOptions(depends_on=[parent.task_id]))
    poll = linger(bench, "1")
    bench.replica.wall_ms += 120_000
    for parent in parents:
        bench.apply(Ack([AckItem(parent.token)]))
        await turns()
    assert len((await within(SOON, poll)).leases) == 3


@in_virtual_time
async def test_a_plain_call_passes_a_lingering_one():
    bench = Bench()
    batch, plain = linger(bench, "1"), bench.lease()
    bench.enqueue()
    assert len((await within(SOON, plain)).leases) == 1
    assert not batch.done()


@in_virtual_time
async def test_a_retry_gets_its_leases_without_lingering():
    bench = Bench()
    bench.enqueue(count=4)
    first = await within(SOON, linger(bench, "1"))
    assert (await within(SOON, linger(bench, "1"))).leases == first.leases
