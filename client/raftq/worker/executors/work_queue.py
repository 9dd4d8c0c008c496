"""Passes work to a pool of threads, and wakes only as many of them as the work needs.

A `SimpleQueue` wakes one thread for each item. That costs a system call and two thread switches,
because the thread must then wait for the GIL, although the first thread to get the GIL could
finish many short items by itself.
"""

from collections import deque
from queue import SimpleQueue
from typing import Final

_FAN_OUT: Final = 2
"""With 1, threads would start one after the other, each after a wait for the GIL."""


class WorkQueue[T]:
    """A FIFO queue with one producing thread and many consuming threads.

    While it has items, at least one wake-up is pending: `put` ensures that there is one, and a
    thread that was woken sends further ones before it starts on its item. An item therefore never
    waits for a busy thread while another thread is idle.
    """

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._wake_ups: SimpleQueue[None] = SimpleQueue()
        self._is_waking = False
        """Whether `put` can rely on a pending wake-up."""

    def put(self, item: T) -> None:
        self._items.append(item)
        if not self._is_waking:
            self._is_waking = True
            self._wake_ups.put(None)

    def get(self) -> T:
        """Remove and return the oldest item. Block until there is one."""
        was_woken = False
        while True:
            try:
                item = self._items.popleft()
                break
            except IndexError:
                pass
            self._wake_ups.get()
            # Reset the flag first, so that a concurrent item is either seen or wakes a thread.
            self._is_waking, was_woken = False, True
        if was_woken:
            for _ in range(min(len(self._items), _FAN_OUT)):
                self._wake_ups.put(None)
        return item
