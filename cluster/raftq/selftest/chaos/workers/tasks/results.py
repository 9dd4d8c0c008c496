"""Tasks that wait for other tasks, raise unusual exceptions or return large results."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from raftq.protocol import limits
from raftq.selftest.chaos.workers.tasks.registry import AT_LIMIT, app, chaos_task
from raftq.selftest.chaos.workers.tasks.well_behaved import QUICK

_quick: Final = app.tasks[f"{QUICK}-async"]


@chaos_task("wait", dies_of=AT_LIMIT)
def wait(text: str) -> object:
    return _quick.options(delay="1h").enqueue(text).result()


@chaos_task("wait", ["async"], dies_of=AT_LIMIT)
async def wait_async(text: str) -> object:
    return await (await _quick.options(delay="1h").aenqueue(text)).aresult()


@chaos_task("ask", timeout="10s")
def ask(text: str) -> Any:
    return _quick.enqueue(text).result()


@chaos_task("ask", ["async"], timeout="10s")
async def ask_async(text: str) -> Any:
    return await (await _quick.aenqueue(text)).aresult()


@chaos_task("return-much")
def return_much(text: str) -> str:
    """Return a result just below the size limit. The checker compares its suffix."""
    return text.rjust(limits.RESULT_BYTES_MAX - 100)


@chaos_task("return-too-much", dies_of="at most [0-9]+ are kept")
def return_too_much(text: str) -> str:
    return text * limits.RESULT_BYTES_MAX


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


_ODD: Final[dict[str, tuple[Callable[[], BaseException], str]]] = {
    "unprintable": (Unprintable, "Unprintable: "),
    "interrupt": (KeyboardInterrupt, "KeyboardInterrupt"),
    "generator-exit": (GeneratorExit, "GeneratorExit"),
    "stop": (lambda: StopIteration(1), "StopIteration"),
    "cancelled": (asyncio.CancelledError, "CancelledError"),
    "group": (lambda: ExceptionGroup("two", [OSError(), ValueError()]), "ExceptionGroup: two"),
    "long": (lambda: ValueError("\ud800" + "x" * 1_000_000), "ValueError: .xxx"),
}
"""Unusual exceptions, and the error that must be recorded for each."""


def _declare_odd(name: str, make: Callable[[], BaseException], reason: str) -> None:
    @chaos_task(f"raise-{name}", dies_of=reason)
    def fail(_text: str) -> None:
        raise make()

    @chaos_task(f"raise-{name}", ["async"], dies_of=reason)
    async def fail_async(_text: str) -> None:
        raise make()

    del fail, fail_async


for _name, (_make, _reason) in _ODD.items():
    _declare_odd(_name, _make, _reason)
