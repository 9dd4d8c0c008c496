"""One fsync at a time, beside the loop: everything recorded meanwhile shares the next one.

A follower's loop stands still for a moment while a small sync runs on a disk that has long been
quick. To be woken by the thread is a fifth of what a lone log entry costs a follower, and its
caller waits for it. A disk that becomes slow holds the loop up for that moment, once. Never a
leader's: its sync overlaps replication anyway. For every other sync a loop waits only until the
thread has begun, `_BEGIN_SECONDS` at most.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Lock, Thread
from typing import Final, Protocol

from raftq.storage.journal import Journal
from raftq.storage.sync_job import SyncJob

_BEGIN_SECONDS: Final = 0.001
_QUICK_SECONDS: Final = 0.002
_QUICK_SYNCS_MIN: Final = 50
"""A disk is quick when so many syncs in a row took no longer, with the way to the thread and back:
a loop that is late for that has too much to do to wait for anything."""


class Offload(Protocol):
    """Runs a blocking job beside the event loop."""

    def __call__(self, job: Callable[[], None], patience: float = 0.0) -> "asyncio.Future[None]":
        """Start a job; the loop stands still for at most `patience` seconds to see it end. Then its
        future is done already."""
        ...


class GroupCommit:
    """Keeps the journal's durable index following its last index.

    Args:
        journal: The journal.
        offload: Runs the blocking sync.
        clock: Monotonic seconds.
        on_durable: Called on the loop after each finished sync.
        on_failure: Called with the error of a failed sync; it is never retried, because the
            kernel may already have dropped the pages.
    """

    def __init__(
        self,
        journal: Journal,
        offload: Offload,
        clock: Callable[[], float],
        on_durable: Callable[[], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._journal = journal
        self._offload = offload
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._clock = clock
        self._running: asyncio.Future[None] | None = None
        self._began_at = 0.0
        self._quick_syncs = 0
        """In a row."""
        self.syncs_total = 0

    def start(self, *, may_wait: bool = False) -> None:
        """Write what is buffered and sync it, unless a sync is running.

        Args:
            may_wait: Whether the loop may wait for a sync that should be quick.
        """
        if self._running is not None:
            return
        job = self._journal.begin_sync()
        if job is None:
            return
        self._began_at = self._clock()
        is_quick = may_wait and job.is_small and self._quick_syncs >= _QUICK_SYNCS_MIN
        running = self._offload(job.run, _QUICK_SECONDS if is_quick else 0.0)
        if running.done():
            self._end(job, running)
            return
        self._running = running
        running.add_done_callback(lambda done: self._end(job, done))

    @property
    def waited_seconds(self) -> float:
        """How long the disk has not answered the sync that runs; 0 if none does."""
        return 0.0 if self._running is None else self._clock() - self._began_at

    def _end(self, job: SyncJob, done: "asyncio.Future[None]") -> None:
        self._running = None
        if done.cancelled():
            return
        error = done.exception()
        if error is None:
            self._finish(job)
        else:
            self._on_failure(error)

    def _finish(self, job: SyncJob) -> None:
        is_quick = self._clock() - self._began_at <= _QUICK_SECONDS
        self._quick_syncs = self._quick_syncs + 1 if is_quick else 0
        try:
            self._journal.finish_sync(job)  # It may write, and find the disk full.
            self.syncs_total += 1
            self._on_durable()
        except Exception as failure:  # Whatever it is: who waits for the disk would wait for ever.
            self._on_failure(failure)

    async def drain(self) -> None:
        """Wait for a running sync, so that the journal can be closed."""
        if self._running is not None:
            await asyncio.wait([self._running])


class SyncThread:
    """An `Offload` on one thread of its own.

    Not a `ThreadPoolExecutor`: its second future, chained to the loop's, costs each of three nodes
    18 µs of CPU and the caller 20 µs of waiting for every log entry.
    """

    def __init__(self) -> None:
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        # Not waited for at exit: a process that ends without `close` has been given up.
        self._thread = Thread(target=self._run, name="raftq-sync", daemon=True)
        self._thread.start()

    def __call__(self, job: Callable[[], None], patience: float = 0.0) -> "asyncio.Future[None]":
        """Run the job on the thread; see `Offload`."""
        each = _Job(job, asyncio.get_running_loop(), waits=patience > 0)
        self._jobs.put(each)
        if not patience:
            # The thread needs the interpreter's lock to begin, which a busy loop keeps for 5 ms.
            each.has_begun.acquire(timeout=_BEGIN_SECONDS)
        elif each.has_ended.acquire(timeout=patience) or not each.settle():
            _tell(each.future, each.error)
        return each.future

    def close(self) -> None:
        """Wait for the running job and end the thread."""
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (each := self._jobs.get()) is not None:
            try:
                each.has_begun.release()
                each.run()
            except BaseException as failure:
                each.error = failure
            if each.settle():
                each.has_ended.release()
            else:
                with suppress(RuntimeError):  # The loop is closed, and nobody waits any more.
                    each.loop.call_soon_threadsafe(_tell, each.future, each.error)
            del each  # Not kept until the next one: a job refers to the journal's files.


class _Job:
    """A job, and how its end is told: to a loop that stands still for it, or by waking the loop."""

    def __init__(
        self, run: Callable[[], None], loop: asyncio.AbstractEventLoop, *, waits: bool
    ) -> None:
        self.run = run
        self.loop = loop
        self.future: asyncio.Future[None] = loop.create_future()
        self.error: BaseException | None = None
        self.has_begun = Lock()
        self.has_begun.acquire()
        self.has_ended = Lock()
        self.has_ended.acquire()
        self._waits = deque([None] if waits else [])

    def settle(self) -> bool:
        """Be the first to say that the loop stands still no longer: the thread because the job has
        ended, or the loop because it has no more patience. False for the other."""
        try:
            self._waits.pop()
        except IndexError:
            return False
        return True


def _tell(future: "asyncio.Future[None]", error: BaseException | None) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)
