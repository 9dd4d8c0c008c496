"""Keep the hooks' `working` contexts open while a process runs tasks."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from contextvars import copy_context
from functools import partial

from raftq.app.hooks.hook import Hook

_log = logging.getLogger(__name__)


@asynccontextmanager
async def open_in_worker(
    hooks: Sequence[Hook],
    loop: asyncio.AbstractEventLoop,
    on_closed: Callable[[str], None] = lambda _reason: None,
) -> AsyncGenerator[None]:
    """Enter the hooks' contexts in a worker. `loop` runs its async tasks on another thread.

    `on_closed` is called on the caller's loop if an async context begins to exit by itself, for
    example because its `TaskGroup` has failed. Its exception is logged, and raised after the block.
    """
    # A slow hook must not stall this loop's heartbeats. The hooks have a thread of their own,
    # because resources such as an SQLite connection must be closed by the thread that opened them.
    thread = ThreadPoolExecutor(1, "raftq-working")
    in_thread = partial(asyncio.get_running_loop().run_in_executor, thread)
    async with AsyncExitStack() as stack:
        stack.callback(thread.shutdown, wait=False)
        for hook in hooks:
            context = hook.working("worker")
            if isinstance(context, AbstractContextManager):
                # A context variable can only be reset in the context in which it was set.
                run = copy_context().run
                await in_thread(partial(run, context.__enter__))
                leave = partial(context.__exit__, None, None, None)
                stack.push_async_callback(in_thread, partial(run, leave))
            else:
                await stack.enter_async_context(
                    _held(context, loop, type(hook).__name__, on_closed)
                )
        yield


@contextmanager
def open_in_child(hooks: Sequence[Hook]) -> Generator[None]:
    """Enter the hooks' synchronous contexts in a child process, which has no event loop."""
    with ExitStack() as stack:
        for hook in hooks:
            context = hook.working("child")
            if isinstance(context, AbstractContextManager):
                stack.enter_context(context)
        yield


@asynccontextmanager
async def _held(
    context: AbstractAsyncContextManager[object],
    loop: asyncio.AbstractEventLoop,
    name: str,
    on_closed: Callable[[str], None],
) -> AsyncGenerator[None]:
    """Hold a context open on another loop. Some require one task to both enter and exit them."""
    entered: Future[None] = Future()
    end, worker_loop = asyncio.Event(), asyncio.get_running_loop()

    async def hold() -> None:
        try:
            async with context:
                entered.set_result(None)
                await wait_for_end()
        except Exception:
            if entered.done() and not end.is_set():  # The drain may take long, so log it now.
                _log.exception("hook_failed", extra={"hook": name})
            raise

    async def wait_for_end() -> None:
        try:
            await end.wait()
        except asyncio.CancelledError:  # No further task may start while the context exits.
            worker_loop.call_soon_threadsafe(on_closed, f"the `working` hook of {name} has closed")
            raise

    holding = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(hold(), loop))
    await asyncio.wait([asyncio.wrap_future(entered), holding], return_when=asyncio.FIRST_COMPLETED)
    try:
        if not holding.done():
            yield
    finally:
        loop.call_soon_threadsafe(end.set)
        await asyncio.wait([holding])
        if holding.cancelled():
            raise RuntimeError(f"the `working` hook of {name} was cancelled")
        holding.result()
