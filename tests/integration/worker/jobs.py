"""An App for `raftq worker`, which each test copies into its own directory."""

import asyncio
import multiprocessing
import os
import signal
import subprocess
import time
from pathlib import Path

from raftq.worker import App, current

app = App()
VERSION = "first"


def mark(directory: str, word: str) -> None:
    """Write a marker for the test."""
    with (Path(directory) / "marks").open("a") as file:
        file.write(f"{word} {os.getpid()}\n")


def is_open(directory: str) -> bool:
    """Return whether the test has opened the gate."""
    return (Path(directory) / "gate").exists()


@app.task
async def hold(directory: str) -> str:
    """Run until the test opens the gate."""
    mark(directory, "began")
    while not is_open(directory):
        await asyncio.sleep(0.01)
    return VERSION


@app.task
def hold_in_thread(directory: str) -> str:
    """Run until the test opens the gate."""
    mark(directory, "began")
    while not is_open(directory):
        time.sleep(0.01)
    return VERSION


@app.task(execution="process")
def hold_in_process(directory: str) -> str:
    """Run until the test opens the gate."""
    mark(directory, "began")
    while not is_open(directory):
        time.sleep(0.01)
    return VERSION


@app.task
async def version() -> str:
    """Return the version of the loaded code."""
    return VERSION


@app.task
def hang() -> None:
    """Block in a call that cannot be interrupted."""
    time.sleep(120)


@app.task
async def hang_on_the_loop(directory: str) -> None:
    """Block the loop in a call that cannot be interrupted."""
    mark(directory, "began")
    time.sleep(120)


@app.task
def hang_in_thread(directory: str) -> None:
    """Block in a call that cannot be interrupted."""
    mark(directory, "began")
    time.sleep(120)


@app.task(execution="process")
def die_once(directory: str) -> int:
    """End the process at the first attempt."""
    mark(directory, "died")
    if current().attempt == 1:
        os._exit(1)
    return current().attempt


@app.task(queue="narrow")
async def overlap(directory: str) -> None:
    """Record the start and the end of the attempt."""
    mark(directory, "in")
    await asyncio.sleep(0.02)
    mark(directory, "out")


@app.task
def end_a_helper(directory: str) -> int | None:
    """Fork a helper and end it; return its exit code."""
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)

    def idle() -> None:
        sender.send("started")
        time.sleep(600)

    helper = context.Process(target=idle)
    helper.start()
    receiver.recv()
    helper.terminate()
    helper.join(60)
    mark(directory, "ended")
    return helper.exitcode


@app.task(backoff="10ms")
def end_the_worker(directory: str) -> None:
    """Send SIGTERM to the worker process and keep running."""
    mark(directory, "struck")
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(60)


@app.task(execution="process")
def call_a_program(directory: str) -> None:
    """Start a subprocess, record its pid and wait for it."""
    program = subprocess.Popen(["sleep", "120"])
    mark(directory, f"called-{program.pid}")
    program.wait()


@app.task(execution="process")
def leave_an_orphan(directory: str) -> None:
    """Start a program that outlives this process, and die with the worker."""
    left = subprocess.Popen(["sleep", "0.5"], start_new_session=True)
    mark(directory, f"left-{left.pid}")
    os._exit(1)
