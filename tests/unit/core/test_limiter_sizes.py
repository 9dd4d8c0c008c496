"""Parking adds little memory, and the estimate of the state follows what tenants really hold."""

import pytest
from tests.support.state_machine.machines import Driver
from tests.unit.core.test_task_sizes import PayloadsOnDisk, allocations, enqueue

from raftq.core.machine import Machine
from raftq.protocol.commands import Ack, AckItem
from raftq.protocol.limits import DAY_MS
from raftq.protocol.options import KeyLimit, Rate, TaskOptions
from raftq.protocol.task_limits import NO_LIMIT, DeclareLimit, LimitedTask

pytestmark = pytest.mark.slow


def limited_driver(total, per_fair_key):
    driver = Driver(Machine(PayloadsOnDisk()))
    driver.checks_invariants = False
    driver.one(DeclareLimit("k", total, per_fair_key, [LimitedTask("q", "export")]))
    return driver


def enqueue_exports(driver, tasks, tenants):
    def options_of(number):
        return TaskOptions(
            name="export", fair_key=f"key-{number % tenants:07}" if tenants else None
        )

    for first in range(1, tasks, 100):
        enqueue(driver, range(first, first + 100), options_of)
    driver.apply()


@pytest.mark.parametrize(("tasks", "tenants"), [(12_000, 0), (2_000, 10), (2_000, 2_000)])
def test_parking_a_backlog_adds_less_than_a_fifth_which_is_not_estimated(tasks, tenants):
    driver = limited_driver(KeyLimit(concurrency=1), NO_LIMIT)
    with allocations() as allocated_bytes:
        enqueue_exports(driver, tasks, tenants)
        assert driver.lease()
        ready_bytes, estimated_bytes = allocated_bytes(), driver.machine.held_bytes
        while driver.machine.queue("q").counts["ready"]:
            assert not driver.lease()
        assert allocated_bytes() < 1.2 * ready_bytes
    assert driver.machine.held_bytes == estimated_bytes


def test_refilling_buckets_are_estimated_and_then_freed():
    tenants = 2_000
    driver = limited_driver(NO_LIMIT, KeyLimit(rate=Rate(1, DAY_MS)))
    with allocations() as allocated_bytes:
        enqueue_exports(driver, tenants, tenants)
        while leases := driver.lease(500):
            driver.one(Ack([AckItem(lease.token) for lease in leases]))
        driver.forget()
        driver.apply()
        real_bytes, estimated_bytes = allocated_bytes(), driver.machine.held_bytes
        driver.pass_wall_ms(2 * DAY_MS)
        driver.apply()
        real_bytes -= allocated_bytes()
    assert driver.machine.held_bytes == 0
    assert estimated_bytes == pytest.approx(real_bytes, rel=0.3)
