"""Tasks that misbehave in their own slot. No other task may be affected."""

import asyncio
import os
import sys
import time
from typing import Final

from raftq.selftest.chaos.workers.tasks.registry import AT_LIMIT, chaos_task
from raftq.worker import current

_LINES: Final = 200


@chaos_task("log", dies_of=AT_LIMIT)
def log(_text: str) -> None:
    while True:
        _log_some()
        time.sleep(0.002)


@chaos_task("log", ["async"], dies_of=AT_LIMIT)
async def log_async(_text: str) -> None:
    while True:
        _log_some()
        await asyncio.sleep(0.002)


def _log_some() -> None:
    logger = current().logger
    for _ in range(_LINES):
        logger.info("still at it")


@chaos_task("exit", dies_of="SystemExit: enough")
def exit_politely(_text: str) -> None:
    sys.exit("enough")


@chaos_task("exit", ["async"], dies_of="SystemExit: enough")
async def exit_in_part(_text: str) -> None:
    await asyncio.gather(*(_exit_if(number == 1) for number in range(3)))


async def _exit_if(wanted: bool) -> None:
    if wanted:
        sys.exit("enough")


@chaos_task("exit-at-once", ["process"], dies_of="(code|status) 3|lease ran out", crashes_max=1)
def exit_at_once(_text: str) -> None:
    os._exit(3)


@chaos_task("sleep", dies_of=AT_LIMIT)
def sleep(_text: str) -> None:
    time.sleep(1.5)


@chaos_task("ignore", ["process"], dies_of=AT_LIMIT)
def ignore(_text: str) -> None:
    while True:
        try:
            time.sleep(60)
        except BaseException:
            continue


@chaos_task("extend", timeout="1s")
def extend(text: str) -> str:
    current().extend("3s")
    time.sleep(1.3)
    return text


@chaos_task("extend", ["async"], timeout="1s")
async def extend_async(text: str) -> str:
    current().extend("3s")
    await asyncio.sleep(1.3)
    return text


@chaos_task("extend-late", ["process"], dies_of=AT_LIMIT)
def extend_late(_text: str) -> None:
    """Request an extension after the time limit, then hang."""
    try:
        time.sleep(60)
    finally:
        current().extend("1s")
        while True:
            time.sleep(0.1)


@chaos_task("grow")
def grow(text: str) -> str:
    return text if len(bytearray(os.urandom(1024)) * 1024 * 100) else ""
