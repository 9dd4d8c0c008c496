"""Durable tasks of every kind of execution. They append to the file `marks`."""

import asyncio
import os
import time
from pathlib import Path

from raftq import App, Secret, current

app = App(backoff=0)


def mark(word: str) -> str:
    with open("marks", "a") as file:
        file.write(f"{word}\n")
    return word


def _gated(word: str) -> str:
    mark(word)
    while not Path("gate").exists():
        time.sleep(0.01)
    return word


def _spin() -> None:
    while True:
        pass


@app.task
def double(number: int) -> int:
    return 2 * number


@app.task
def note(word: str) -> None:
    mark(word)


def _order(word: str) -> str:
    run = current()
    run.follow_up(note.s(f"{word} follow-up"))
    run.step("charge", mark, f"{word} charge")
    run.sleep("cool-off", "10ms")
    doubled = run.join("collect", run.spawn("start", double.s(21)))
    answer = run.wait_signal("approved", timeout="1h")
    return f"{doubled} {answer.value}"


@app.task(name="thread")
def order_in_thread(word: str) -> str:
    return _order(word)


@app.task(name="process", execution="process")
def order_in_process(word: str) -> str:
    return _order(word)


@app.task(name="async")
async def order(word: str) -> str:
    run = current()
    run.follow_up(note.s(f"{word} follow-up"))
    async with asyncio.TaskGroup() as group:
        group.create_task(run.asleep("cool-off", "10ms"))
        group.create_task(run.astep("charge", mark, f"{word} charge"))
    doubled = await run.ajoin("collect", await run.aspawn("start", double.s(21)))
    answer = await run.await_signal("approved", timeout="1h")
    return f"{doubled} {answer.value}"


@app.task(timeout="200ms", max_attempts=1)
def spin_in_step() -> None:
    current().step("spin", _spin)


@app.task(timeout="20s", max_attempts=1)
def sleep_beyond_limit() -> float:
    """Return the time that is left after a sleep, which follows a run with almost none."""
    run = current()
    run.step("shorten", run.extend, 2)
    run.sleep("nap", "10ms")
    return (run.deadline or 0) - time.monotonic()


@app.task(execution="process", max_attempts=1)
def crash_between_steps() -> str:
    run = current()
    first = run.step("first", mark, "before crash")
    if run.step("pid", os.getpid) == os.getpid():
        os._exit(1)
    return first


@app.task(execution="process", max_attempts=2)
def fail_once_per_step() -> None:
    def fail_first(name: str) -> None:
        if not Path(name).exists():
            Path(name).touch()
            raise ConnectionError

    for name in "abc":
        current().step(name, fail_first, name)


@app.task(max_attempts=1)
def leak(key: Secret[str]) -> None:
    current().step("call", {}.__getitem__, key)


@app.task(max_attempts=1)
def overflow() -> None:
    current().step("large", bytes, 2**20 - 12)
    current().sleep("a name that does not fit", 1)


@app.task
def gated(word: str) -> str:
    run = current()
    run.step("first", _gated, f"{word} first")
    return run.step("second", mark, f"{word} second")


@app.task
def only_sleep() -> None:
    current().sleep("nap", 1)


@app.task
def join_own_key() -> None:
    run = current()
    run.join("collect", run.spawn("start", double.options(order_key="account").s(1)))


@app.task
def signal_in_last_step() -> None:
    current().step("last", app.job(current().task_id).signal, "withdrawn")
