"""An App whose hooks and tasks fail in ways that concern the whole worker process."""

import asyncio
import atexit
import os
import signal
import sys
import threading
import time
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

from raftq import App, Hook, RetryLater, current

TARGET = "faulty_app:app"


def mark(word):
    with open("marks", "a") as file:
        file.write(f"{word} {os.getpid()}\n")


class Pool(Hook):
    """Fails in the process whose task sets `outage`."""

    @asynccontextmanager
    async def working(self, place):
        if os.environ.get("BROKEN_HOOK"):
            raise ConnectionError("the database is down")
        self.is_open, self.outage = True, asyncio.Event()
        try:
            async with asyncio.TaskGroup() as group:
                refreshing = group.create_task(self.refresh())
                yield
                refreshing.cancel()
        finally:
            self.is_open = False

    async def refresh(self):
        await self.outage.wait()
        raise ConnectionError("the token service is down")


class Flush(Hook):
    @contextmanager
    def working(self, place):
        yield
        if place == "child":
            mark("flushing")
            time.sleep(float(os.environ.get("FLUSH_SECONDS", "0")))
        mark(f"flushed-{place}")


pool = Pool()
app = App(hooks=[pool, Flush()])
if os.environ.get("OWN_BREAKPOINT_HOOK"):
    sys.breakpointhook = lambda: mark("own-hook")
if os.environ.get("LATE_PYTHONBREAKPOINT"):
    os.environ["PYTHONBREAKPOINT"] = "0"


@app.task
async def query():
    assert pool.is_open
    return os.getpid()


@app.task
async def start_outage():
    """Break the hook, and keep the process draining until the gate opens."""
    pool.outage.set()
    while not Path("gate").exists():
        await asyncio.sleep(0.01)
    return os.getpid()


@app.task(max_attempts=1)
def die(number):
    mark("dying")
    os.kill(os.getpid(), number) if number else os._exit(3)
    time.sleep(60)


@app.task
def die_once():
    mark(f"attempt-{current().attempt}")
    if current().attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)


@app.task
def nap(seconds):
    mark("nap")
    time.sleep(seconds)


@app.task(execution="process")
def in_child(leaves=""):
    if leaves == "thread":
        threading.Thread(target=time.sleep, args=[600], name="forgotten").start()
    if leaves == "exit handler":
        atexit.register(lambda: (time.sleep(3), mark("exit-handler")))


@app.task(execution="process", timeout="1s", max_attempts=1)
def hang_in_child():
    time.sleep(600)


def ignore_interrupts():
    while True:
        with suppress(BaseException):
            while True:
                time.sleep(0.01)


@app.task(timeout="200ms", max_attempts=1)
async def hang_in_thread():
    atexit.register(mark, "exit-handler")
    await asyncio.to_thread(ignore_interrupts)


@app.task(queue="first")
def countdown(number):
    """Alternate between two queues, of which at most one has a task at any time."""
    mark("count")
    if number:
        queue = "second" if current().queue == "first" else "first"
        countdown.options(queue=queue).enqueue(number - 1)


@app.task(queue="limited", rate="2/s")
def limited(): ...


@app.task
def postpone():
    raise RetryLater(delay="1h")


@app.task(max_attempts=1, timeout="1s")
def pause_in_thread(number):
    breakpoint()
    return number, current().attempt


@app.task(max_attempts=1, timeout="1s")
async def pause_on_loop(number):
    breakpoint()
    return number, current().attempt


@app.task(max_attempts=1, timeout="1s", execution="process")
def pause_in_process(number):
    breakpoint()
    return number, current().attempt


@app.durable(max_attempts=1)
def pause_in_step(number):
    def pause(number):
        breakpoint()
        return number

    return current().options(timeout="1s").step("pause", pause, number), current().attempt
