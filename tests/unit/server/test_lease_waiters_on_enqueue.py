"""A waiting lease call shares the log entry of the enqueue that brings its task."""

import asyncio
from uuid import UUID

import pytest
from tests.support.asyncs import in_virtual_time, turns, within
from tests.support.fakes.poll_bench import SOON, Bench

from raftq.protocol.commands import Enqueue, EnqueuePart, EnqueueParts, Lease, SetQueue
from raftq.protocol.options import NewTask, QueueChanges, TaskOptions


def task(number: int, **more: object) -> NewTask:
    return NewTask(UUID(int=number + 1_000).bytes, b"p", **more)  # type: ignore[arg-type] # by test


def propose(bench: Bench, command: Enqueue | EnqueueParts) -> None:
    """Propose an enqueue, as the service does."""
    bench.replica.propose(command, bench.loop.time() + SOON)
    bench.waiters.on_enqueue(command)


def shape(bench: Bench) -> list[list[str]]:
    return [[type(command).__name__ for command in entry] for entry in bench.replica.entries]


@in_virtual_time
async def test_a_waiting_worker_gets_a_task_in_the_entry_of_its_enqueue() -> None:
    bench = Bench()
    polls = [bench.lease(), bench.lease(count=2), bench.lease()]
    propose(bench, Enqueue("q", [task(1), task(2), task(3)]))
    await within(SOON, asyncio.gather(*polls[:2]))
    await turns()
    assert shape(bench) == [["Enqueue", "Lease", "Lease"]]
    assert [len(poll.result().leases) for poll in polls[:2]] == [1, 2]
    assert not polls[2].done()


@in_virtual_time
async def test_each_part_serves_the_waiters_of_its_queue() -> None:
    bench = Bench()
    a, b = bench.lease(["a"]), bench.lease(["b"])
    parts = [EnqueuePart("a", [task(1)]), EnqueuePart("b", [task(2)]), EnqueuePart("c", [task(3)])]
    propose(bench, EnqueueParts(parts))
    await within(SOON, asyncio.gather(a, b))
    assert shape(bench) == [["EnqueueParts", "Lease", "Lease"]]


@in_virtual_time
async def test_two_enqueues_of_one_loop_iteration_serve_two_waiters() -> None:
    bench = Bench()
    polls = [bench.lease(), bench.lease()]
    for number in range(2):
        propose(bench, Enqueue("q", [task(number)]))
    await within(SOON, asyncio.gather(*polls))
    assert shape(bench) == [["Enqueue", "Lease", "Enqueue", "Lease"]]


@pytest.mark.parametrize(
    "held",
    [
        {"delay_ms": 60_000},
        {"not_before_at_ms": 1_700_000_060_000},
        {"options": TaskOptions(order_key="k")},
        {"options": TaskOptions(confirm_within_ms=60_000)},
    ],
    ids=lambda held: next(iter(held)),
)
@in_virtual_time
async def test_a_task_that_is_not_ready_wakes_no_waiter(held: dict[str, object]) -> None:
    bench = Bench()
    poll = bench.lease()
    propose(bench, Enqueue("q", [task(1, **held)]))
    await turns()
    assert not any(isinstance(each, Lease) for each in bench.replica.entries[0])
    poll.cancel()


@in_virtual_time
async def test_tasks_of_a_paused_queue_wake_no_waiter() -> None:
    bench = Bench()
    bench.apply(SetQueue("q", QueueChanges(paused=True)))
    poll = bench.lease()
    propose(bench, Enqueue("q", [task(1)]))
    await turns()
    assert shape(bench) == [["SetQueue"], ["Enqueue"]]
    poll.cancel()


@in_virtual_time
async def test_a_waiter_that_got_no_task_returns_to_the_front() -> None:
    bench = Bench()
    bench.apply(Enqueue("q", [task(1)]), Lease(["q"], 1, 30_000, "other", "o1"))
    first, second = bench.lease(), bench.lease()
    propose(bench, Enqueue("q", [task(1)]))  # A retry: the task exists and is leased.
    await turns()
    assert not first.done()
    assert bench.waiters.waiting == 2
    propose(bench, Enqueue("q", [task(2)]))
    await within(SOON, first)
    assert not second.done()


@in_virtual_time
async def test_a_task_that_arrives_during_an_empty_lease_is_still_delivered() -> None:
    """One iteration applies the empty lease and the next entry before the worker waits again."""
    bench = Bench()
    bench.apply(Enqueue("q", [task(1)]), Lease(["q"], 1, 30_000, "other", "o1"))
    bench.replica.is_holding = True
    poll = bench.lease(["a", "q"])
    propose(bench, Enqueue("q", [task(1)]))  # A retry: the task exists and is leased.
    bench.replica.commit()
    bench.enqueue("a")
    await turns()
    bench.replica.commit()
    assert (await within(SOON, poll)).leases
