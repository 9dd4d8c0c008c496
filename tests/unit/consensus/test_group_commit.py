"""Group commit: when the loop blocks for an fsync, and how a failed one stops the node."""

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path

from raftq.consensus.replica.group_commit import GroupCommit
from raftq.protocol.errors import SyncFailed
from raftq.selftest.memory_files import MemoryFiles
from raftq.storage.journal import Journal

DIRECTORY = Path("/journal")


def _inline(job: Callable[[], None], block_seconds: float = 0.0) -> "asyncio.Future[None]":
    """Run a job inline, and resolve its future immediately only if the loop blocks for it."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()
    try:
        job()
    except SyncFailed as failure:
        resolve = partial(future.set_exception, failure)
    else:
        resolve = partial(future.set_result, None)
    _ = resolve() if block_seconds else loop.call_soon(resolve)
    return future


async def _told() -> None:
    """Let the loop process the completion of a job."""
    for _ in range(2):
        await asyncio.sleep(0)


def test_a_full_disk_delays_entries_until_there_is_space() -> None:
    async def main() -> None:
        disk = MemoryFiles()
        journal = Journal.open(disk, DIRECTORY)
        failures: list[BaseException] = []
        commit = GroupCommit(
            journal,
            offload=_inline,
            clock=count().__next__,
            on_durable=lambda: None,
            on_failure=failures.append,
        )
        journal.append(1, 1, b"entry")
        commit.start()
        # Leave no space for the marker that completes the sync.
        disk.capacity_bytes = disk.used_bytes()
        await _told()
        journal.append(2, 1, b"entry")
        for capacity_bytes, durable_index in ((disk.capacity_bytes, 1), (None, 2)):
            disk.capacity_bytes = capacity_bytes
            commit.start()
            await _told()
            assert (journal.durable_index, failures) == (durable_index, [])

    asyncio.run(main())


class _SlowDisk(MemoryFiles):
    """A disk whose fsync duration the test sets."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.sync_seconds = 0.0
        self.before_sync = self._wait

    def _wait(self, _path: Path) -> None:
        self.now += self.sync_seconds


def test_loop_blocks_only_for_small_syncs_on_a_consistently_fast_disk() -> None:
    async def main() -> None:
        disk = _SlowDisk()
        journal = Journal.open(disk, DIRECTORY)
        waited = 0

        def offload(job: Callable[[], None], block_seconds: float = 0.0) -> "asyncio.Future[None]":
            nonlocal waited
            waited += block_seconds > 0
            return _inline(job, block_seconds)

        commit = GroupCommit(
            journal,
            offload=offload,
            clock=lambda: disk.now,
            on_durable=lambda: None,
            on_failure=_fail,
        )

        async def sync(*, may_wait: bool = True, size: int = 1) -> bool:
            """Sync an entry, and return whether the loop blocked for it."""
            before = waited
            journal.append(journal.last_index + 1, 1, bytes(size))
            commit.start(may_wait=may_wait)
            await _told()
            assert journal.is_idle
            return waited > before

        waits = [await sync() for _ in range(60)]
        assert waits == [False] * 10 + [True] * 50
        assert not await sync(may_wait=False)
        assert not await sync(size=100_000)
        assert await sync()
        disk.sync_seconds = 0.5
        assert [await sync() for _ in range(20)] == [True] * 4 + [False] * 16
        disk.sync_seconds = 0.0
        assert [await sync() for _ in range(11)] == [False] * 10 + [True]

    asyncio.run(main())


def test_a_sync_that_fails_while_the_loop_waits_stops_the_node() -> None:
    async def main() -> None:
        disk = _SlowDisk()
        journal = Journal.open(disk, DIRECTORY)
        failures: list[BaseException] = []
        commit = GroupCommit(
            journal,
            offload=_inline,
            clock=lambda: 0.0,
            on_durable=lambda: None,
            on_failure=failures.append,
        )
        for index in range(1, 52):
            if index == 51:
                disk.before_sync = _break
            journal.append(index, 1, b"entry")
            commit.start(may_wait=True)
            await _told()
        assert [type(failure) for failure in failures] == [SyncFailed]

    asyncio.run(main())


def _fail(error: BaseException) -> None:
    raise AssertionError("no sync fails here") from error


def _break(_path: Path) -> None:
    raise OSError(5, "broken")


def test_error_in_the_durability_callback_stops_the_node() -> None:
    async def main() -> None:
        journal = Journal.open(MemoryFiles(), DIRECTORY)
        failures: list[BaseException] = []

        def fail() -> None:
            raise MemoryError

        commit = GroupCommit(
            journal, offload=_inline, clock=lambda: 0.0, on_durable=fail, on_failure=failures.append
        )
        journal.append(1, 1, b"entry")
        commit.start()
        await _told()
        assert [type(failure) for failure in failures] == [MemoryError]

    asyncio.run(main())
