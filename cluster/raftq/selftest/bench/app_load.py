"""Load generators that use an App: `python -m …app_load ADDRESSES JSON`. See `load`."""

import asyncio
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from raftq.selftest.bench import load
from raftq.selftest.bench.app import TASKS, app
from raftq.selftest.bench.load import LoadRun


async def fill(run: LoadRun) -> None:
    task = TASKS[run.load.queue]
    while count := run.claim():
        since = time.monotonic()
        await app.aenqueue_many([task.draft() for _ in range(count)])
        run.record(count, since)


async def enqueue(run: LoadRun) -> None:
    task = TASKS[run.load.queue]

    async def caller() -> None:
        while run.claim():
            since = time.monotonic()
            await task.aenqueue()
            run.record(1, since)

    await asyncio.gather(*(caller() for _ in range(run.load.callers)))


async def enqueue_blocking(run: LoadRun) -> None:
    task = TASKS[run.load.queue]
    lock = threading.Lock()

    def caller() -> None:
        while run.claim():
            since = time.monotonic()
            task.enqueue()
            with lock:
                run.record(1, since)

    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(run.load.callers, "caller") as threads:
        await asyncio.gather(
            *(loop.run_in_executor(threads, caller) for _ in range(run.load.callers))
        )
    await asyncio.to_thread(app.close)


async def round_trips(run: LoadRun) -> None:
    task = TASKS[run.load.queue]

    async def caller() -> None:
        while run.claim():
            since = time.monotonic()
            job = await task.aenqueue()
            await job.aresult()
            run.record(1, since)

    await asyncio.gather(*(caller() for _ in range(run.load.callers)))


_ROLES: Final[dict[str, load.Role]] = {
    "fill": fill,
    "enqueue": enqueue,
    "enqueue-blocking": enqueue_blocking,
    "round-trips": round_trips,
}


def main() -> None:
    os.environ["RAFTQ_ADDRESSES"] = sys.argv[1]
    load.main(_ROLES)


if __name__ == "__main__":
    main()
