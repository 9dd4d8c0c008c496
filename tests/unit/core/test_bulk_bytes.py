"""A node reserves no memory for a snapshot's copy of `bulk_bytes`, so it must be a lower bound."""

import tracemalloc

import pytest
from tests.support.state_machine.machines import Driver

from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem

TASKS = 10_000
LARGE_BYTES = 16 * limits.KIB


def waiting_tasks(driver):
    driver.enqueue(*range(1, TASKS + 1), payload=b"")


def outcomes(driver):
    waiting_tasks(driver)
    while leases := driver.lease(1_000):
        driver.one(Ack([AckItem(lease.token, bytes(100)) for lease in leases]))


def tombstones(driver):
    outcomes(driver)
    driver.pass_lease_ms(limits.RETRY_MEMORY_MS)
    while driver.machine.retained_tasks:
        driver.pass_wall_ms(limits.RESULT_RETENTION_MS)


@pytest.mark.parametrize(
    ("fill", "module"),
    [
        (waiting_tasks, "packed_rows"),
        (outcomes, "packed_outcomes"),
        pytest.param(tombstones, "tombstones", marks=pytest.mark.slow),
    ],
)
def test_bulk_bytes_are_in_large_buffers(fill, module):
    driver = Driver()
    driver.checks_invariants = False
    tracemalloc.start()
    try:
        fill(driver)
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    blocks = snapshot.filter_traces([tracemalloc.Filter(True, f"*/{module}.py")]).traces
    assert 0 < driver.machine.bulk_bytes <= sum(x.size for x in blocks if x.size >= LARGE_BYTES)
