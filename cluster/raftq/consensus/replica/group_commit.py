"""Group commit: one fsync runs at a time, and all writes made meanwhile share the next one.

fsync runs on a background thread, so that a hanging disk cannot silence a node. Only a single
voter, which has no peers to replace it, calls fsync on the event loop.

While the disk is fast, the loop waits up to 2 ms for a small fsync instead of for a callback,
because that wake-up is 20% of the cost of replicating one entry. A disk that turns slow thus blocks
the loop for 2 ms, up to four times. For every other fsync, the loop waits only until the thread has
started, and at most `_START_SECONDS`.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Lock, Thread
from typing import Final, Protocol

from raftq.storage.files import NoSpace
from raftq.storage.journal import Journal
from raftq.storage.sync_job import SyncJob

SPACE_RETRY_SECONDS: Final = 0.2
"""The time between two attempts to write to a full disk."""
_START_SECONDS: Final = 0.001
_QUICK_SECONDS: Final = 0.002
_QUICK_SYNCS_MIN: Final = 10
"""The fast fsyncs after which the loop may block. Their duration includes the thread handoff, so an
overloaded loop never qualifies."""
_SLOW_SYNC_WEIGHT: Final = 3
"""How many fast fsyncs a slow one cancels. Even a fast disk is slow now and then."""


class BackgroundRunner(Protocol):
    """Runs a blocking job outside the event loop."""

    def __call__(
        self, job: Callable[[], None], block_seconds: float = 0.0, /
    ) -> asyncio.Future[None]:
        """Start a job and block for at most `block_seconds`. If it finishes, the future is done."""
        ...


class GroupCommit:
    """Syncs the journal until its durable index reaches its last index."""

    def __init__(
        self,
        journal: Journal,
        *,
        offload: BackgroundRunner,
        clock: Callable[[], float],
        on_durable: Callable[[], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._journal = journal
        self._offload = offload
        self._clock = clock
        self._on_durable = on_durable
        """Called on the event loop after each fsync."""
        self._on_failure = on_failure
        """Called with the error of a failed fsync. It is never retried, because the kernel may
        already have dropped the pages. A full disk is not a failure: a later `start` continues the
        write."""

        self._running: asyncio.Future[None] | None = None
        self._started_at = 0.0
        self._retry_at = 0.0
        self._quick_syncs = 0

    def start(self, *, may_wait: bool = False) -> None:
        """Write and sync the buffer, unless a sync is running. `may_wait` allows blocking."""
        if self._running is not None:
            return
        if self._journal.lacks_space:
            if self._clock() < self._retry_at:
                return
            self._retry_at = self._clock() + SPACE_RETRY_SECONDS
        try:
            job = self._journal.begin_sync()
        except NoSpace:
            return
        if job is None:
            return
        self._started_at = self._clock()
        is_quick = may_wait and job.is_small and self._quick_syncs >= _QUICK_SYNCS_MIN
        running = self._offload(job.run, _QUICK_SECONDS if is_quick else 0.0)
        if running.done():
            self._end(job, running)
            return
        self._running = running
        running.add_done_callback(lambda done: self._end(job, done))

    @property
    def waited_seconds(self) -> float:
        """How long the running fsync has taken so far, or 0 if there is none."""
        return 0.0 if self._running is None else self._clock() - self._started_at

    def _end(self, job: SyncJob, done: asyncio.Future[None]) -> None:
        self._running = None
        if done.cancelled():
            return
        error = done.exception()
        if error is None:
            self._finish(job)
        elif not isinstance(error, NoSpace):
            self._on_failure(error)

    def _finish(self, job: SyncJob) -> None:
        is_quick = self._clock() - self._started_at <= _QUICK_SECONDS
        score = self._quick_syncs + (1 if is_quick else -_SLOW_SYNC_WEIGHT)
        self._quick_syncs = max(0, min(score, 2 * _QUICK_SYNCS_MIN))
        try:
            self._journal.finish_sync(job)  # This may write, and so fail.
            self._on_durable()
        except Exception as failure:  # Otherwise the waiters would wait forever.
            self._on_failure(failure)

    async def drain(self) -> None:
        """Wait for a running sync, so that the journal can be closed."""
        if self._running is not None:
            await asyncio.wait([self._running])


class SyncThread:
    """A `BackgroundRunner` with one dedicated thread.

    The second, chained future of a `ThreadPoolExecutor` would cost each of three nodes 18 µs of CPU
    per log entry, and add 20 µs of latency.
    """

    def __init__(self) -> None:
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        # A daemon, because a process that exits without `close` must not wait for the disk.
        self._thread = Thread(target=self._run, name="raftq-sync", daemon=True)
        self._thread.start()

    def __call__(self, job: Callable[[], None], block_seconds: float = 0.0) -> asyncio.Future[None]:
        queued = _Job(job, asyncio.get_running_loop(), waits=block_seconds > 0)
        self._jobs.put(queued)
        if not block_seconds:
            # The thread needs the GIL to start, which a busy loop holds for 5 ms.
            queued.has_started.acquire(timeout=_START_SECONDS)
        elif queued.has_ended.acquire(timeout=block_seconds) or not queued.settle():
            _resolve(queued.future, queued.error)
        return queued.future

    def close(self) -> None:
        """Wait for the running job and stop the thread."""
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (queued := self._jobs.get()) is not None:
            try:
                queued.has_started.release()
                queued.run()
            except BaseException as failure:
                queued.error = failure
            if queued.settle():
                queued.has_ended.release()
            else:
                with suppress(RuntimeError):  # The loop is closed.
                    queued.loop.call_soon_threadsafe(_resolve, queued.future, queued.error)
            del queued  # Release the job now, because it references the journal's files.


class _Job:
    """A job whose result goes either to a loop that blocks for it or through a callback."""

    def __init__(
        self, run: Callable[[], None], loop: asyncio.AbstractEventLoop, *, waits: bool
    ) -> None:
        self.run = run
        self.loop = loop
        self.future: asyncio.Future[None] = loop.create_future()
        self.error: BaseException | None = None
        self.has_started = Lock()
        self.has_started.acquire()
        self.has_ended = Lock()
        self.has_ended.acquire()
        self._waits = [None] if waits else []

    def settle(self) -> bool:
        """Atomically end the blocking wait, and return whether this call ended it.

        The thread calls this when the job finishes, and the loop when its timeout expires.
        """
        try:
            self._waits.pop()
        except IndexError:
            return False
        return True


def _resolve(future: asyncio.Future[None], error: BaseException | None) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)
