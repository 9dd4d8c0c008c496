"""Spread tasks that need a client of their own, and a task with a limit, which only home knows."""

import asyncio
import ctypes
import os
import time
from pathlib import Path

from raftq import App, Client, current

app = App(spread=["work", "work.batches"], backoff=None, timeout="2s")


@app.task(queue="local", concurrency=1)
def limited() -> None: ...


@app.task(queue="work")
def pid() -> int:
    return os.getpid()


def use_the_cluster() -> int:
    run = current()
    run.progress("started")
    with Client() as client:
        client.task(run.task_id)
    run.step("enqueue", lambda: str(pid.enqueue().id))
    return run.step("sum", sum, [1, 2])


@app.task(queue="work")
def on_thread() -> int:
    return use_the_cluster()


@app.task(queue="work", execution="process")
def in_process() -> int:
    return use_the_cluster()


@app.task(queue="work")
async def on_loop() -> int:
    run = current()
    await run.ajoin("result", await run.aspawn("child", pid.draft()))
    return await run.astep("sum", asyncio.sleep, 0, 3)


@app.batch(queue="work.batches", size=2, wait="10ms")
def in_batch(items: list[int]) -> list[int]:
    pid.enqueue()
    return items


@app.task(queue="work")
async def hold_the_interpreter(seconds: int) -> int:
    ctypes.PyDLL(None).sleep(seconds)
    return current().attempt


@app.task(queue="local")
def step_after(directory: str) -> None:
    Path(directory, "started").touch()
    while not Path(directory, "go").exists():
        time.sleep(0.02)
    current().step("late", int)
