"""Tasks that behave correctly."""

import asyncio
import time
from typing import Final

from raftq.selftest.chaos.workers.tasks.attempt_log import worker_directory
from raftq.selftest.chaos.workers.tasks.registry import chaos_task

QUICK: Final = "quick"

MEET: Final = "meet"

_POLL_SECONDS: Final = 0.02


@chaos_task(QUICK, timeout="2s")
def quick(text: str) -> str:
    time.sleep(0.05)
    return text


@chaos_task(QUICK, ["async"], timeout="2s")
async def quick_async(text: str) -> str:
    await asyncio.sleep(0.5)
    return text


@chaos_task(MEET, timeout="15s", attempts_max=1)
def meet(text: str) -> str:
    """Wait at a barrier until enough tasks are running at the same time."""
    _arrive(text)
    while not _all_arrived(text):
        time.sleep(_POLL_SECONDS)
    return text


@chaos_task(MEET, ["async"], timeout="15s", attempts_max=1)
async def meet_async(text: str) -> str:
    _arrive(text)
    while not _all_arrived(text):
        await asyncio.sleep(_POLL_SECONDS)
    return text


def _arrive(text: str) -> None:
    with (worker_directory().parent / text).open("ab", buffering=0) as file:
        file.write(b".")


def _all_arrived(text: str) -> bool:
    """Return whether the barrier file has as many bytes as the number that ends its name."""
    wanted = int(text.rpartition("-")[2])
    return (worker_directory().parent / text).stat().st_size >= wanted
