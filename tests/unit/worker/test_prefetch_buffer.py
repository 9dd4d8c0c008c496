"""Automatic prefetch withholds tasks from other workers only while attempts are short."""

import asyncio
from types import SimpleNamespace

from tests.support.asyncs import in_virtual_time, now

from raftq.protocol import limits
from raftq.worker.loop.prefetch import PREFETCH_HOLD_SECONDS, PrefetchBuffer, PrefetchEstimator


def automatic_buffer():
    requeued = []
    buffer = PrefetchBuffer(lambda lease: requeued.append(lease.token))
    buffer.estimator = PrefetchEstimator()
    return buffer, requeued


def lease(token, must_begin=False):
    return SimpleNamespace(token=token, must_begin=must_begin, received_at=now())


@in_virtual_time
async def test_stalled_leases_are_requeued_last_first_unless_they_must_begin():
    buffer, requeued = automatic_buffer()
    buffer.add([lease(1), lease(2, must_begin=True), lease(3)], free_slots=0)
    await asyncio.sleep(0.24)
    buffer.estimator.record_attempt(now(), now())
    assert (requeued, buffer.wanted()) == ([], 1)
    await asyncio.sleep(0.02)
    assert (requeued, buffer.wanted(), buffer.close()) == ([3, 1], 0, [2])


@in_virtual_time
async def test_later_leases_have_their_own_time_to_start():
    buffer, requeued = automatic_buffer()
    buffer.add([lease(1)], free_slots=0)
    await asyncio.sleep(0.2)
    buffer.leases.popleft()
    buffer.add([lease(2)], free_slots=0)
    await asyncio.sleep(0.2)
    assert requeued == []
    await asyncio.sleep(0.2)
    buffer.add([lease(3)], free_slots=0)
    assert requeued == [2]
    await asyncio.sleep(PREFETCH_HOLD_SECONDS)
    assert requeued == [2, 3]


def test_estimate_counts_only_short_attempts_and_fits_into_one_request():
    estimator = PrefetchEstimator()
    estimator.record_attempt(9.9, 10)
    assert estimator.tasks(10) == 0
    for _ in range(limits.LEASES_PER_CALL_MAX + 1):
        estimator.record_attempt(10, 10)
    assert estimator.tasks(10) == limits.LEASES_PER_CALL_MAX
