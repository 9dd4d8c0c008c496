"""The App of `raftq bench --framework`. Its tasks do nothing, so only overhead is measured.

Its load generators run as `python -m …app ADDRESSES JSON`. See `load`.
"""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from raftq.selftest.bench import load
from raftq.selftest.bench.load import CALL_SECONDS, LoadRun
from raftq.worker import App, Task

app: Final = App(timeout=CALL_SECONDS)


@app.task(queue="async")
async def nothing() -> None:
    """Do nothing, on an event loop."""


@app.task(queue="sync")
def nothing_in_a_thread() -> None:
    """Do nothing, in a thread."""


TASKS: Final[dict[str, Task[[], Any]]] = {
    task.queue: task for task in (nothing, nothing_in_a_thread)
}


async def fill(run: LoadRun) -> None:
    task = TASKS[run.load.queue]
    await run.repeat(lambda count: app.aenqueue_many([task.draft() for _ in range(count)]))


async def enqueue(run: LoadRun) -> None:
    await run.repeat(lambda _: nothing.aenqueue())


async def enqueue_blocking(run: LoadRun) -> None:
    lock = threading.Lock()

    def caller() -> None:
        while run.claim():
            since = time.monotonic()
            nothing.enqueue()
            with lock:
                run.record(1, since)

    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(run.load.callers, "caller") as threads:
        await asyncio.gather(
            *(loop.run_in_executor(threads, caller) for _ in range(run.load.callers))
        )
    await asyncio.to_thread(app.close)


async def round_trips(run: LoadRun) -> None:
    async def round_trip(_count: int) -> None:
        job = await nothing.aenqueue()
        await job.aresult()

    await run.repeat(round_trip)


_ROLES: Final[dict[str, load.Role]] = {
    "fill": fill,
    "enqueue": enqueue,
    "enqueue-blocking": enqueue_blocking,
    "round-trips": round_trips,
}


if __name__ == "__main__":
    load.main(_ROLES)
