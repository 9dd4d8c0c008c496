"""Tasks that log and then end in a chosen way, for each kind of execution."""

import asyncio
import logging
import os
import signal
import time

from raftq import App, Secret, current

app = App()
log = logging.getLogger("shop")
log.propagate = False  # As many a `LOGGING` setting has it.
log.addHandler(logging.NullHandler())


def act(label, end, key):
    if end == "flood":
        for number in range(400):
            log.info("line %d %s", number, "é" * 40)
        log.info("%s %s", key, "x" * 16_000)
    if end != "silent":
        log.debug("below the level")
        current().logger.info("%s uses %s", label, key, extra={"order": 7})
    if end == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if end not in ("return", "hang"):
        raise ValueError(end)


def blocking(label: str, end: str, key: Secret[str]) -> None:
    act(label, end, key)
    while end == "hang":
        current().extend(0)
        time.sleep(0.05)


async def awaiting(label: str, end: str, key: Secret[str]) -> None:
    await asyncio.sleep(0)
    act(label, end, key)
    if end == "hang":
        current().extend(0)
        await asyncio.sleep(600)


for kind, function in (("async", awaiting), ("thread", blocking), ("process", blocking)):
    options = {"execution": kind, "timeout": 600}
    app.task(name=kind, **options)(function)
    app.task(name=f"kept_{kind}", keep_logs=True, **options)(function)
