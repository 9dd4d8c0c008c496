"""While memory is short, few tasks start, and those that have started can finish."""

import pytest
from tests.support.asyncs import in_virtual_time
from tests.support.fakes import fake_replica
from tests.support.fakes.poll_bench import Bench
from tests.support.state_machine.machines import task_id

from raftq.protocol import limits
from raftq.protocol.calls import ReplayLeaseCall
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Checkpoint,
    Enqueue,
    EnqueuePart,
    EvictRecorded,
    Fail,
    FailItem,
    Signal,
    Suspend,
    SuspendItem,
)
from raftq.protocol.options import NewTask, TaskOptions
from raftq.server.waiting.lease_waiters import LeaseWaiters

WINDOW = 3


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    monkeypatch.setattr(limits, "LEASE_WINDOW_TASKS", WINDOW)


class FakeHistory:
    def __init__(self, has_outcomes=True, is_behind=False):
        self.early_eviction = lambda at_once: EvictRecorded(0) if has_outcomes else None
        self.is_catching_up = lambda: is_behind


class Leader(Bench):
    def __init__(self, used_percent=90):
        super().__init__()
        self.used_percent = used_percent
        self.waiters = LeaseWaiters(self.replica, lambda percent: percent - self.used_percent)
        self.enqueue(count=20)

    def poll(self, count=100, wait=0, queues=("q",)):
        self._requests += 1
        call = ReplayLeaseCall(list(queues), count, 30_000, "w", str(self._requests), 0, 0, True)
        return self.waiters.lease(call, self.loop.time() + 60, self.loop.time() + wait)

    async def take(self, **options):
        return (await self.poll(**options)).leases

    async def start_waiting(self, **options):
        leases = await self.take(**options)
        self.apply(Suspend([SuspendItem(x.token, f"w{x.token}", signals=["go"]) for x in leases]))
        return [lease.task_id for lease in leases]

    def ack(self, leases):
        self.apply(Ack([AckItem(lease.token) for lease in leases]))


@in_virtual_time
async def test_a_plain_backlog_drains_beside_a_queue_that_is_held_back():
    leader = Leader()
    assert len(await leader.start_waiting()) == WINDOW
    leader.enqueue("plain", 20)
    while leases := await leader.take(queues=["q", "plain"]):
        leader.ack(leases)
    assert [leader.replica.machine.ready_count(x) for x in ("q", "plain")] == [20 - WINDOW, 0]


@in_virtual_time
async def test_a_waiting_call_is_served_when_memory_is_free_again():
    leader = Leader(97)
    await leader.start_waiting()
    poll = leader.poll(wait=30)
    assert leader.waiters.waiting == 1
    leader.used_percent = 50
    assert len((await poll).leases) == 20 - WINDOW


@pytest.mark.parametrize("used_percent", [90, 93, 97])
@in_virtual_time
async def test_a_woken_task_passes_the_backlog_and_keeps_its_priority(used_percent):
    leader = Leader()
    woken, *_ = await leader.start_waiting()
    leader.used_percent = used_percent
    leader.apply(Signal(woken, "go", b""))
    assert [(x.task_id, x.attempt) for x in await leader.take(wait=30)] == [(woken, 1)]
    assert leader.replica.machine.record_of(woken).priority == limits.PRIORITY_DEFAULT


@in_virtual_time
async def test_failed_tasks_keep_their_places_and_their_retries_pass_the_backlog():
    leader = Leader()
    leases = await leader.take()
    leader.apply(Fail([FailItem(lease.token, "broken", 1_000) for lease in leases]))
    assert not await leader.take()
    leader.replica.wall_ms += 1_000
    assert [x.task_id for x in await leader.take(wait=30)] == [x.task_id for x in leases]


@in_virtual_time
async def test_descendants_run_while_their_ancestors_fill_the_window():
    leader = Leader()
    leases = await leader.take()
    for _ in range(3):
        children = [task_id(1_000 + lease.token) for lease in leases]
        for lease, child in zip(leases, children, strict=True):
            spawn = Checkpoint(lease.token, "spawn", b"", [EnqueuePart("q", [NewTask(child, b"")])])
            leader.apply(spawn, Suspend([SuspendItem(lease.token, "join", tasks=[child])]))
        leases = await leader.take(wait=30)
        assert [lease.task_id for lease in leases] == children


@in_virtual_time
async def test_on_a_full_node_few_tasks_resume_until_those_have_finished():
    leader = Leader(50)
    ids = await leader.start_waiting()
    leader.used_percent = 97
    leader.apply(*[Signal(waiting, "go", b"") for waiting in ids])
    assert await leader.start_waiting() == ids[:WINDOW]
    assert not await leader.take()
    leader.apply(Signal(ids[0], "go", b""))
    leader.ack(await leader.take(wait=30))
    assert [lease.task_id for lease in await leader.take(wait=30)] == [ids[WINDOW]]


@pytest.mark.parametrize("rival", [{"priority": 0}, {"options": TaskOptions(fair_key="a")}])
@in_virtual_time
async def test_a_woken_task_passes_other_priorities_and_fair_keys(rival):
    leader = Leader()
    leader.enqueue("mixed", WINDOW, options=TaskOptions(fair_key="b"))
    woken, *_ = await leader.start_waiting(queues=["mixed"])
    leader.apply(Enqueue("mixed", [NewTask(task_id(900), b"", **rival)]))
    leader.apply(Signal(woken, "go", b""))
    assert [lease.task_id for lease in await leader.take(queues=["mixed"], wait=5)] == [woken]


@in_virtual_time
async def test_a_woken_task_passes_the_backlog_only_once_all_nodes_can_apply_that(monkeypatch):
    with monkeypatch.context() as upgrading:
        upgrading.setattr(fake_replica, "ENTRY_VERSION", 10)
        leader = Leader()
        woken, *_ = await leader.start_waiting()
        leader.apply(Signal(woken, "go", b""))
        assert not await leader.take(wait=0.6)
    assert [lease.task_id for lease in await leader.take(wait=30)] == [woken]


@in_virtual_time
async def test_concurrent_calls_get_one_woken_task_each():
    leader = Leader()
    woken = await leader.start_waiting()
    polls = [leader.poll(count=1, wait=30) for _ in woken]
    leader.apply(*[Signal(waiting, "go", b"") for waiting in woken])
    assert [(await poll).leases[0].task_id for poll in polls] == woken


@in_virtual_time
async def test_the_limit_of_all_steps_holds_tasks_back_too(monkeypatch):
    leader = Leader(10)
    await leader.start_waiting(count=10)
    monkeypatch.setattr(limits, "DURABLE_BYTES_MAX", leader.replica.machine.durable_bytes + 1)
    assert len(await leader.take()) == WINDOW


@in_virtual_time
async def test_excess_outcomes_are_evicted_although_no_client_can_write(monkeypatch):
    monkeypatch.setattr(limits, "RESULTS_KEPT_MAX", 1)
    leader = Leader(50)
    leader.ack(await leader.take(count=10))
    machine = leader.replica.machine
    leader.waiters = LeaseWaiters(leader.replica, lambda _: 1 - machine.retained_tasks)
    leader.replica.wall_ms += limits.RETRY_MEMORY_MS
    await leader.take(queues=["empty"], wait=1)
    assert machine.retained_tasks == 1


@pytest.mark.parametrize(
    ("has_history", "age_ms", "retained"), [(True, 30_000, 0), (False, 30_000, 10), (True, 0, 10)]
)
@in_virtual_time
async def test_outcomes_leave_memory_early_only_for_the_history(has_history, age_ms, retained):
    leader = Leader(50)
    leader.ack(await leader.take(count=10))
    machine = leader.replica.machine
    leader.waiters = LeaseWaiters(
        leader.replica, lambda _: -machine.retained_tasks, FakeHistory(has_history)
    )
    leader.replica.wall_ms += age_ms
    await leader.take(queues=["empty"], wait=1)
    assert machine.retained_tasks == retained


@in_virtual_time
async def test_leases_wait_for_a_history_that_is_catching_up():
    leader, history = Leader(), FakeHistory(is_behind=True)
    leader.waiters = LeaseWaiters(leader.replica, lambda percent: percent - 90, history)
    poll = leader.poll(wait=30)
    assert leader.waiters.waiting == 1
    history.is_catching_up = lambda: False
    assert len((await poll).leases) == WINDOW
