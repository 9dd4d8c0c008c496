"""Only the outcomes that a history holds leave memory early, and the others delay none of them."""

from types import SimpleNamespace

import pytest
from tests.support.asyncs import asynchronous
from tests.support.state_machine.machines import Driver, task_id

from raftq.history.messages import Cut, IndexGap
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    DeleteQueue,
    Enqueue,
    EvictOutcomes,
    EvictRecorded,
    SetQueue,
    SetTimeBack,
    StepTime,
)
from raftq.protocol.options import NewTask, QueueChanges, TaskOptions
from raftq.server.history.link import HistoryConfig
from raftq.server.history.local import History

OFF, ON = (SetQueue("private", QueueChanges(history_ms=ms)) for ms in (0, 1_000))
TEMPORARY = SetQueue("private", QueueChanges(expires_unused_ms=limits.DAY_MS))
HOUR_MS = limits.RESULT_RETENTION_MS


@pytest.fixture
def driver():
    return Driver()


def finish(driver, numbers, queue="q", ttl_ms=None):
    options = ttl_ms and TaskOptions(result_ttl_ms=ttl_ms)
    driver.apply(Enqueue(queue, [NewTask(task_id(x), b"", options=options) for x in numbers]))
    leases = driver.request(f"{numbers[0]}", len(numbers), (queue,)).leases
    driver.apply(Ack([AckItem(lease.token, lease.task_id) for lease in leases]))


def evict(driver, after_ms=0):
    driver.pass_wall_ms(limits.RETRY_MEMORY_MS)
    driver.apply(EvictRecorded(after_ms))


def in_memory(driver, count):
    tasks = {number: driver.machine.task(task_id(number)) for number in range(1, count + 1)}
    assert all(task.result == task.id == task_id(x) for x, task in tasks.items() if task)
    return [number for number, task in tasks.items() if task]


@pytest.mark.parametrize("ttl_ms", [None, limits.DAY_MS])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([OFF], []),
        ([TEMPORARY], []),
        ([], [OFF]),
        ([OFF], [ON]),
        ([], [OFF, ON]),
        ([TEMPORARY], [DeleteQueue("private")]),
    ],
    ids=["off", "temporary", "switched off", "switched on", "off and on", "deleted"],
)
def test_an_outcome_without_a_record_stays_for_exactly_its_ttl(driver, before, after, ttl_ms):
    driver.apply(*before)
    finish(driver, [1], "private", ttl_ms)
    finish(driver, [2], ttl_ms=ttl_ms)
    driver.apply(*after)
    evict(driver)
    assert in_memory(driver, 2) == [1]
    driver.pass_wall_ms((ttl_ms or HOUR_MS) - limits.RETRY_MEMORY_MS - 1)
    assert in_memory(driver, 2) == [1]
    driver.pass_wall_ms(1)
    assert in_memory(driver, 2) == []


@pytest.mark.parametrize("step", [None, StepTime, SetTimeBack])
def test_outcomes_leave_early_from_when_the_history_is_switched_on(driver, step):
    driver.pass_wall_ms(limits.DAY_MS)
    driver.apply(OFF)
    finish(driver, [1], "private")
    driver.apply(ON)
    if step is not None:
        to_ms = driver.wall_at_ms + (limits.MINUTE_MS if step is StepTime else -HOUR_MS)
        driver.apply(step(to_ms))
        driver.wall_at_ms = to_ms
    driver.pass_wall_ms(1)
    finish(driver, [2], "private")
    evict(driver)
    assert in_memory(driver, 2) == [1]


@pytest.mark.parametrize("ttl_ms", [None, limits.DAY_MS])
def test_outcomes_in_a_gap_and_new_ones_stay(driver, ttl_ms):
    finish(driver, [1], ttl_ms=ttl_ms)
    gap_ends_ms = driver.wall_at_ms
    driver.pass_wall_ms(1)
    finish(driver, [2], ttl_ms=ttl_ms)
    driver.pass_wall_ms(limits.RETRY_MEMORY_MS)
    finish(driver, [3], ttl_ms=ttl_ms and limits.MINUTE_MS)
    driver.apply(EvictRecorded(gap_ends_ms))
    assert in_memory(driver, 3) == [1, 3]


@pytest.mark.parametrize("private_count", [2, 40])
def test_packed_outcomes_are_evicted_around_those_that_stay(driver, private_count):
    driver.checks_invariants = False
    driver.apply(OFF)
    for first in range(1, 1_501, 100):
        finish(driver, range(first, first + private_count), "private")
        finish(driver, range(first + private_count, first + 100))
    driver.checks_invariants = True
    evict(driver)
    assert in_memory(driver, 1_500) == [x for x in range(1, 1_501) if (x - 1) % 100 < private_count]
    assert bool(len(driver.machine._table.tasks.packed_outcomes)) == (private_count == 40)
    driver.pass_wall_ms(HOUR_MS)
    assert driver.machine.retained_tasks == driver.machine.retained_bytes == 0


def history_of(tmp_path, version, through=9, **queues):
    machine = SimpleNamespace(
        entry_version=version, history_ms=queues, expiring_queues={}, is_recorded=queues.get
    )
    replica = SimpleNamespace(machine=machine, wall_ms=limits.DAY_MS)
    history = History(replica, tmp_path and HistoryConfig(tmp_path, limits.DAY_MS, limits.MIB))
    history.status.through = through
    return history


@pytest.mark.parametrize("version", [11, 12])
@asynchronous
async def test_eviction_waits_until_a_starting_history_has_reported_its_gaps(tmp_path, version):
    history = history_of(tmp_path, version, through=0)
    assert history.early_eviction() is None
    history.status.through = 1
    assert history.early_eviction() is not None


@asynchronous
async def test_the_leader_evicts_only_what_finished_after_the_gaps_of_its_history(tmp_path):
    assert history_of(None, 12).early_eviction() is None
    history = history_of(tmp_path, 12, private=0)
    assert history.early_eviction() == EvictRecorded(0)
    history.status.gaps.append(IndexGap(1, 2, 0, 500))
    assert history.early_eviction() == EvictRecorded(500)
    history.status.through_ms = 900
    assert history.early_eviction(at_once=True) == EvictRecorded(500, 900)
    history.status.stored_cut = Cut(finished_ms=600)
    assert history.early_eviction() == EvictRecorded(600)
    history.status.problem = "the disk is full"
    assert history.early_eviction() is None


@asynchronous
async def test_until_an_upgrade_has_finished_either_all_outcomes_may_leave_or_none(tmp_path):
    assert history_of(tmp_path, 10).early_eviction() is None
    assert history_of(tmp_path, 11, private=0).early_eviction() is None
    history = history_of(tmp_path, 11, brief=1_000)
    history.status.gaps.append(IndexGap(1, 2, 0, 500))
    assert history.early_eviction() == EvictOutcomes()
    history.status.gaps.append(IndexGap(3, 4, 0, limits.DAY_MS - HOUR_MS))
    assert history.early_eviction() is None
