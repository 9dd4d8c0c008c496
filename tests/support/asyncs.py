"""Runs asynchronous tests, each in its own event loop and with a deadline."""

import asyncio
import functools
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

from tests.support.fakes.skipped_waits import SkippingLoop

TEST_SECONDS = 60.0
P = ParamSpec("P")
T = TypeVar("T")


def asynchronous(body: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Turn a coroutine function into a test, which any unhandled exception on the loop fails."""
    return _as_test(body, None)


def in_virtual_time(body: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Like `asynchronous`, but waits take no real time, and a busy machine expires no timeout.

    The test must not wait for other threads or processes; see `SkippingLoop`.
    """
    return _as_test(body, SkippingLoop)


def _as_test(
    body: Callable[P, Coroutine[Any, Any, None]],
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None,
) -> Callable[P, None]:
    @functools.wraps(body)
    def test(*args: P.args, **kwargs: P.kwargs) -> None:
        unhandled: list[dict[str, Any]] = []

        async def run() -> None:
            loop = asyncio.get_running_loop()
            loop.set_exception_handler(lambda _, context: unhandled.append(context))
            async with asyncio.timeout(TEST_SECONDS):
                await body(*args, **kwargs)

        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(run())
        assert not unhandled, unhandled

    return test


def now() -> float:
    return asyncio.get_running_loop().time()


async def within(seconds: float, waiting: Awaitable[T]) -> T:
    async with asyncio.timeout(seconds):
        return await waiting


async def turns(count: int = 5) -> None:
    """Run a few iterations of the event loop."""
    for _ in range(count):
        await asyncio.sleep(0)


async def until(condition: Callable[[], object], seconds: float = 20.0) -> None:
    """Wait until a condition holds, or raise TimeoutError."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.005)
