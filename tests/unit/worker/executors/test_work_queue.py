"""The queue from which task threads take their attempts."""

import threading
from collections.abc import Callable

import pytest

from raftq.worker.executors.work_queue import WorkQueue

DEADLINE_SECONDS = 30


def consume(queue: WorkQueue[Callable[[], object] | None]) -> None:
    while (work := queue.get()) is not None:
        work()


def test_items_are_returned_in_order() -> None:
    queue = WorkQueue[int]()
    for number in range(5):
        queue.put(number)
    assert [queue.get() for _ in range(5)] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("size", [1, 2, 3, 16])
def test_no_item_waits_for_a_busy_thread_while_another_is_idle(size: int) -> None:
    queue = WorkQueue[Callable[[], object] | None]()
    threads = [threading.Thread(target=consume, args=[queue], daemon=True) for _ in range(size)]
    for thread in threads:
        thread.start()
    all_running = threading.Barrier(size + 1, timeout=DEADLINE_SECONDS)
    for short_items in range(100):
        for _ in range(short_items % 5):
            queue.put(lambda: None)
        for _ in threads:
            queue.put(all_running.wait)
        all_running.wait()
    for _ in threads:
        queue.put(None)
    for thread in threads:
        thread.join(DEADLINE_SECONDS)
    assert not any(thread.is_alive() for thread in threads)
