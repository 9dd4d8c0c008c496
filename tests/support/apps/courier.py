"""Tasks that hang in every way in which an attempt can run. Each ends at a line with a marker."""

import asyncio
import ctypes
import os
import socket
import time
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from raftq import App, Hook, Secret, current
from raftq.codecs import Encrypt
from raftq.protocol import stacks
from raftq.worker.loop import stack_reports

if os.environ.get("COURIER_IS_WORKER"):  # Its clock covers ten minutes in a second.
    stacks.SAMPLE_MS = 200
    stack_reports.monotonic = lambda: 600 * time.monotonic()


class Connect(Hook):
    @contextmanager
    def running(self, context):
        if context.name == "in_hook":
            book()
        yield


KEY = "k" * 43
app = App(hooks=[Connect()])
encrypted = App(codecs=[Encrypt(KEY)])
spread = App(spread=["spread"])


def place(marker):
    lines = Path(__file__).read_text().splitlines()
    return f"courier.py:{next(n for n, x in enumerate(lines, 1) if x.endswith(f'# {marker}'))}"


def book():
    ours, _theirs = socket.socketpair()
    ours.makefile().readline()  # blocks


def descend(depth=200):
    if depth % 2:  # A traceback abbreviates only the repetitions of a single line.
        return descend(depth - 1)
    return descend(depth - 1) if depth else book()


async def abook():
    ours, _theirs = socket.socketpair()
    reader, _writer = await asyncio.open_connection(sock=ours)
    await reader.readline()  # awaits


@app.durable(name="fulfil", queue="orders")
def fulfil(order: int):
    current().step("charge", abs, order)
    current().step("book courier", book)


@encrypted.durable(name="private", queue="private")
def private():
    current().step("book courier", descend)


@spread.task(queue="spread", timeout="1d")
async def in_any_group():
    await abook()


@app.task
def in_thread(card: Secret[str] = "", address: str = ""):
    book()


@app.task
async def in_recursion():
    await asyncio.to_thread(descend)


@app.task(name="in_hook")
def in_hook():
    pass


@app.durable(execution="process")
def in_child():
    current().step("book courier", book)


@app.durable(name="in_timed_step")
def in_timed_step():
    current().options(timeout="1d").step("book courier", book)


@app.task(name="with_limit", timeout="1d")
async def with_limit():
    await abook()


@app.task
async def in_coroutine():
    await abook()


@app.task
def in_returned_coroutine():
    return abook()


@app.task
async def in_to_thread():
    await asyncio.to_thread(book)


@app.task
async def in_task_group():
    async def heartbeat():
        await asyncio.sleep(3_600)

    async with asyncio.TaskGroup() as group:
        group.create_task(heartbeat())
        group.create_task(asyncio.wait_for(abook(), 3_600))


@app.task
async def in_stream():
    async def stream():
        yield await abook()

    async for _ in stream():
        pass


@app.durable
async def in_plain_astep():
    await current().astep("book courier", book)


@app.durable
async def in_gathered_step():
    run = current()
    await asyncio.gather(run.astep("charge", abs, 1), run.astep("book courier", abook))


@app.batch(queue="batches", size=2, wait="1m")
def in_batch(orders: list[int]):
    book()


@app.task(name="with_progress")
def with_progress():
    for count in range(100_000):
        current().progress(count), time.sleep(0.02)


@app.task
def with_feed():
    for count in range(100_000):
        current().emit("count", count), time.sleep(0.02)


@app.task(execution="process")
def after_failed_sample(target: str):
    with mock.patch(target, side_effect=RuntimeError) as broken:
        while not broken.called:
            time.sleep(0.02)
    book()


@app.task(execution="process")
def holding_the_gil():
    ctypes.PyDLL(None).sleep(60)


@app.task
async def blocking_the_loop():
    book()


@contextmanager
def worker(directory, target="app", *options, **environment):
    """Run a worker, and kill it afterwards."""
    from tests.integration.worker.command import WorkerCommand

    command = WorkerCommand(directory, environment["RAFTQ_ADDRESSES"])
    root = str(Path(__file__).parents[3])
    command.environment = environment | {"PYTHONPATH": root, "COURIER_IS_WORKER": "1"}
    try:
        command.start_and_wait(f"{__name__}:{target}", *options)
        yield command
    finally:
        command.end()
