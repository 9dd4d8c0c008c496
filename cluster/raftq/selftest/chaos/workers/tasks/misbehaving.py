"""Tasks that misbehave. Except for those in `FATAL`, they may affect no task outside their slot.

They also wait for other tasks, raise unusual exceptions, return large results or start processes.
"""

import asyncio
import multiprocessing
import multiprocessing.pool
import os
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from typing import Any, Final

from raftq.protocol import limits
from raftq.selftest.chaos.workers.tasks.registry import AT_LIMIT, app, chaos_task
from raftq.selftest.chaos.workers.tasks.well_behaved import QUICK
from raftq.worker import current

_LINES: Final = 200
FATAL: Final = ("end-worker", "hang", "block")
"""Tasks that break the whole worker process. No worker can prevent that, so they are faults."""

_LOST: Final = "worker process .* (ended with|was ended by)|lease ran out"


@chaos_task("end-worker", ["thread"], dies_of=_LOST, crashes_max=1)
def end_worker(_text: str) -> None:
    os._exit(3)


@chaos_task("hang", ["thread"], dies_of=AT_LIMIT)
def hang(_text: str) -> None:
    """Ignore every interruption, so that only killing the process helps."""
    while True:
        try:
            time.sleep(60)
        except BaseException:
            continue


@chaos_task("block", ["async"], dies_of=AT_LIMIT)
async def block(_text: str) -> None:
    """Block the event loop that all async tasks share."""
    while True:
        time.sleep(0.01)


@chaos_task("log", dies_of=AT_LIMIT)
def log(_text: str) -> None:
    while True:
        _log_some()
        time.sleep(0.002)


@chaos_task("log", ["async"], dies_of=AT_LIMIT)
async def log_async(_text: str) -> None:
    while True:
        _log_some()
        await asyncio.sleep(0.002)


def _log_some() -> None:
    logger = current().logger
    for _ in range(_LINES):
        logger.info("still at it")


@chaos_task("exit", dies_of="SystemExit: enough")
def exit_politely(_text: str) -> None:
    sys.exit("enough")


@chaos_task("exit", ["async"], dies_of="SystemExit: enough")
async def exit_in_part(_text: str) -> None:
    await asyncio.gather(*(_exit_if(number == 1) for number in range(3)))


async def _exit_if(wanted: bool) -> None:
    if wanted:
        sys.exit("enough")


@chaos_task("exit-at-once", ["process"], dies_of=f"(code|status) 3|{_LOST}", crashes_max=1)
def exit_at_once(_text: str) -> None:
    os._exit(3)


@chaos_task("sleep", dies_of=AT_LIMIT)
def sleep(_text: str) -> None:
    time.sleep(1.5)


@chaos_task("ignore", ["process"], dies_of=AT_LIMIT)
def ignore(text: str) -> None:
    hang(text)


@chaos_task("extend", timeout="1s")
def extend(text: str) -> str:
    current().extend("3s")
    time.sleep(1.3)
    return text


@chaos_task("extend", ["async"], timeout="1s")
async def extend_async(text: str) -> str:
    current().extend("3s")
    await asyncio.sleep(1.3)
    return text


@chaos_task("extend-late", ["process"], dies_of=AT_LIMIT)
def extend_late(_text: str) -> None:
    """Request an extension after the time limit, then hang."""
    try:
        time.sleep(60)
    finally:
        current().extend("1s")
        while True:
            time.sleep(0.1)


@chaos_task("grow")
def grow(text: str) -> str:
    _ballast = bytearray(os.urandom(1024)) * 1024 * 100
    return text


_quick: Final = app.tasks[f"{QUICK}-async"]


@chaos_task("wait", dies_of=AT_LIMIT)
def wait(text: str) -> object:
    return _quick.options(delay="1h").enqueue(text).result()


@chaos_task("wait", ["async"], dies_of=AT_LIMIT)
async def wait_async(text: str) -> object:
    return await (await _quick.options(delay="1h").aenqueue(text)).aresult()


@chaos_task("ask", timeout="10s")
def ask(text: str) -> Any:
    return _quick.enqueue(text).result()


@chaos_task("ask", ["async"], timeout="10s")
async def ask_async(text: str) -> Any:
    return await (await _quick.aenqueue(text)).aresult()


@chaos_task("return-much")
def return_much(text: str) -> str:
    """Return a result just below the size limit. The checker compares its suffix."""
    return text.rjust(limits.RESULT_BYTES_MAX - 100)


@chaos_task("return-too-much", dies_of="at most [0-9]+ are kept")
def return_too_much(text: str) -> str:
    return text * limits.RESULT_BYTES_MAX


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


_ODD: Final[dict[str, tuple[Callable[[], BaseException], str]]] = {
    "unprintable": (Unprintable, "Unprintable: "),
    "interrupt": (KeyboardInterrupt, "KeyboardInterrupt"),
    "generator-exit": (GeneratorExit, "GeneratorExit"),
    "stop": (lambda: StopIteration(1), "StopIteration"),
    "cancelled": (asyncio.CancelledError, "CancelledError"),
    "group": (lambda: ExceptionGroup("two", [OSError(), ValueError()]), "ExceptionGroup: two"),
    "long": (lambda: ValueError("\ud800" + "x" * 1_000_000), "ValueError: .xxx"),
}
"""Unusual exceptions, and the error that must be recorded for each."""


def _declare_odd(name: str, make: Callable[[], BaseException], reason: str) -> None:
    @chaos_task(f"raise-{name}", dies_of=reason)
    def fail(_text: str) -> None:
        raise make()

    @chaos_task(f"raise-{name}", ["async"], dies_of=reason)
    async def fail_async(_text: str) -> None:
        raise make()

    del fail, fail_async


for _name, (_make, _reason) in _ODD.items():
    _declare_odd(_name, _make, _reason)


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
