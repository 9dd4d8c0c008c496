"""Durable, resumed, debounced and batch tasks. Each writes what it does to its story's notes."""

import asyncio
import time
from pathlib import Path
from typing import Final
from uuid import uuid4

from raftq.app.context import current
from raftq.app.errors import DoNotRetry
from raftq.app.tasks.options import DeclarationOptions
from raftq.selftest.chaos.workers.tasks.attempt_log import worker_directory
from raftq.selftest.chaos.workers.tasks.registry import IN_BOTH, app
from raftq.worker import Task

SIGNAL: Final = "approved"
REPAIRED: Final = "repaired"
RETURNS_ERROR: Final = "returns an error"
RAISES: Final = "raises"
_OPTIONS: Final[DeclarationOptions] = {"queue": "chaos", "crashes_max": 100}


class Notes:
    """The lines that the attempts of one story have appended to its file."""

    def __init__(self, directory: Path, story: str) -> None:
        self._path = directory / f"story-{story}"

    def add(self, what: str, value: object) -> None:
        with self._path.open("ab", buffering=0) as file:
            file.write(f"{what} {value}\n".encode())

    def of(self, what: str) -> list[str]:
        lines = self._path.read_text().splitlines() if self._path.exists() else []
        return [line.partition(" ")[2] for line in lines if line.startswith(f"{what} ")]


def _notes(story: str) -> Notes:
    return Notes(worker_directory().parent, story)


def _charge(story: str) -> str:
    """Return another receipt on every call, so that a second recording would be visible."""
    _notes(story).add("key", current().idempotency_key)
    time.sleep(0.2)
    return uuid4().hex


@app.task(**_OPTIONS)
def ship(story: str) -> str:
    _notes(story).add("shipped", current().task_id)
    return story


def _fulfil(story: str) -> list[str]:
    run = current()
    receipt = run.step("charge", _charge, story)
    _notes(story).add("receipt", receipt)
    child = run.spawn("ship", ship.s(story))
    run.sleep("cool-off", "200ms")
    approval = run.wait_signal(SIGNAL, type=str)
    return [receipt, approval.value, run.join("shipped", child)]


async def _afulfil(story: str) -> list[str]:
    run = current()
    receipt = await run.astep("charge", _charge, story)
    _notes(story).add("receipt", receipt)
    child = await run.aspawn("ship", ship.s(story))
    await run.asleep("cool-off", "200ms")
    approval = await run.await_signal(SIGNAL, type=str)
    return [receipt, approval.value, await run.ajoin("shipped", child)]


ORDERS: Final[list[Task[[str], list[str]]]] = [
    app._declare(_afulfil, {**_OPTIONS, "name": "fulfil-async"}),
    *(app._declare(_fulfil, {**_OPTIONS, "name": f"fulfil-{x}", "execution": x}) for x in IN_BOTH),
]


@app.task(**_OPTIONS)
def pay(story: str) -> str:
    if not _notes(story).of(REPAIRED):
        raise DoNotRetry("there is an outage")
    return story


@app.task(queue="chaos", crashes_max=100, debounce="200ms", debounce_key="{story}")
async def reindex(story: str, revision: int) -> int:
    _notes(story).add("run", current().token)
    await asyncio.sleep(0.4)
    _notes(story).add("run", current().token)
    return revision


@app.batch(size=8, wait="100ms", execution="process", crashes_max=100)
def shout(items: list[str]) -> list[str | Exception]:
    if RAISES in items:
        raise DoNotRetry(RAISES)
    time.sleep(0.1)
    return [DoNotRetry(item) if item == RETURNS_ERROR else item.upper() for item in items]
