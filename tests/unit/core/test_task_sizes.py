"""Tasks with options share objects, which saves memory and changes no value."""

import gc
import tracemalloc
from contextlib import contextmanager

import pytest
from tests.support.state_machine.machines import Driver, task_id

from raftq.core.machine import Machine
from raftq.core.tasks import shared_options
from raftq.core.tasks.payloads import PayloadsInMemory
from raftq.core.tasks.shared_options import SharedOptions
from raftq.protocol.commands import Enqueue
from raftq.protocol.options import Backoff, NewTask, TaskOptions
from raftq.protocol.wire.codec import encode

TASKS = 2_000


class PayloadsOnDisk(PayloadsInMemory):
    """Like a node's store, it keeps no payload in memory."""

    def keep(self, *_):
        pass

    def payload(self, *_):
        return b"payload"

    def restore(self, rows):
        pass


@contextmanager
def allocations():
    """Yield a function that returns the allocated bytes, rounded up to Python's size classes."""

    def allocated_bytes():
        gc.collect()  # It also empties Python's lists of freed tuples.
        return sum(-(-trace.size // 16) * 16 for trace in tracemalloc.take_snapshot().traces)

    gc.collect()
    tracemalloc.start()
    try:
        yield allocated_bytes
    finally:
        tracemalloc.stop()


def enqueue(driver, numbers, options_of):
    tasks = [NewTask(task_id(n), b"payload", options=options_of(n)) for n in numbers]
    driver.apply(Enqueue("q", tasks))


@pytest.mark.parametrize(
    ("option", "keys", "bytes_max"),
    [
        ("fair_key", 10, 620),
        ("limit_key", 10, 620),
        ("order_key", 10, 740),
        ("unique_key", TASKS, 900),
        ("fair_key", TASKS, 1_300),
        ("limit_key", TASKS, 950),
        ("order_key", TASKS, 1_000),
    ],
)
def test_waiting_task_with_a_key_is_small_before_and_after_a_reload(option, keys, bytes_max):
    driver = Driver(Machine(PayloadsOnDisk()))
    driver.checks_invariants = False

    def options_of(number):
        return TaskOptions(**{option: f"key-{number % keys:07}"})

    with allocations() as allocated_bytes:
        for first in range(1, TASKS, 100):
            enqueue(driver, range(first, first + 100), options_of)
        driver.apply()
        running_bytes = allocated_bytes() / TASKS
    chunks = list(driver.machine.dump())
    with allocations() as allocated_bytes:
        reloaded = Machine.load(chunks, PayloadsOnDisk())
        reloaded_bytes = allocated_bytes() / TASKS
    assert list(reloaded.dump()) == chunks
    assert running_bytes <= bytes_max
    assert reloaded_bytes <= running_bytes + 24


@pytest.mark.parametrize(
    "own", [{}, {"unique_key": "u"}, {"depends_on": [task_id(1)]}, {"expires_at_ms": 2**40}]
)
def test_equal_options_with_different_encodings_keep_their_encodings(own):
    cache = SharedOptions()
    omitted, explicit = Backoff(), Backoff(max_ms=int(str(Backoff().max_ms)))
    assert omitted == explicit and encode(omitted) != encode(explicit)
    for backoff in (omitted, explicit, omitted):
        options = TaskOptions(backoff=backoff, fair_key="f", **own)
        assert encode(cache.share(options, task_count=10)) == encode(options)


def test_tasks_with_unique_keys_share_the_values_of_their_other_options():
    cache = SharedOptions()
    first, second = (
        cache.share(TaskOptions(unique_key=key, backoff=Backoff(5)), task_count=2) for key in "ab"
    )
    assert (first.unique_key, second.unique_key) == ("a", "b")
    assert first.backoff is second.backoff and first.depends_on is second.depends_on


def test_cache_of_distinct_options_is_bounded_by_a_share_of_the_tasks(monkeypatch):
    monkeypatch.setattr(shared_options, "_ENTRIES_MIN", 10)
    cache = SharedOptions()
    for count in range(1, 800):
        cache.share(TaskOptions(limit_key=str(count)), count)
        assert len(cache._by_encoding) <= 10 + count // 8


def test_options_are_freed_with_their_tasks():
    driver = Driver()
    enqueue(driver, range(1, 4), lambda number: TaskOptions(fair_key=f"key-{number}"))
    cached = driver.machine._table.tasks._options._by_encoding
    assert len(cached) == 3
    for lease in driver.lease(3):
        driver.ack(lease.token)
    driver.forget()
    assert not cached
