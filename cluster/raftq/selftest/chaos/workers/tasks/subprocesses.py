"""Tasks that start and stop their own processes."""

import asyncio
import multiprocessing
import multiprocessing.pool
import signal
import subprocess
import time
from collections import deque
from concurrent.futures import ProcessPoolExecutor
from typing import Final

from raftq.selftest.chaos.workers.tasks.registry import chaos_task

_LONG_SECONDS: Final = 60

_kept: Final[deque[multiprocessing.pool.Pool]] = deque(maxlen=2)


@chaos_task("helpers")
def helpers(text: str) -> str:
    started = [multiprocessing.Process(target=time.sleep, args=(_LONG_SECONDS,)) for _ in range(2)]
    for each in started:
        each.start()
    for each in started:
        each.terminate()
        each.join()
    return text


@chaos_task("pool")
def pool(text: str) -> str:
    """Exit a pool's `with` block while it is busy, which terminates its processes."""
    try:
        with multiprocessing.Pool(2) as workers:
            workers.map_async(time.sleep, [_LONG_SECONDS] * 2).get(timeout=0.2)
    except multiprocessing.TimeoutError:
        return text
    raise AssertionError("the pool cannot have been so quick")


@chaos_task("executor")
def executor(text: str) -> str:
    with ProcessPoolExecutor(1) as workers:
        return workers.submit(str, text).result()


@chaos_task("open-pool")
def open_pool(text: str) -> str:
    _kept.append(multiprocessing.Pool(1))
    return text


@chaos_task("program")
def program(text: str) -> str:
    started = subprocess.Popen(["sleep", str(_LONG_SECONDS)])
    started.terminate()
    assert started.wait() == -signal.SIGTERM
    return text


@chaos_task("program", ["async"])
async def program_async(text: str) -> str:
    started = await asyncio.create_subprocess_exec("sleep", str(_LONG_SECONDS))
    started.terminate()
    assert await started.wait() == -signal.SIGTERM
    return text
