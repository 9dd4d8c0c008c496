"""Memory is proportional to the live tasks. These tests measure sizes, never durations."""

import pytest
from tests.support.state_machine.machines import LEASE_MS, Driver, task_id
from tests.support.state_machine.samples import sample_of

from raftq.core.queues.timers import LeaseTimers
from raftq.core.state.table import Table
from raftq.core.tasks.id_table import RECORDS_PER_BUCKET
from raftq.core.tasks.packed_rows import ROW_BYTES, ROWS_PER_CHUNK
from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem, Enqueue, Extend, ExtendItem, Lease
from raftq.protocol.options import NewTask

GARBAGE_MAX = 1_003
"""The number of obsolete lease runs that a nearly empty state may hold."""


def _table(driver: Driver) -> Table:
    return driver.machine._table  # pyright: ignore[reportPrivateUsage]


def _heap_size(deadlines: LeaseTimers) -> int:
    return len(deadlines._heap)  # pyright: ignore[reportPrivateUsage]


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    driver.checks_invariants = False
    return driver


@pytest.mark.parametrize("rounds", sample_of([500, 1_000], [500]))
def test_many_cycles_leave_nothing_but_their_outcomes(
    rounds: int, driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "RESULTS_KEPT_MAX", 1_000)
    monkeypatch.setattr(limits, "RETRY_MEMORY_MS", 0)
    monkeypatch.setattr(limits, "TOMBSTONES_KEPT_MAX", 5_000)
    monkeypatch.setattr(limits, "TOMBSTONE_MS_MIN", 0)
    size = 100
    for cycle in range(rounds):
        start = cycle * size + 1
        driver.apply(
            Enqueue("q", [NewTask(task_id(start + offset), b"x") for offset in range(size)]),
            Lease(["q"], size, LEASE_MS, f"w{cycle % 7}", f"r{cycle}"),
            Ack([AckItem(start + offset) for offset in range(size)]),
            lease_ms=1,
        )
    driver.apply()
    driver.machine.check_invariants()
    table = _table(driver)
    assert driver.machine.queue("q").counts["done"] == rounds * size
    assert len(table.tasks) == len(table.outcomes) == 1_000 and len(table.tasks.rows) == 0
    objects = 1_000 - len(table.tasks.packed_outcomes)
    assert len(table.tasks.objects) == len(table.by_token) == objects
    assert len(table.tasks.tombstones) == 5_000
    assert table.tasks.rows.chunk_bytes <= ROWS_PER_CHUNK * ROW_BYTES
    assert table.tasks.ids.buckets <= 6_000 * 4 // RECORDS_PER_BUCKET + 1
    assert _heap_size(table.lease_timers) <= GARBAGE_MAX
    assert driver.machine.live_tasks == driver.machine.live_payload_bytes == 0
    kept = 7 * limits.LEASE_REQUESTS_KEPT_PER_WORKER
    assert (table.lease_requests.requests_kept, table.lease_requests.tokens_kept) == (
        kept,
        kept * size,
    )


def test_extending_for_a_day_leaves_one_timer_for_each_lease(driver: Driver) -> None:
    driver.enqueue(1, 2, 3)
    tokens = [lease.token for lease in driver.lease(3)]
    for _ in range(20_000):
        driver.apply(Extend([ExtendItem(token, LEASE_MS) for token in tokens]), lease_ms=4_000)
    assert _heap_size(_table(driver).lease_timers) <= GARBAGE_MAX + 6
    assert driver.machine.queue("q").counts["leased"] == 3


def test_moving_a_deadline_back_and_forth_leaves_one_timer(driver: Driver) -> None:
    driver.enqueue(1)
    (lease,) = driver.lease()
    items = [ExtendItem(lease.token, LEASE_MS + 1_000 * (turn % 2)) for turn in range(10_000)]
    for _ in range(3):
        driver.apply(Extend(items))
    assert _heap_size(_table(driver).lease_timers) <= GARBAGE_MAX
    driver.pass_lease_ms(2 * LEASE_MS)
    driver.machine.check_invariants()
    status = driver.machine.task(task_id(1))
    assert status is not None and status.crashes == 1


def test_repeated_requeues_leave_one_token_for_each_task(driver: Driver) -> None:
    driver.enqueue(1, 2)
    for turn in range(5_000):
        driver.requeue(driver.lease()[0].token, delay_ms=turn % 2)
        driver.wall_at_ms += 1
    table = _table(driver)
    assert len(table.by_token) == 2
    assert _heap_size(table.lease_timers) <= GARBAGE_MAX and len(table.start_timers) <= 2
    assert table.lease_requests.requests_kept == limits.LEASE_REQUESTS_KEPT_PER_WORKER


def test_memory_is_bounded_with_ever_changing_worker_names(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LEASE_REQUESTS_KEPT_MAX", 500)
    driver.enqueue(1)
    for turn in range(5_000):
        (lease,) = driver.request("r", worker=f"w{turn}").leases
        driver.requeue(lease.token)
    requests = _table(driver).lease_requests
    assert requests.requests_kept == requests.tokens_kept == len(list(requests)) == 500


def test_idle_time_leaves_nothing(driver: Driver) -> None:
    before = driver.machine.state_hash
    for _ in range(10_000):
        driver.apply(lease_ms=1_000)
        driver.request("r")
    assert driver.machine.state_hash == before
    assert list(_table(driver).lease_requests) == []


@pytest.mark.slow
def test_an_entry_of_seventy_thousand_tasks_for_one_queue_loses_none(driver: Driver) -> None:
    size = 1_000
    commands = [
        Enqueue("q", [NewTask(task_id(start + each), b"") for each in range(size)])
        for start in range(1, 70_000, size)
    ]
    driver.apply(*commands)
    driver.machine.check_invariants()
    assert driver.machine.ready_count("q") == 70_000
