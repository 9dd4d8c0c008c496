"""Tasks that read from a socket without a timeout."""

import asyncio
import os
import socket

from raftq import App, current
from raftq.worker.executors import timed_run

if "UNWANTED_SECONDS" in os.environ:
    timed_run._UNWANTED_SECONDS = float(os.environ["UNWANTED_SECONDS"])

app = App()


def read(port: int) -> str:
    with socket.create_connection(("127.0.0.1", port)) as connection:
        return connection.recv(2).decode()


@app.task(timeout="1h")
def thread(port: int) -> str:
    return current().step("read", read, port)


@app.task(execution="process")
def process(port: int) -> str:
    return read(port)


@app.task
async def coroutine(port: int) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        return (await reader.read(2)).decode()
    finally:
        writer.close()


@app.task
async def blocked_loop(port: int) -> str:
    return read(port)


@app.task
async def step_thread(port: int) -> str:
    return await current().astep("read", read, port)


@app.batch(size=1, queue="batches")
def batch(ports: list[int]) -> list[str]:
    return [read(port) for port in ports]
