"""Batch tasks of each kind of execution, whose items select their own outcome."""

import logging
import os
import time
from collections.abc import Sequence

from raftq import App, DoNotRetry, Secret, current

app = App(backoff=None)
log = logging.getLogger("batch_tasks")


def outcomes(items: Sequence[str]) -> list[str | Exception]:
    if "raise" in items:
        raise ValueError("a bad item")
    if "exit" in items:
        os._exit(3)
    while "hang" in items:
        time.sleep(0.01)
    if "short" in items:
        return []
    return [DoNotRetry("returned") if x == "return" else f"{x} of {len(items)}" for x in items]


@app.batch(size=4, wait="5m", max_attempts=1, max_crashes=1)
async def on_loop(items: list[str]) -> list[str | Exception]:
    return outcomes(items)


@app.batch(size=4, wait="5m", max_attempts=1, max_crashes=1)
def in_thread(items: list[str]) -> list[str | Exception]:
    return outcomes(items)


@app.batch(size=4, wait="5m", max_attempts=1, max_crashes=1, execution="process")
def in_process(items: list[str]) -> list[str | Exception]:
    return outcomes(items)


@app.batch(size=2, wait="5m", max_attempts=1, execution="process")
def leak(passwords: list[Secret[str]]) -> list[Exception]:
    log.warning("checking %s", passwords)
    return [ValueError(f"{passwords} of {each.task_id}") for each in current().batch]


@app.batch(size=8, wait="50ms", max_attempts=1)
def partial(items: list[str]) -> list[str | Exception]:
    return outcomes(items)


@app.batch(size=4, wait="50ms", max_crashes=2)
def fatal(items: list[str]) -> list[str | Exception]:
    return outcomes(items)


@app.task(queue="index", debounce="300ms", debounce_key="index-{doc}")
def index(doc: int, revision: int) -> int:
    return revision
