"""Tasks that store a model without its password, for each kind of execution."""

import logging
import os
import signal
import time

from pydantic import BaseModel, SecretStr
from tests.support.apps.encrypted_tasks import CODECS, WORD

from raftq import App, current


class Account(BaseModel):
    password: SecretStr


def create() -> Account:
    return Account(password=SecretStr(WORD))


def result() -> Account:
    current().logger.warning("an ordinary line")
    return create()


async def aresult() -> Account:
    return result()


def step(end: str) -> None:
    run = current()
    run.step("create", create)
    run.logger.warning("%s an ordinary line", "x" * 20_000)
    if end == "raise":
        raise ValueError(end)
    if end == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if end in ("wait", "resume"):
        run.sleep("pause", "1h" if end == "wait" else "10ms")
    if end == "many":
        for number in range(15):
            run.step(f"create {number}", create)
    while end == "hang":
        run.progress("hanging")
        time.sleep(0.05)


def progress() -> None:
    current().progress(create())


def feed() -> None:
    current().emit("account", create())


def batch(items: list[bool]) -> list[Account | None]:
    return [create() if is_lossy else None for is_lossy in items]


def unlogged() -> Account:
    logging.disable()
    return create()


plain, encrypted = App(), App(codecs=CODECS)
for app in (plain, encrypted):
    app.task(name="result_async")(aresult)
    for function in (progress, feed, unlogged):
        app.task(name=function.__name__)(function)
    for kind in ("thread", "process"):
        app.task(name=f"result_{kind}", execution=kind)(result)
        app.durable(name=f"step_{kind}", execution=kind, max_attempts=1, max_crashes=1)(step)
        app.batch(name=f"batch_{kind}", execution=kind, size=2, wait="30s")(batch)
