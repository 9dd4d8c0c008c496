"""Memory, open files, garbage collection and event-loop monitoring in a node's process."""

import asyncio
import gc
import logging
import re
import resource
import socket
import sys
import time
import weakref
from collections.abc import Iterator
from pathlib import Path

import google_crc32c
import pytest
from tests.support.asyncs import asynchronous

from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.node import runtime
from raftq.node.runtime import (
    GrowthCollector,
    LoopMonitor,
    MemoryTrimmer,
    allow_many_files,
    collect_garbage_rarely,
    warn_of_slow_checksums,
)

WAIT_SECONDS = 20.0


def resident_bytes() -> int:
    found = re.search(r"VmRSS:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    return 1024 * int(found[1])


async def until_calls(calls: list[int], count: int) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while len(calls) < count:
        assert time.monotonic() < deadline
        await asyncio.sleep(0.005)


@pytest.mark.only_if(runtime.find_trim() is not None, reason="it needs glibc")
@asynchronous
async def test_pages_between_live_objects_are_released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "TRIM_SECONDS", 0.01)
    objects = [bytes(5_000) for _ in range(20_000)]
    kept = objects[::500]  # So that the heap's end does not move.
    before = resident_bytes()
    objects.clear()
    trimming = asyncio.create_task(MemoryTrimmer().run())
    deadline = time.monotonic() + WAIT_SECONDS
    while resident_bytes() > before - 50_000_000:
        assert time.monotonic() < deadline, "nothing was released"
        await asyncio.sleep(0.005)
    await cancel_and_wait(trimming)
    assert len(kept) == 40


@asynchronous
async def test_trimming_continues_until_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[int] = []
    monkeypatch.setattr(runtime, "TRIM_SECONDS", 0.001)
    monkeypatch.setattr(runtime, "find_trim", lambda: calls.append)
    trimming = asyncio.create_task(MemoryTrimmer().run())
    await until_calls(calls, 3)
    await cancel_and_wait(trimming)
    stopped_at = len(calls)
    await asyncio.sleep(0.05)
    assert len(calls) == stopped_at


@asynchronous
async def test_another_c_library_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "find_trim", lambda: None)
    await asyncio.wait_for(MemoryTrimmer().run(), WAIT_SECONDS)


@pytest.mark.only_if(sys.platform == "linux", reason="macOS rejects its own hard limit")
def test_open_file_limit_is_raised_to_the_hard_limit() -> None:
    before = soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft - 1, hard))
    try:
        allow_many_files()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


class Thing:
    """Something that the collector tracks and that a weak reference can watch."""

    other: "Thing | None" = None


@pytest.fixture(autouse=True)
def restored() -> Iterator[None]:
    """Restore the collector's thresholds."""
    thresholds = gc.get_threshold()
    yield
    gc.set_threshold(*thresholds)


def test_growing_heap_triggers_no_full_collection() -> None:
    collect_garbage_rarely()
    before = gc.get_stats()[2]["collections"]
    kept = [[number] for number in range(1_500_000)]
    assert gc.get_stats()[2]["collections"] == before
    assert len(kept) == 1_500_000


def test_only_growth_triggers_a_collection_and_never_a_full_one(monkeypatch) -> None:
    collected, collector = [], GrowthCollector()
    monkeypatch.setattr(gc, "collect", collected.append)
    for count, total in [(9_999, 0), (10_000, 1), (19_999, 1), (500, 1), (10_500, 2), (10_500, 2)]:
        collector.observe(count)
        assert collected == [1] * total


def test_garbage_in_cycles_is_found_while_it_is_young() -> None:
    collect_garbage_rarely()
    thing = Thing()
    thing.other = thing
    watched = weakref.ref(thing)
    del thing
    kept = [[number] for number in range(200_000)]
    assert watched() is None
    assert len(kept) == 200_000


def test_longest_iteration_is_reported_once() -> None:
    watch = LoopMonitor()

    async def main() -> None:
        await asyncio.sleep(0)
        time.sleep(0.05)
        await asyncio.sleep(0.01)

    started_at = time.monotonic()
    with asyncio.Runner(loop_factory=watch.new_loop) as runner:
        runner.run(main())
    assert 0.05 <= watch.longest_seconds() <= time.monotonic() - started_at
    assert watch.longest_seconds() == 0


def test_slow_checksums_log_one_warning(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    warn_of_slow_checksums()
    assert not caplog.records
    monkeypatch.setattr(google_crc32c, "implementation", "python")  # As on musl.
    warn_of_slow_checksums()
    (record,) = caplog.records
    assert (record.levelno, record.getMessage()) == (logging.WARNING, "checksums_are_slow")


def test_endless_callbacks_do_not_starve_sockets() -> None:
    async def read_while_busy() -> bytes:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            ours.setblocking(False)
            reading = asyncio.create_task(asyncio.get_running_loop().sock_recv(ours, 1))
            await asyncio.sleep(0)
            theirs.send(b"x")
            for _ in range(10_000):
                await asyncio.sleep(0)
            return reading.result()

    with asyncio.Runner(loop_factory=LoopMonitor().new_loop) as runner:
        assert runner.run(read_while_busy()) == b"x"
