"""Runs store I/O and the encryption of large values off the caller's thread.

The loop's default executor also resolves the names of nodes, so a store that hangs must not fill
it. No function that runs here waits for another one, which could deadlock.
"""

import asyncio
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, TypeVar

from raftq.client.thread_bridge import wait_for_lock
from raftq.client.transport.forks import PerProcess

T = TypeVar("T")
_THREADS_MAX: Final = 16
_pool: Final = PerProcess(lambda: ThreadPoolExecutor(_THREADS_MAX, "raftq-codecs"))
"""A fork does not copy threads."""


def _start(function: Callable[[], T]) -> Future[T]:
    try:
        return _pool.get().submit(function)
    except RuntimeError:  # The interpreter is exiting, and an `atexit` function is enqueueing.
        finished = Future[T]()
        finished.set_result(function())
        return finished


async def run_all(functions: Sequence[Callable[[], T]], *, may_block: bool) -> list[T]:
    """Call functions concurrently, and return their results or raise the first error.

    With `may_block`, this coroutine never yields, so it needs no event loop.
    """
    if may_block:
        return wait_for_all(functions)
    futures = [*map(_start, functions)]
    try:
        return [await asyncio.wrap_future(future) for future in futures]
    finally:
        for future in futures:
            future.cancel()


def wait_for_all(functions: Sequence[Callable[[], T]]) -> list[T]:
    """The blocking form of `run_all`. Unlike the I/O itself, a worker can interrupt this wait."""
    futures = [*map(_start, functions)]
    try:
        return [*map(wait_for_future, futures)]
    finally:
        for future in futures:
            future.cancel()


def wait_for_future(future: Future[T]) -> T:
    """Return `future.result()`, but wait in a way that a worker can interrupt."""
    finished = threading.Lock()
    finished.acquire()
    future.add_done_callback(lambda _: finished.release())
    wait_for_lock(finished)
    return future.result()
